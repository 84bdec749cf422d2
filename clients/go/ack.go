package regent

import (
	"fmt"
	"net/http"
	"runtime"
	"sync"
	"time"
)

const (
	// Acks for which nothing waits leave this long after the previous request.
	ackPeriod        = 20 * time.Millisecond
	ackRetryInterval = 500 * time.Millisecond
	// A job that keeps postponing itself by 0 would otherwise run as fast as the broker can deliver it.
	minRepeatedDelay = 100 * time.Millisecond
)

type ack struct {
	job     *delivery
	failure *failure // nil completes the job
	probe   *probe
	started int // lane.started when the ack was added

	code, reason string // of a rejection
}

// A probe is nacks for jobs that the handler has acknowledged in its own transaction. The broker rejects them if that has committed.
type probe struct {
	through    int // the index after the last of the jobs
	pending    sync.WaitGroup
	unfinished bool // a job is not known to be complete
}

// An ackQueue holds a worker's acks in order. It belongs to the worker's mutex.
type ackQueue struct {
	waiting     []ack
	unconfirmed int // these include the acks that are being sent
	urgent      bool
	added       chan struct{}
	scratch     scratch // belongs to the goroutine that sends
}

func (q *ackQueue) add(a ack) {
	l := a.job.lane.lease
	l.users++
	if a.probe != nil {
		a.probe.pending.Add(1)
	}
	a.started = a.job.lane.started
	q.waiting, q.unconfirmed = append(q.waiting, a), q.unconfirmed+1
	if a.failure != nil || !l.acksMayWait || len(q.waiting) >= maxPrefetch {
		q.hurry()
	} else if len(q.waiting) == 1 {
		notify(q.added)
	}
}

func (q *ackQueue) hurry() {
	if !q.urgent && len(q.waiting) > 0 {
		q.urgent = true
		notify(q.added)
	}
}

// sendAcks sends one request at a time, which keeps the acks in order. It takes mu.
func (w *worker) sendAcks() {
	var sentAt time.Time
	w.mu.Lock()
	defer w.mu.Unlock()
	for q := &w.acks; w.alive.Err() == nil; {
		var due <-chan time.Time
		if len(q.waiting) > 0 {
			wait := ackPeriod - time.Since(sentAt)
			if wait <= 0 || q.urgent || w.stopping.Err() != nil {
				// Handlers that are ready to run get the chance to finish first, so that their acks share the request.
				w.unlocked(runtime.Gosched)
				acks := q.waiting
				q.waiting, q.urgent, sentAt = make([]ack, 0, len(acks)), false, time.Now()
				w.flush(acks)
				continue
			}
			due = time.After(wait)
		}
		w.unlocked(func() {
			select {
			case <-q.added:
			case <-due:
			case <-w.alive.Done():
			}
		})
	}
	// Slots may be waiting for their probes.
	w.confirm(w.acks.waiting)
}

// flush releases mu while it sends the acks.
func (w *worker) flush(acks []ack) {
	for len(acks) > 0 {
		n := 0
		w.unlocked(func() {
			for size := 0; n < len(acks) && size < maxRequestBytes; n++ {
				if size += 160 + len(acks[n].job.id); acks[n].failure != nil {
					size += 100 + len(acks[n].failure.text)
				}
			}
			w.report(w.deliver(acks[:n]))
			w.logOutcomes(acks[:n])
		})
		w.confirm(acks[:n])
		acks = acks[n:]
	}
}

// deliver repeats acks for as long as their leases would keep the jobs from other workers. It does not need mu.
func (w *worker) deliver(acks []ack) error {
	var budget time.Duration
	open := make([]*ack, len(acks))
	for i := range acks {
		open[i], acks[i].code, budget = &acks[i], "retryable", max(budget, acks[i].job.lane.lease.duration)
	}
	for began, attempt := time.Now(), 0; ; attempt++ {
		body := appendText(w.acks.scratch.body(64+200*len(open)), `{"consumerGroup":`, w.Group)
		body = append(body, `,"acknowledgments":[`...)
		for _, a := range open {
			body = append(w.appendAck(body, a), ',')
		}
		body = append(body[:len(body)-1], "]}"...)
		var again []*ack
		parse := func(data []byte) (ok bool) { again, ok = parseAcked(data, open); return ok }
		err := w.transport.do(w.alive, request{
			method: http.MethodPost, path: "/api/v1/ack/batch", body: body, purpose: forWork, budget: budget, scratch: &w.acks.scratch, parse: parse,
		})
		if open = again; err != nil || len(open) == 0 {
			return err
		}
		if attempt == 0 {
			w.log.Warn("regent: retrying acks", "count", len(open), "error", open[0].reason)
		}
		if time.Since(began) > budget || !sleep(w.alive, ackRetryInterval) {
			return fmt.Errorf("%w: acks were not stored: %s", ErrUnavailable, open[0].reason)
		}
	}
}

// The offset names the message exactly, even if its ID repeats or has expired.
func (w *worker) appendAck(b []byte, a *ack) []byte {
	d, f := a.job, a.failure
	b = append(append(b, `{"transactionId":`...), d.id...)
	b = append(append(b, `,"partitionId":`...), d.partitionID...)
	b = appendInt(appendText(b, `,"leaseId":`, d.lane.lease.id), `,"offset":`, d.offset)
	if f == nil {
		return append(b, '}')
	}
	b = appendText(b, `,"keepLease":true,"status":`, f.status.String())
	switch {
	case f == handedBack:
	case f.status == retry && d.attempt > d.failures+1:
		b = appendInt(b, `,"delayMs":`, milliseconds(max(f.delay, minRepeatedDelay)))
	case f.status == retry:
		b = appendInt(b, `,"delayMs":`, milliseconds(f.delay))
	case f.status == failed:
		b = appendInt(b, `,"fallbackDelayMs":`, milliseconds(w.RetryDelays[min(d.failures, len(w.RetryDelays)-1)]))
		fallthrough
	default:
		b = appendText(b, `,"error":`, f.text)
	}
	// Either value also says that the later jobs of the lane have not run.
	if a.started <= d.index+1 {
		b = fmt.Append(b, `,"started":`, a.started > d.index)
	}
	if a.probe != nil {
		b = append(b, `,"probe":true`...)
	}
	return append(b, '}')
}

// parseAcked records the verdicts, and returns the acks to send again.
func parseAcked(data []byte, acks []*ack) (again []*ack, ok bool) {
	s, n := scanner{data: data}, 0
	for i := range s.elements() {
		if n++; n > len(acks) {
			return nil, false
		}
		a := acks[i]
		a.code, a.reason = "rejected", ""
		for key := range s.members() {
			switch string(key) {
			case "success":
				if s.isTrue() {
					a.code = ""
				}
			case "code":
				if code := s.text(); code != "" {
					a.code = code
				}
			case "error":
				a.reason = s.text()
			}
		}
		if a.code == "retryable" {
			again = append(again, a)
		}
	}
	return again, s.ok() && n == len(acks)
}

func (a *ack) isRejected() bool {
	return a.code != "" && a.code != "already_completed" && a.code != "retryable"
}

// logOutcomes does not need mu, so a slow logger holds up no renewal.
func (w *worker) logOutcomes(acks []ack) {
	rejected, reason := 0, ""
	for i := range acks {
		a := &acks[i]
		isMoot := a.probe != nil && (a.code == "already_completed" || a.code != "" && a.failure == uncommitted)
		if f := a.failure; f != nil && f.status != retry && !isMoot {
			w.logFailure(a.job, f)
		}
		if a.isRejected() && a.probe == nil {
			rejected, reason = rejected+1, a.reason
		}
	}
	if rejected > 0 {
		w.log.Warn("regent: acks were rejected, so their jobs may run again", "count", rejected, "error", reason)
	}
}

func (w *worker) confirm(acks []ack) {
	for i := range acks {
		a := &acks[i]
		if a.probe != nil {
			a.probe.unfinished = a.probe.unfinished || a.code != "already_completed"
			a.probe.pending.Done()
		} else if a.isRejected() {
			a.job.lane.rejected = true
		}
		w.unuse(a.job.lane.lease)
	}
	w.acks.unconfirmed -= len(acks)
	notify(w.changed)
}
