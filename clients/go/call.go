package regent

import (
	"context"
	"iter"
	"slices"
	"time"
)

// In an outage, every job of a batch fails alone. A growing pause then lets about one a second fail, and the others stay in batches.
const (
	minBatchBackoff = 10 * time.Millisecond
	maxBatchBackoff = time.Second
)

var (
	handedBack  = &failure{status: retry}
	uncommitted = &failure{status: failed, text: "the transaction that acknowledged the job did not commit"}
	exited      = &failure{status: failed, text: "the handler called runtime.Goexit"}
)

// A call is one call of the handler.
type call struct {
	worker      *worker
	jobs        []*delivery // those of each lane are adjacent and in order
	began       time.Time
	cancel      context.CancelCauseFunc
	interrupted bool
}

// An outcome is how a call has ended for the jobs of one lane.
type outcome struct {
	lane        *lane
	jobs        []*delivery
	failure     *failure // nil if the handler has succeeded
	interrupted bool
}

// A sequel is what a slot has left to do after a call.
type sequel struct {
	again  []*delivery // the jobs of a failed batch, which run again in halves
	probes []probe
	pause  time.Duration
}

// byLane yields each lane with its part of the jobs.
func byLane(jobs []*delivery) iter.Seq2[*lane, []*delivery] {
	return func(yield func(*lane, []*delivery) bool) {
		for start, end := 0, 1; start < len(jobs); end++ {
			if end == len(jobs) || jobs[end].lane != jobs[start].lane {
				if !yield(jobs[start].lane, jobs[start:end]) {
					return
				}
				start = end
			}
		}
	}
}

func (d *delivery) isDropped() bool { return d.lane.released || d.index >= d.lane.end }

// begin returns the handler's context, or nil if none of the jobs may start.
func (c *call) begin(s *state) (ctx context.Context) {
	c.began = time.Now()
	for l := range byLane(c.jobs) {
		if !l.released && (s.stopping.Err() != nil || l.isLost(c.began)) {
			s.handBack(l)
		}
	}
	if c.jobs = slices.DeleteFunc(c.jobs, (*delivery).isDropped); len(c.jobs) == 0 {
		return nil
	}
	for _, d := range c.jobs {
		d.lane.call, d.lane.started, d.ackErr = c, max(d.lane.started, d.index+1), nil
	}
	ctx, c.cancel = context.WithCancelCause(s.values)
	return ctx
}

// endCall decides what becomes of the jobs after the handler has returned f.
func (s *state) endCall(c *call, f *failure) sequel {
	s.meanTime += (time.Since(c.began) - s.meanTime) / 8
	s.recentJobs++
	for _, d := range c.jobs {
		d.lane.call = nil
		// A handler cannot complete a job by ignoring the error of its ack.
		if f == nil && d.ackErr != nil && d.own == notAcked {
			d.fail(d.ackErr)
		}
	}
	switch {
	case c.interrupted:
		// The handler may have returned early.
		f = handedBack
	case f == nil:
		s.backoff = minBatchBackoff
	// A limit of no retries means that no job may run twice.
	case s.BatchSize > 0 && f.status != retry && !slices.ContainsFunc(c.jobs, func(d *delivery) bool { return d.retryLimit == 0 }):
		return s.endFailedBatch(c, f)
	}
	return s.settleCall(c, f)
}

// endFailedBatch narrows a failure down to the job that has caused it.
func (s *state) endFailedBatch(c *call, f *failure) sequel {
	runnable := slices.DeleteFunc(slices.Clone(c.jobs), (*delivery).isDropped)
	switch {
	case len(runnable) <= 1:
		rest := s.settleCall(c, f)
		if len(runnable) == 1 && f.status == failed && c.jobs[0].Failures == 0 {
			rest.pause, s.backoff = s.backoff, min(2*s.backoff, maxBatchBackoff)
		}
		return rest
	case slices.ContainsFunc(c.jobs, func(d *delivery) bool { return d.own != notAcked }):
		// The handler's ack may have committed. The unfinished jobs fail, and return alone, which shows the one that is meant.
		return s.settleCall(c, &failure{status: failed, text: f.text, stack: f.stack})
	}
	// Lanes whose first job was failed by Job.Fail end here.
	for l := range byLane(c.jobs) {
		s.advance(l, 0)
	}
	return sequel{again: runnable}
}

// settleCall settles each lane, unless it must first ask the broker about the handler's own acks.
func (s *state) settleCall(c *call, f *failure) (rest sequel) {
	for l, jobs := range byLane(c.jobs) {
		if l.released {
			continue
		}
		o := outcome{l, jobs, f, c.interrupted}
		s.skipCommitted(o)
		switch unsure := o.unsureAcks(); {
		case len(unsure) == 0:
			s.settle(o)
		case o.endsWithOwnAck():
			s.releaseUnverified(l, unsure)
		default:
			rest.probes = append(rest.probes, s.probe(o, unsure))
		}
	}
	return rest
}

// settle turns an outcome into acks.
func (s *state) settle(o outcome) {
	switch l, last := o.lane, o.jobs[len(o.jobs)-1].index; {
	case o.interrupted && time.Now().After(l.lease.expiresAt):
		// The broker may hold the lease a moment longer. A nack would then keep the loss from counting towards maxDeliveries.
		s.release(l)
	case o.failure != nil && l.next <= last && (l.next < l.end || o.interrupted):
		s.nack(l, o.failure)
	default:
		s.advance(l, last+1)
	}
}

// interrupt cancels the call that has jobs of the lane. A batch is interrupted as a whole.
func (s *state) interrupt(l *lane, cause error) {
	if c := l.call; c != nil && !c.interrupted {
		c.interrupted = true
		c.cancel(cause)
		s.log.Warn("regent: interrupted a handler", "job", l.jobs[l.next].ID, "cause", cause)
	}
}

// advance completes the jobs before index. It releases the lane if that has no further job to run.
func (s *state) advance(l *lane, index int) {
	if l.released {
		return
	}
	for ; l.next < min(index, l.end); l.next++ {
		// The handler's own ack of a later job can overtake this one, and end the lease.
		s.addAck(l.jobs[l.next], nil, l.next < len(l.jobs)-1 || l.jobs[l.next].own != notAcked)
	}
	if l.next == len(l.jobs) {
		s.release(l)
	} else if l.next == l.end {
		s.nack(l, l.failure)
	}
}

// nack reports the lane's next job, which also gives back the later ones.
func (s *state) nack(l *lane, f *failure) {
	s.addAck(l.jobs[l.next], s.newNack(l.jobs[l.next], f), false)
	if f != handedBack && l.next+1 < len(l.jobs) {
		s.recentJobs /= 2
	}
	s.release(l)
}

func (s *state) handBack(l *lane) { s.nack(l, handedBack) }

func (f *failure) attrs() []any {
	if f.stack != nil {
		return []any{"error", f.text, "stack", string(f.stack)}
	}
	return []any{"error", f.text}
}

// fail keeps the job and the rest of its lane from further calls.
func (d *delivery) fail(f *failure) {
	if d.index < d.lane.end {
		d.lane.end, d.lane.failure = d.index, f
	}
}

func (c *call) fail(d *delivery, f *failure) {
	c.worker.update(func(*state) {
		if d.lane.call == c {
			d.fail(f)
		}
	})
}
