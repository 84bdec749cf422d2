package regent

import (
	"cmp"
	"slices"
	"time"
)

const (
	tick = 250 * time.Millisecond
	// A worker takes about this much work in advance, and at most maxPrefetch jobs.
	prefetchTime = 100 * time.Millisecond
	maxPrefetch  = 1000
	// Jobs that have waited this long for a slot go back to other workers.
	maxSlotWait = time.Second
)

// A state is what the goroutines of a worker share, together with its leases, lanes, calls and deliveries.
// Its methods run under the worker's mutex from start to end, and never block.
type state struct {
	*setup
	serve func([]*lane) // the function of a slot's goroutine

	err        error // what has stopped the worker
	freeSlots  int
	starting   bool // a slot's goroutine has yet to run
	ready      []*lane
	readyJobs  int
	active     map[laneKey]*lane // the ready and the running lanes
	held       []*lane           // lanes whose key is still active, as after a lost lease
	leases     map[*lease]struct{}
	leaseTime  time.Duration // as the latest pop has granted it
	renewedAt  time.Time
	truncated  bool          // no further jobs can join the waiting batch
	unordered  bool          // as of the latest pop
	meanTime   time.Duration // of recent calls of the handler
	recentJobs int           // a decaying count of finished jobs
	backoff    time.Duration // the next pause after a job of a batch has failed alone

	acks        []ack // those that wait, in order
	unconfirmed int   // these include the acks that are being sent
}

func newState(given *setup, serve func([]*lane)) state {
	return state{
		setup: given, serve: serve, freeSlots: given.Concurrency, active: map[laneKey]*lane{}, leases: map[*lease]struct{}{},
		leaseTime: cmp.Or(given.Lease, defaultLease), meanTime: prefetchTime, backoff: minBatchBackoff,
	}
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
	covered  int // an ack of the handler has also completed the jobs before this one, unless it rolled back

	unconfirmed int           // acks
	confirmed   chan struct{} // see whenConfirmed
}

// Lanes with the same key never run at the same time.
type laneKey struct {
	partition string
	offset    int64 // only on an unordered queue
}

func (l *lane) isRetry() bool             { return l.jobs[0].Failures > 0 }
func (l *lane) isLost(now time.Time) bool { return l.rejected || now.After(l.lease.expiresAt) }

func (s *state) hasNoJobs() bool { return len(s.active) == 0 }
func (s *state) hasNoAcks() bool { return s.unconfirmed == 0 }
func (s *state) isIdle() bool    { return s.hasNoJobs() && s.hasNoAcks() }

// demand returns the size of the next pop, or 0 if it should wait. Slow jobs are taken only for free slots.
func (s *state) demand() int {
	perSlot := min(int(prefetchTime/max(s.meanTime, time.Microsecond)), maxPrefetch)
	switch {
	case s.unconfirmed > 3*maxPrefetch:
		return 0
	case s.BatchSize == 0 && s.unordered:
		ahead := min(perSlot*min(s.Concurrency, maxPrefetch), s.recentJobs, maxPrefetch)
		if s.readyJobs > ahead/2 {
			return 0
		}
		return min(s.freeSlots+ahead-s.readyJobs, maxPrefetch)
	case s.freeSlots == 0:
		return 0
	case s.BatchSize > 0:
		return max(s.BatchSize-s.readyJobs, 0)
	case s.readyJobs > 0:
		return 0
	}
	// An ordered pop may come from one partition, and then runs in one slot.
	return min(max(s.freeSlots, min(perSlot, s.recentJobs)), maxPrefetch)
}

// enqueue makes a lane ready, unless a handler still has an earlier delivery of its jobs or of its partition.
func (s *state) enqueue(l *lane) {
	if s.active[l.key] != nil {
		s.held = append(s.held, l)
		return
	}
	s.active[l.key] = l
	s.readyJobs += len(l.jobs)
	if s.BatchSize > 0 && l.isRetry() {
		s.ready = slices.Insert(s.ready, 0, l)
	} else {
		s.ready = append(s.ready, l)
	}
}

// dispatch fills a free slot, which fills the next one when its goroutine runs.
// Quick jobs therefore need few goroutines, each of which has to grow its stack.
func (s *state) dispatch() {
	if s.freeSlots == 0 || s.starting {
		return
	}
	if lanes := s.take(); lanes != nil {
		s.freeSlots, s.starting = s.freeSlots-1, true
		go s.serve(lanes)
	}
}

// take returns the next lane, or the lanes of the next batch. It returns nil if that batch should wait for more jobs.
func (s *state) take() []*lane {
	if len(s.ready) == 0 || s.stopping.Err() != nil {
		return nil
	}
	first := s.ready[0]
	n, jobs := 1, len(first.jobs)
	// A job that has failed before runs alone, so that it cannot use up the retries of others.
	if s.BatchSize > 0 && !first.isRetry() {
		if time.Since(first.lease.receivedAt) < s.BatchWait && s.readyJobs < s.BatchSize && !s.truncated {
			return nil
		}
		for ; n < len(s.ready) && jobs+len(s.ready[n].jobs) <= s.BatchSize; n++ {
			jobs += len(s.ready[n].jobs)
		}
	}
	lanes := slices.Clone(s.ready[:n])
	clear(s.ready[:n])
	s.ready, s.readyJobs = s.ready[n:], s.readyJobs-jobs
	if s.demand() > 0 {
		notify(s.changed)
	}
	return lanes
}

// evict hands back the waiting lanes that match.
func (s *state) evict(matches func(*lane) bool) {
	var evicted []*lane
	remove := func(l *lane) bool {
		if !matches(l) {
			return false
		}
		if evicted = append(evicted, l); s.active[l.key] == l {
			s.readyJobs -= len(l.jobs)
		}
		return true
	}
	s.held, s.ready = slices.DeleteFunc(s.held, remove), slices.DeleteFunc(s.ready, remove)
	for _, l := range evicted {
		s.handBack(l)
	}
}

// release ends the worker's responsibility for a lane.
func (s *state) release(l *lane) {
	l.released = true
	s.unuse(l.lease)
	if s.active[l.key] != l {
		return
	}
	delete(s.active, l.key)
	if i := slices.IndexFunc(s.held, func(held *lane) bool { return held.key == l.key }); i >= 0 {
		next := s.held[i]
		s.held = slices.Delete(s.held, i, i+1)
		next.readyAt = time.Now()
		s.enqueue(next)
	}
	if len(s.active) == 0 && s.stopping.Err() != nil {
		notify(s.changed)
	}
}

func (s *state) interruptAll() {
	for _, l := range s.active {
		s.interrupt(l, ErrShutdown)
	}
}

// abandonAll gives up the lanes whose handlers have ignored their interruption.
func (s *state) abandonAll() {
	for _, l := range s.active {
		// An open transaction that has acknowledged a job would block the nack, and all acks behind it.
		if l.call != nil && l.jobs[l.next].own != notAcked {
			s.release(l)
		} else {
			s.handBack(l)
		}
	}
}

// close returns the error that has stopped the worker.
func (s *state) close() error {
	s.confirm(s.acks) // Slots may be waiting for their probes.
	for l := range s.leases {
		s.forget(l)
	}
	return s.err
}
