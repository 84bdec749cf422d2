package regent

import (
	"encoding/json"
	"net/http"
	"net/url"
	"slices"
	"time"
)

const minRenewalTime = 3 * time.Second

// A lease covers the jobs of one pop. The first group of its fields is set before its jobs start.
type lease struct {
	id          string
	ordered     bool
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

// begin puts the first renewal a third of the lease after the response, because a renewal breaks an ack under REPEATABLE READ.
// It comes sooner if a late response or a short lease would leave it too little time.
func (l *lease) begin(requestedAt time.Time, d time.Duration) {
	l.extend(requestedAt, d)
	spare := d - d/3 - max(d/3, minRenewalTime)
	l.renewAt = l.renewAt.Add(max(min(time.Since(requestedAt), spare), 0))
}

func (l *lease) extend(from time.Time, d time.Duration) {
	l.renewAt, l.expiresAt = from.Add(d/3), from.Add(d)
}

func (s *state) unuse(l *lease) {
	if l.users--; l.users == 0 {
		s.forget(l)
	}
}

// forget ends a lease for good, even if a late renewal succeeds, because its handlers are being interrupted.
func (s *state) forget(l *lease) {
	if _, isHeld := s.leases[l]; isHeld && l.isSuspect {
		suspects.leave()
	}
	delete(s.leases, l)
	l.expiresAt = time.Time{}
}

// A renewal is one request that extends leases.
type renewal struct {
	leases   []*lease
	sentAt   time.Time
	duration time.Duration
	budget   time.Duration // until the last of the leases expires
}

type renewalReply struct {
	Success       *bool
	Ended, Locked []string
}

// keepLeases renews leases, and gives up the jobs that are lost or have waited too long.
func (w *worker) keepLeases() {
	for sleep(w.alive, tick) {
		w.renewAll(get(w, (*state).tick))
	}
}

func (w *worker) renewAll(renewals []renewal) {
	for _, r := range renewals {
		w.helpers.Go(func() { w.renew(r) })
	}
}

func (w *worker) renew(r renewal) {
	fields := struct {
		Seconds int      `json:"seconds"`
		Others  []string `json:"otherLeaseIds,omitempty"`
	}{Seconds: int(r.duration.Seconds())}
	for _, l := range r.leases[1:] {
		fields.Others = append(fields.Others, l.id)
	}
	var reply renewalReply
	err := w.client.do(w.alive, request{
		method: http.MethodPost, path: "/api/v1/lease/" + url.PathEscape(r.leases[0].id) + "/extend", value: fields, purpose: forWork, budget: r.budget,
		parse: func(data []byte) error {
			return fromBroker(json.Unmarshal(data, &reply) == nil && reply.Success != nil)
		},
	})
	if err != nil {
		// The request has been retried for as long as the leases allow, so they now expire.
		w.report(err)
		return
	}
	w.renewAll(get(w, func(s *state) []renewal { return s.endRenewal(r, reply) }))
}

// tick returns the renewals that are due.
func (s *state) tick() []renewal {
	now := time.Now()
	// Waiting for a slow broker must not shrink the pops, which would load it even more.
	if s.freeSlots < s.Concurrency {
		s.recentJobs /= 2
	}
	s.dispatch()
	if s.stopping.Err() == nil {
		s.evict(func(l *lane) bool {
			overdue := s.active[l.key] == l && now.Sub(l.readyAt)-maxSlotWait > s.BatchWait
			if overdue {
				s.recentJobs = 0
			}
			return overdue || l.isLost(now)
		})
	}
	renewals := s.dueRenewals(now)
	s.interruptLost(now)
	notify(s.changed)
	return renewals
}

func (s *state) interruptLost(now time.Time) {
	for _, l := range s.active {
		// A handler's own ack ends the lease, which is no loss.
		if l.call != nil && l.isLost(now) && l.jobs[l.next].own == notAcked {
			s.interrupt(l, ErrLeaseLost)
		}
	}
}

func (s *state) dueRenewals(now time.Time) (renewals []renewal) {
	var due []*lease
	for l := range s.leases {
		switch {
		case now.After(l.expiresAt):
			s.forget(l)
		// A batch that waits collects a lease with each pop. The gap between rounds lets those share their renewals.
		case !l.renewing && now.After(l.renewAt) && now.Sub(s.renewedAt) > s.leaseTime/12:
			due = append(due, l)
			for _, d := range l.unverified {
				s.addProbe(d, uncommitted)
			}
			l.unverified = nil
		}
	}
	for chunk := range slices.Chunk(due, 1000) {
		s.renewedAt, renewals = now, append(renewals, s.beginRenewal(chunk...))
	}
	return renewals
}

func (s *state) beginRenewal(leases ...*lease) renewal {
	r := renewal{leases: leases, sentAt: time.Now(), duration: s.leaseTime, budget: minBackoff}
	for _, l := range leases {
		l.renewing, r.budget = true, max(r.budget, l.expiresAt.Sub(r.sentAt))
	}
	return r
}

// endRenewal returns the renewals of the leases that an ack was using, each of which needs a request of its own.
func (s *state) endRenewal(r renewal, reply renewalReply) (again []renewal) {
	for _, l := range r.leases {
		_, isHeld := s.leases[l]
		switch l.renewing = false; {
		case !isHeld:
		case slices.Contains(reply.Locked, l.id):
			again = append(again, s.beginRenewal(l))
		case slices.Contains(reply.Ended, l.id) || len(r.leases) == 1 && !*reply.Success:
			s.forget(l)
		default:
			l.extend(r.sentAt, r.duration)
		}
	}
	s.interruptLost(time.Now())
	return again
}
