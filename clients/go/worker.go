package regent

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"time"
)

const (
	tick = 250 * time.Millisecond
	// A worker takes about this much work in advance, and at most maxPrefetch jobs.
	prefetchTime = 100 * time.Millisecond
	maxPrefetch  = 1000
	// Jobs that have waited this long for a slot go back to other workers.
	maxSlotWait = time.Second
	// At the shutdown deadline, the interrupted handlers and then the last acks get this long.
	interruptGrace = time.Second
	lastAcksGrace  = 3 * time.Second
)

// A worker is one call of Work or WorkBatch. The caller's goroutine pops, one goroutine sends acks, one keeps the leases,
// and each slot in use has one that calls the handler.
//
// Methods need mu to be held, unless their comment says that they take it.
type worker struct {
	WorkOptions
	client   *Client
	log      *slog.Logger
	parse    func(body []byte) (popped, bool)
	handle   func(context.Context, *call) error
	values   context.Context // the caller's context, without its end
	stopping context.Context // ends when the worker begins to drain
	stop     context.CancelFunc
	alive    context.Context // ends when the worker has drained
	helpers  sync.WaitGroup
	changed  chan struct{} // wakes the caller's goroutine
	popBytes int           // belongs to that goroutine

	mu         sync.Mutex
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

	acks                []ack // those that wait, in order
	unconfirmed         int   // these include the acks that are being sent
	ackAdded, ackUrgent chan struct{}
}

func (c *Client) work(ctx context.Context, queue string, o WorkOptions, parse func([]byte) (popped, bool), handle func(context.Context, *call) error) error {
	if err := cmp.Or(checkName(queue), o.complete()); err != nil {
		return err
	}
	c.mu.Lock()
	if c.working.Err() != nil {
		c.mu.Unlock()
		return ErrClosed
	}
	c.workers.Add(1)
	c.mu.Unlock()
	defer c.workers.Done()

	w := &worker{
		WorkOptions: o, client: c, log: c.config.Logger.With("queue", queue, "group", o.Group), parse: parse, handle: handle,
		values: context.WithoutCancel(ctx), changed: make(chan struct{}, 1), ackAdded: make(chan struct{}, 1), ackUrgent: make(chan struct{}, 1),
		freeSlots: o.Concurrency, active: map[laneKey]*lane{}, leases: map[*lease]struct{}{},
		leaseTime: cmp.Or(o.Lease, 30*time.Second), popBytes: firstPopBytes, meanTime: prefetchTime, backoff: minBatchBackoff,
	}
	w.stopping, w.stop = context.WithCancel(ctx)
	defer w.stop()
	defer context.AfterFunc(c.working, func() {
		if ctx.Err() == nil {
			w.report(ErrClosed)
		}
	})()
	return w.run(queue)
}

// run takes mu.
func (w *worker) run(queue string) error {
	var end context.CancelFunc
	w.alive, end = context.WithCancel(w.values)
	w.helpers.Go(w.sendAcks)
	w.helpers.Go(w.keepLeases)
	stoppedAt := make(chan time.Time, 1)
	context.AfterFunc(w.stopping, func() { stoppedAt <- time.Now() })

	w.report(w.poll(queue))
	w.drain((<-stoppedAt).Add(w.ShutdownTimeout))
	end()
	w.helpers.Wait()
	w.mu.Lock()
	defer w.mu.Unlock()
	w.confirm(w.acks) // Slots may be waiting for their probes.
	for l := range w.leases {
		w.forget(l)
	}
	return w.err
}

// report logs an outage, and stops the worker at any other error. It takes mu.
func (w *worker) report(err error) {
	switch {
	case err == nil || errors.Is(err, context.Canceled):
	case errors.Is(err, ErrUnavailable):
		w.log.Warn("regent: a request has failed, so some jobs may run again", "error", err)
	default:
		w.mu.Lock()
		defer w.mu.Unlock()
		if w.err == nil {
			w.err = err
		}
		w.stop()
	}
}

// await releases mu until the condition holds or ctx ends, and reports whether the condition holds.
func (w *worker) await(ctx context.Context, condition func() bool) bool {
	for !condition() {
		if ctx.Err() != nil {
			return false
		}
		w.unlocked(func() {
			select {
			case <-w.changed:
			case <-ctx.Done():
			}
		})
	}
	return true
}

func (w *worker) unlocked(f func()) {
	w.mu.Unlock()
	defer w.mu.Lock()
	f()
}

// drain takes mu. It must follow the last pop, which would otherwise take the jobs that it hands back.
func (w *worker) drain(deadline time.Time) {
	until := func(deadline time.Time, condition func() bool) bool {
		ctx, cancel := context.WithDeadline(w.alive, deadline)
		defer cancel()
		return w.await(ctx, condition)
	}
	idle := func() bool { return len(w.active) == 0 }
	w.mu.Lock()
	defer w.mu.Unlock()
	w.evict(func(*lane) bool { return true })
	if !until(deadline, idle) {
		for _, l := range w.active {
			w.interrupt(l, ErrShutdown)
		}
		until(time.Now().Add(interruptGrace), idle)
		for _, l := range w.active {
			// An open transaction that has acknowledged a job would block the nack, and all acks behind it.
			if l.call != nil && l.jobs[l.next].staged {
				w.release(l)
			} else {
				w.handBack(l)
			}
		}
	}
	if !until(time.Now().Add(max(time.Until(deadline), lastAcksGrace)), func() bool { return w.unconfirmed == 0 }) {
		w.log.Warn("regent: stopped before all acks were confirmed, so some jobs may run again")
	}
}

// demand returns the size of the next pop, or 0 if it should wait. Slow jobs are taken only for free slots.
func (w *worker) demand() int {
	perSlot := min(int(prefetchTime/max(w.meanTime, time.Microsecond)), maxPrefetch)
	switch {
	case w.unconfirmed > 3*maxPrefetch:
		return 0
	case w.BatchSize == 0 && w.unordered:
		ahead := min(perSlot*min(w.Concurrency, maxPrefetch), w.recentJobs, maxPrefetch)
		if w.readyJobs > ahead/2 {
			return 0
		}
		return min(w.freeSlots+ahead-w.readyJobs, maxPrefetch)
	case w.freeSlots == 0:
		return 0
	case w.BatchSize > 0:
		return max(w.BatchSize-w.readyJobs, 0)
	case w.readyJobs > 0:
		return 0
	}
	// An ordered pop may come from one partition, and then runs in one slot.
	return min(max(w.freeSlots, min(perSlot, w.recentJobs)), maxPrefetch)
}

// enqueue makes a lane ready, unless a handler still has an earlier delivery of its jobs or of its partition.
func (w *worker) enqueue(l *lane) {
	if w.active[l.key] != nil {
		w.held = append(w.held, l)
		return
	}
	w.active[l.key] = l
	w.readyJobs += len(l.jobs)
	if w.BatchSize > 0 && l.isRetry() {
		w.ready = slices.Insert(w.ready, 0, l)
	} else {
		w.ready = append(w.ready, l)
	}
}

// dispatch fills a free slot, which fills the next one when its goroutine runs.
// Quick jobs therefore need few goroutines, each of which has to grow its stack.
func (w *worker) dispatch() {
	if w.freeSlots == 0 || w.starting {
		return
	}
	if lanes := w.take(); lanes != nil {
		w.freeSlots, w.starting = w.freeSlots-1, true
		go w.serve(lanes)
	}
}

// take returns the next lane, or the lanes of the next batch. It returns nil if that batch should wait for more jobs.
func (w *worker) take() []*lane {
	if len(w.ready) == 0 || w.stopping.Err() != nil {
		return nil
	}
	first := w.ready[0]
	n, jobs := 1, len(first.jobs)
	// A job that has failed before runs alone, so that it cannot use up the retries of others.
	if w.BatchSize > 0 && !first.isRetry() {
		if time.Since(first.lease.receivedAt) < w.BatchWait && w.readyJobs < w.BatchSize && !w.truncated {
			return nil
		}
		for ; n < len(w.ready) && jobs+len(w.ready[n].jobs) <= w.BatchSize; n++ {
			jobs += len(w.ready[n].jobs)
		}
	}
	lanes := slices.Clone(w.ready[:n])
	clear(w.ready[:n])
	w.ready, w.readyJobs = w.ready[n:], w.readyJobs-jobs
	if w.demand() > 0 {
		notify(w.changed)
	}
	return lanes
}

// evict hands back the waiting lanes that match.
func (w *worker) evict(matches func(*lane) bool) {
	var evicted []*lane
	remove := func(l *lane) bool {
		if !matches(l) {
			return false
		}
		if evicted = append(evicted, l); w.active[l.key] == l {
			w.readyJobs -= len(l.jobs)
		}
		return true
	}
	w.held, w.ready = slices.DeleteFunc(w.held, remove), slices.DeleteFunc(w.ready, remove)
	for _, l := range evicted {
		w.handBack(l)
	}
}

// release ends the worker's responsibility for a lane.
func (w *worker) release(l *lane) {
	l.released = true
	w.unuse(l.lease)
	if w.active[l.key] != l {
		return
	}
	delete(w.active, l.key)
	if i := slices.IndexFunc(w.held, func(held *lane) bool { return held.key == l.key }); i >= 0 {
		next := w.held[i]
		w.held = slices.Delete(w.held, i, i+1)
		next.readyAt = time.Now()
		w.enqueue(next)
	}
	if len(w.active) == 0 && w.stopping.Err() != nil {
		notify(w.changed)
	}
}
