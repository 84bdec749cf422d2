package regent

import (
	"encoding/json"
	"net/http"
	"net/url"
	"slices"
	"sync"
	"time"
)

// A lease covers the jobs of one pop. It belongs to the worker's mutex, apart from the fields that are set before its jobs start.
type lease struct {
	id          string
	ordered     bool
	retryLimit  int
	acksMayWait bool
	receivedAt  time.Time
	isSuspect   bool

	users              int // the lanes and the unconfirmed acks for which the lease is renewed
	renewAt, expiresAt time.Time
	renewing           bool
	// Jobs that handlers have acknowledged in their own transactions. One that was rolled back returns when the lease expires,
	// so the broker is asked about them only if the lease is renewed for other jobs.
	unverified []*delivery
}

// A lane is jobs that run one after another: a partition's part of a pop, or a single job of an unordered queue.
type lane struct {
	key     laneKey
	lease   *lease
	jobs    []*delivery
	readyAt time.Time

	next     int      // the first job that is not complete
	started  int      // how many jobs a handler has received
	end      int      // the first job that has failed, or len(jobs)
	failure  *failure // of that job; it is sent when the earlier jobs are complete
	call     *call    // the call of the handler that has some of the jobs
	rejected bool     // the broker has refused an ack, although the lease may continue for other lanes
	released bool
}

// Lanes with the same key never run at the same time.
type laneKey struct {
	partition string
	offset    int64 // only on an unordered queue
}

func (l *lane) isRetry() bool             { return l.jobs[0].Failures > 0 }
func (l *lane) isLost(now time.Time) bool { return l.rejected || now.After(l.lease.expiresAt) }

func (l *lease) extend(from time.Time, d time.Duration) {
	l.renewAt, l.expiresAt = from.Add(d/3), from.Add(d)
}

func (w *worker) unuse(l *lease) {
	if l.users--; l.users == 0 {
		w.forget(l)
	}
}

// forget ends a lease for good, even if a late renewal succeeds, because its handlers are being interrupted.
func (w *worker) forget(l *lease) {
	delete(w.leases, l)
	l.expiresAt = time.Time{}
	if l.isSuspect {
		l.isSuspect = false
		suspects.leave()
	}
}

// keepLeases renews leases, and gives up the jobs that are lost or have waited too long. It takes mu.
func (w *worker) keepLeases() {
	for sleep(w.alive, tick) {
		w.mu.Lock()
		now := time.Now()
		// Waiting for a slow broker must not shrink the pops, which would load it even more.
		if w.freeSlots < w.Concurrency {
			w.recentJobs /= 2
		}
		w.dispatch()
		if w.stopping.Err() == nil {
			w.evict(func(l *lane) bool {
				overdue := w.active[l.key] == l && now.Sub(l.readyAt)-maxSlotWait > w.BatchWait
				if overdue {
					w.recentJobs = 0
				}
				return overdue || l.isLost(now)
			})
		}
		w.renewDue(now)
		w.interruptLost(now)
		notify(w.changed)
		w.mu.Unlock()
	}
}

func (w *worker) interruptLost(now time.Time) {
	for _, l := range w.active {
		// A handler's own ack ends the lease, which is no loss.
		if l.call != nil && l.isLost(now) && !l.jobs[l.next].staged {
			w.interrupt(l, ErrLeaseLost)
		}
	}
}

func (w *worker) renewDue(now time.Time) {
	var due []*lease
	for l := range w.leases {
		switch {
		case now.After(l.expiresAt):
			w.forget(l)
		// A batch that waits collects a lease with each pop. The gap between rounds lets those share their renewals.
		case !l.renewing && now.After(l.renewAt) && now.Sub(w.renewedAt) > w.leaseTime/12:
			due = append(due, l)
			for _, d := range l.unverified {
				w.addAck(d, newNack(d, uncommitted, new(sync.WaitGroup)))
			}
			l.unverified = nil
		}
	}
	for chunk := range slices.Chunk(due, 1000) {
		w.renewedAt = now
		w.renew(chunk)
	}
}

// renew starts one request.
func (w *worker) renew(leases []*lease) {
	sentAt, duration := time.Now(), w.leaseTime
	budget, ids := minBackoff, []string{}
	for _, l := range leases {
		l.renewing, budget, ids = true, max(budget, l.expiresAt.Sub(sentAt)), append(ids, l.id)
	}
	fields := map[string]any{"seconds": duration / time.Second}
	if len(ids) > 1 {
		fields["otherLeaseIds"] = ids[1:]
	}
	w.helpers.Go(func() {
		var reply struct {
			Success       *bool
			Ended, Locked []string
		}
		err := w.client.do(w.alive, request{
			method: http.MethodPost, path: "/api/v1/lease/" + url.PathEscape(ids[0]) + "/extend", value: fields, purpose: forWork, budget: budget,
			parse: func(data []byte) bool { return json.Unmarshal(data, &reply) == nil && reply.Success != nil },
		})
		if err != nil {
			// The request has been retried for as long as the leases allow, so they now expire.
			w.report(err)
			return
		}
		w.mu.Lock()
		defer w.mu.Unlock()
		for _, l := range leases {
			_, isHeld := w.leases[l]
			switch l.renewing = false; {
			case !isHeld:
			// A broker of 0.7.0 ignores the other leases, and sends no lists.
			case len(leases) > 1 && (reply.Ended == nil || slices.Contains(reply.Locked, l.id)):
				w.renew([]*lease{l})
			case slices.Contains(reply.Ended, l.id) || len(leases) == 1 && !*reply.Success:
				w.forget(l)
			default:
				l.extend(sentAt, duration)
			}
		}
		w.interruptLost(time.Now())
	})
}

// A suspect that must wait is handed back for this long, because a crash would also count against a job that is merely held.
const suspectDelay = 2 * time.Second

// A suspect is a job that may have crashed its process. A crash expires the leases of all workers in the process, so a harmless job
// would reach MaxDeliveries together with the culprit. The broker separates the suspects of one queue, and this those of different ones.
var suspects suspectGate

type suspectGate struct {
	mu     sync.Mutex
	owner  *worker
	leases int
}

// admit reports whether the suspect of this lease may run.
func (g *suspectGate) admit(w *worker, l *lease) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.leases > 0 && g.owner != w {
		return false
	}
	g.owner, g.leases, l.isSuspect = w, g.leases+1, true
	return true
}

func (g *suspectGate) leave() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.leases--; g.leases == 0 {
		g.owner = nil
	}
}
