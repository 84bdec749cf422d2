package regent

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
)

// An ownAck is how far a handler has got in acknowledging a job in its own transaction.
type ownAck int

const (
	notAcked     ownAck = iota
	ackSent             // the transaction may have committed or rolled back
	ackDuplicate        // AckAndPush has found a message stored, either by an earlier run or by an attempt whose response was lost
	ackCommitted        // the broker has confirmed the commit
)

// mayBeFollowed reports whether the ack of the next job may complete this one too.
func (a ownAck) mayBeFollowed() bool { return a >= ackDuplicate }

// acknowledge checks that the handler may acknowledge the jobs, calls send, and records how far that has got.
func (c *call) acknowledge(jobs []*delivery, send func() (ownAck, error)) error {
	err := get(c.worker, func(*state) error { return c.beginOwnAck(jobs) })
	reached := notAcked
	if err == nil {
		reached, err = send()
	}
	f := newFailure(err)
	c.worker.update(func(*state) { c.endOwnAck(jobs, reached, f) })
	return err
}

// After beginOwnAck, the jobs may be complete.
func (c *call) beginOwnAck(jobs []*delivery) error {
	named := make(map[*delivery]bool, len(jobs))
	for _, d := range jobs {
		named[d] = true
	}
	for _, d := range jobs {
		switch l := d.lane; {
		case l.call != c || l.released:
			return errors.New("regent: a job cannot be acknowledged after its handler has returned, or its worker has stopped")
		case d.index >= l.end:
			return fmt.Errorf("regent: job %s cannot be acknowledged, because it or an earlier job of its partition has failed", d.ID)
		case d.index > l.next && !named[l.jobs[d.index-1]] && !l.jobs[d.index-1].own.mayBeFollowed():
			return fmt.Errorf("regent: the ack of job %s would also complete job %s, so pass both to AckBatch, or call AckAndPush for each in order", d.ID, l.jobs[d.index-1].ID)
		}
	}
	for _, d := range jobs {
		if d.own != ackCommitted {
			d.own = ackSent
		}
		d.lane.covered = max(d.lane.covered, d.index)
	}
	return nil
}

func (c *call) endOwnAck(jobs []*delivery, reached ownAck, f *failure) {
	for _, d := range jobs {
		if d.lane.call == c {
			d.own, d.ackErr = max(d.own, reached), f
		}
	}
}

// unsureAcks returns the jobs whose own acks may have rolled back. A committed ack also stands for the earlier ones.
func (o outcome) unsureAcks() (unsure []*delivery) {
	for _, d := range o.jobs {
		switch {
		case d.index < o.lane.next:
		// A handler may go on after a duplicate. The worker's ack then completes the job.
		case d.own == ackDuplicate && o.failure == nil && d.index < o.lane.end:
		case d.own != notAcked:
			unsure = append(unsure, d)
		}
	}
	return unsure
}

// skipCommitted moves the lane past the jobs whose own acks are known to have committed.
func (s *state) skipCommitted(o outcome) {
	l, before := o.lane, o.lane.next
	for _, d := range o.jobs {
		if d.own == ackCommitted {
			l.next = max(l.next, d.index+1)
		}
	}
	if l.end < l.next {
		// Fail came too late for its job. The handler has skipped the later ones.
		l.end, l.failure = l.next, handedBack
	}
	if l.next > before && o.failure != nil && o.failure.status != retry {
		s.log.Warn("regent: a handler failed after its ack had committed", o.failure.attrs()...)
	}
}

// endsWithOwnAck reports whether the handler has acknowledged the lane's last job, with no sign of a rollback.
func (o outcome) endsWithOwnAck() bool {
	last := o.lane.jobs[len(o.lane.jobs)-1]
	return o.failure == nil && o.lane.failure == nil && last.own == ackSent && last.ackErr == nil
}

// releaseUnverified saves the request of a probe, because no later job depends on these acks.
func (s *state) releaseUnverified(l *lane, acked []*delivery) {
	l.lease.unverified = append(l.lease.unverified, acked...)
	s.release(l)
}

// A probe finds out whether a handler's own acks have committed, which only the broker knows.
// If one has not, the ack of the lane's next job would complete that job too.
type probe struct {
	outcome
	asked    []*delivery
	answered <-chan struct{}
}

func (s *state) probe(o outcome, unsure []*delivery) probe {
	for _, d := range unsure {
		cause := cmp.Or(d.ackErr, uncommitted)
		if d.index == o.lane.end {
			cause = o.lane.failure
		}
		s.addProbe(d, cmp.Or(o.failure, cause))
	}
	return probe{o, unsure, o.lane.whenConfirmed()}
}

// addProbe queues a nack that the broker rejects if the handler's own ack has committed.
func (s *state) addProbe(d *delivery, f *failure) {
	s.addAck(d, s.newNack(d, f), true)
}

func (s *state) settleProbed(p probe) {
	switch {
	case p.lane.released:
	case slices.ContainsFunc(p.asked, func(d *delivery) bool { return d.own != ackCommitted }):
		// The probe has acted as the nack.
		s.release(p.lane)
	default:
		s.skipCommitted(p.outcome)
		s.settle(p.outcome)
	}
}
