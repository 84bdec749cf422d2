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
	ackCommitted        // the broker has confirmed the commit
)

// acknowledge checks that the handler may acknowledge the jobs, calls send, and records the result.
func (c *call) acknowledge(jobs []*delivery, send func() error) error {
	err := get(c.worker, func(*state) error { return c.beginOwnAck(jobs) })
	if err == nil {
		err = send()
	}
	f := newFailure(err)
	c.worker.update(func(*state) { c.endOwnAck(jobs, f) })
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
		case d.index > l.next && !named[l.jobs[d.index-1]]:
			return fmt.Errorf("regent: the ack of job %s would also complete job %s, so pass both to AckBatch", d.ID, l.jobs[d.index-1].ID)
		}
	}
	for _, d := range jobs {
		d.own = max(d.own, ackSent)
	}
	return nil
}

func (c *call) endOwnAck(jobs []*delivery, f *failure) {
	for _, d := range jobs {
		if d.lane.call == c {
			d.ackErr = f
		}
	}
}

// ownAcks returns the jobs that the handler has acknowledged. They come first, because beginOwnAck allows no gap.
func (o outcome) ownAcks() []*delivery {
	if n := slices.IndexFunc(o.jobs, func(d *delivery) bool { return d.own == notAcked }); n >= 0 {
		return o.jobs[:n]
	}
	return o.jobs
}

// endsWithOwnAck reports whether the handler has acknowledged the lane's last job, with no sign of a rollback.
func (o outcome) endsWithOwnAck() bool {
	last := o.lane.jobs[len(o.lane.jobs)-1]
	return o.failure == nil && o.lane.failure == nil && last.own != notAcked && last.ackErr == nil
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
	answered <-chan struct{}
}

func (s *state) probe(o outcome) probe {
	for _, d := range o.ownAcks() {
		cause := cmp.Or(d.ackErr, uncommitted)
		if d.index == o.lane.end {
			cause = o.lane.failure
		}
		s.addProbe(d, cmp.Or(o.failure, cause))
	}
	return probe{o, o.lane.whenConfirmed()}
}

// addProbe queues a nack that the broker rejects if the handler's own ack has committed.
func (s *state) addProbe(d *delivery, f *failure) {
	n := s.newNack(d, f)
	n.Probe = true
	s.addAck(d, n)
}

// settleProbed moves the lane past its committed jobs, and settles the others.
func (s *state) settleProbed(p probe) {
	l, acked := p.lane, p.ownAcks()
	if l.released {
		return
	}
	if slices.ContainsFunc(acked, func(d *delivery) bool { return d.own != ackCommitted }) {
		// The probe has acted as the nack.
		s.release(l)
		return
	}
	if l.next = acked[len(acked)-1].index + 1; l.end < l.next {
		// Fail came too late for its job. The handler has skipped the later ones.
		l.end, l.failure = l.next, handedBack
	}
	if p.failure != nil && p.failure.status != retry {
		s.log.Warn("regent: a handler failed after its ack had committed", p.failure.attrs()...)
	}
	s.settle(p.outcome)
}
