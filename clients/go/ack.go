package regent

import (
	"cmp"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"runtime"
	"time"
)

const (
	// Acks for which nothing waits leave this long after the previous request.
	ackPeriod        = 20 * time.Millisecond
	ackRetryInterval = 500 * time.Millisecond
	// A job that keeps postponing itself by 0 would otherwise run as fast as the broker can deliver it.
	minRepeatedDelay = 100 * time.Millisecond
)

// An ack is an item of the ack route.
type ack struct {
	ID          string `json:"transactionId"`
	PartitionID string `json:"partitionId"`
	LeaseID     string `json:"leaseId"`
	Offset      int64  `json:"offset"` // names the message exactly, even if its ID repeats or has expired
	// A probe is for a job that the handler's own ack may have completed. The broker does not count its rejection as a late ack.
	Probe bool `json:"probe,omitzero"`
	*nack      // nil completes the job

	job     *delivery
	verdict verdict
	isLate  bool // the broker has rejected the ack, and nothing else has completed its job
}

type nack struct {
	Status          string `json:"status"`
	KeepLease       bool   `json:"keepLease"`
	Error           string `json:"error,omitzero"`
	DelayMs         *int64 `json:"delayMs,omitzero"`
	FallbackDelayMs int64  `json:"fallbackDelayMs,omitzero"`
	Started         *bool  `json:"started,omitzero"`
	KeepOrder       bool   `json:"keepOrder"`
	RetryLimit      any    `json:"retryLimit,omitzero"`

	failure *failure
}

type verdict struct {
	Success bool   `json:"success"`
	Code    string `json:"code"`
	Error   string `json:"error"`
}

func (v verdict) isRetryable() bool  { return v.Code == "retryable" }
func (v verdict) wasCompleted() bool { return v.Code == "already_completed" }
func (v verdict) isRejection() bool  { return !v.Success && !v.isRetryable() && !v.wasCompleted() }

func (s *state) newNack(d *delivery, f *failure) *nack {
	n := &nack{Status: f.status.String(), KeepLease: true, Error: f.text, KeepOrder: true, RetryLimit: s.retryLimitValue(), failure: f}
	switch {
	case f == handedBack:
	case f.status == retry && d.Attempt > d.Failures+1:
		n.Error, n.DelayMs = "", new(milliseconds(max(f.delay, minRepeatedDelay)))
	case f.status == retry:
		n.Error, n.DelayMs = "", new(milliseconds(f.delay))
	case f.status == failed && s.RetryDelays == nil:
		n.FallbackDelayMs = milliseconds(retryDelay(d.Failures))
	case f.status == failed:
		if len(s.RetryDelays) > 0 {
			n.FallbackDelayMs = milliseconds(s.RetryDelays[min(d.Failures, len(s.RetryDelays)-1)])
		}
		// The broker adds jitter only to a fallback.
		n.DelayMs = new(n.FallbackDelayMs - rand.N(n.FallbackDelayMs/5+1))
	}
	// Either value also says that the later jobs of the lane have not run.
	if d.lane.started <= d.index+1 {
		n.Started = new(d.lane.started > d.index)
	}
	return n
}

// retryDelay applies if neither the worker nor the queue has one.
func retryDelay(failures int) time.Duration {
	delay := 2 * time.Second
	for ; failures > 0 && delay < maxDelay; failures-- {
		delay *= 5
	}
	return min(delay, maxDelay)
}

func newAck(d *delivery) ack {
	return ack{ID: d.ID, PartitionID: d.PartitionID, LeaseID: d.lane.lease.id, Offset: d.Offset, job: d}
}

// addAck queues the outcome of a job.
func (s *state) addAck(d *delivery, n *nack, isProbe bool) {
	a, l := newAck(d), d.lane.lease
	a.nack, a.Probe = n, isProbe
	l.users++
	s.unconfirmed++
	d.lane.unconfirmed++
	s.acks = append(s.acks, a)
	notify(s.ackAdded)
	if n != nil || !l.acksMayWait || len(s.acks) >= maxPrefetch {
		notify(s.ackUrgent)
	}
}

// whenConfirmed returns a channel that is closed once the lane's acks have their verdicts, or have been given up.
func (l *lane) whenConfirmed() <-chan struct{} {
	confirmed := cmp.Or(l.confirmed, make(chan struct{}))
	if l.unconfirmed == 0 {
		close(confirmed)
	} else {
		l.confirmed = confirmed
	}
	return confirmed
}

// takeAcks returns the waiting acks, and keeps spare for the next ones.
func (s *state) takeAcks(spare []ack) []ack {
	for _, signal := range [...]chan struct{}{s.ackAdded, s.ackUrgent} {
		select {
		case <-signal:
		default:
		}
	}
	acks := s.acks
	s.acks = spare[:0]
	return acks
}

// sendAcks sends one request at a time, which keeps the acks in order.
func (w *worker) sendAcks() {
	var acks []ack
	for sentAt := (time.Time{}); w.alive.Err() == nil; {
		select {
		case <-w.ackAdded:
		case <-w.alive.Done():
		}
		select {
		case <-time.After(ackPeriod - min(time.Since(sentAt), ackPeriod)):
		case <-w.ackUrgent:
		case <-w.stopping.Done():
		}
		// Handlers that are ready to run get the chance to finish first, so that their acks share the request.
		runtime.Gosched()
		var budget time.Duration
		w.update(func(s *state) { acks, budget = s.takeAcks(acks), s.leaseTime })
		sentAt = time.Now()
		for rest := acks; len(rest) > 0; {
			n := 0
			for size := 0; n < len(rest) && size < maxRequestBytes; n++ {
				size += 200 + len(rest[n].ID) + len(orZero(rest[n].nack).Error)
			}
			w.report(w.deliver(rest[:n], budget))
			w.update(func(s *state) { s.confirm(rest[:n]) })
			w.logOutcomes(rest[:n])
			rest = rest[n:]
		}
		clear(acks)
	}
}

// deliver repeats acks for as long as their leases would keep the jobs from other workers.
func (w *worker) deliver(acks []ack, budget time.Duration) error {
	open := make([]*ack, len(acks))
	for i := range acks {
		open[i], acks[i].verdict.Code = &acks[i], "retryable"
	}
	for began, attempt := time.Now(), 0; ; attempt++ {
		verdicts := make([]verdict, 0, len(open))
		err := w.client.do(w.alive, request{
			method: http.MethodPost, path: "/api/v1/ack/batch", purpose: forWork, budget: budget,
			value: map[string]any{"consumerGroup": w.Group, "acknowledgments": open},
			parse: func(body []byte) error { return parseList(body, &verdicts, len(open)) },
		})
		if err != nil {
			return err
		}
		var again []*ack
		for i, a := range open {
			if a.verdict = verdicts[i]; a.verdict.isRetryable() {
				again = append(again, a)
			}
		}
		if open = again; len(open) == 0 {
			return nil
		}
		if attempt == 0 {
			w.log.Warn("regent: retrying acks", "count", len(open), "error", open[0].verdict.Error)
		}
		if time.Since(began) > budget || !sleep(w.alive, ackRetryInterval) {
			return fmt.Errorf("%w: acks were not stored: %s", ErrUnavailable, open[0].verdict.Error)
		}
	}
}

// logOutcomes runs outside the mutex, so a slow logger holds up no renewal.
func (w *worker) logOutcomes(acks []ack) {
	rejected, reason := 0, ""
	for _, a := range acks {
		n := orZero(a.nack)
		if a.isLate {
			rejected, reason = rejected+1, cmp.Or(reason, a.verdict.Error)
		}
		isMoot := a.Probe && (a.verdict.wasCompleted() || !a.verdict.Success && n.failure == uncommitted)
		if n.failure == nil || n.failure.status == retry || isMoot {
			continue
		}
		// Error trackers collect the level Error, so a job gets it only once.
		level, message := slog.LevelWarn, "regent: a job failed"
		if n.failure.status == dead || a.job.isLastAttempt() {
			level, message = slog.LevelError, "regent: a job failed, and is not retried"
		} else if a.job.retryLimit == Unlimited && a.job.Failures == defaultRetryLimit {
			level, message = slog.LevelError, "regent: a job keeps failing, and is retried without limit"
		}
		w.log.Log(w.values, level, message, append(n.failure.attrs(), "job", a.ID, "partition", a.job.Partition)...)
	}
	if rejected > 0 {
		w.log.Warn("regent: acks were rejected, so their jobs may run again", "count", rejected, "error", reason)
	}
}

func (s *state) confirm(acks []ack) {
	for i, a := range acks {
		l := a.job.lane
		switch {
		case a.nack != nil && a.Probe:
			if a.verdict.wasCompleted() {
				a.job.own = ackCommitted
			}
		case a.verdict.isRejection() && a.job.index >= l.covered && a.job.own == notAcked:
			l.rejected, acks[i].isLate = true, true
		}
		if l.unconfirmed--; l.unconfirmed == 0 && l.confirmed != nil {
			close(l.confirmed)
			l.confirmed = nil
		}
		s.unuse(l.lease)
	}
	s.unconfirmed -= len(acks)
	notify(s.changed)
}
