package regent

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"sync"
	"time"
)

const (
	// At the shutdown deadline, the interrupted handlers and then the last acks get this long.
	interruptGrace = time.Second
	lastAcksGrace  = 3 * time.Second
)

// A worker is one call of Work or WorkBatch. The caller's goroutine pops, one goroutine sends acks, one keeps the leases,
// and each slot in use has one that calls the handler.
//
// The worker's methods are what those goroutines do, and may block. They reach the data that they share only through update.
type worker struct {
	*setup
	client  *Client
	handle  func(context.Context, *call) error
	alive   context.Context // ends when the worker has drained
	helpers sync.WaitGroup

	mu     sync.Mutex
	shared state
}

// A setup is the part of a worker that never changes.
type setup struct {
	WorkOptions
	log      *slog.Logger
	values   context.Context // the caller's context, without its end
	stopping context.Context // ends when the worker begins to drain
	stop     context.CancelFunc

	changed             chan struct{} // wakes the caller's goroutine
	ackAdded, ackUrgent chan struct{} // wake the goroutine that sends acks
}

// update is the only function that takes the mutex. The change must not block.
func (w *worker) update(change func(*state)) {
	w.mu.Lock()
	defer w.mu.Unlock()
	change(&w.shared)
}

// get is update with a result.
func get[T any](w *worker, change func(*state) T) (result T) {
	w.update(func(s *state) { result = change(s) })
	return result
}

func (c *Client) work(ctx context.Context, queue string, o WorkOptions, handle func(context.Context, *call) error) error {
	if err := cmp.Or(checkName(queue), o.complete()); err != nil {
		return err
	}
	w := &worker{client: c, handle: handle, setup: &setup{
		WorkOptions: o, log: c.config.Logger.With("queue", queue, "group", o.Group), values: context.WithoutCancel(ctx),
		changed: make(chan struct{}, 1), ackAdded: make(chan struct{}, 1), ackUrgent: make(chan struct{}, 1),
	}}
	w.shared = newState(w.setup, w.serve)
	w.stopping, w.stop = context.WithCancel(ctx)
	defer w.stop()
	if !c.addWorker(w) {
		return ErrClosed
	}
	defer c.workers.Done()
	defer c.locked(func() { delete(c.running, w) })
	return w.run(queue)
}

// addWorker reports false once Close has begun.
func (c *Client) addWorker(w *worker) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.closing {
		c.running[w] = struct{}{}
		c.workers.Add(1)
	}
	return !c.closing
}

func (w *worker) run(queue string) error {
	var end context.CancelFunc
	w.alive, end = context.WithCancel(w.values)
	w.helpers.Go(w.sendAcks)
	w.helpers.Go(w.keepLeases)
	stoppedAt := make(chan time.Time, 1)
	context.AfterFunc(w.stopping, func() { stoppedAt <- time.Now() })

	w.end(w.poll(queue))
	w.drain((<-stoppedAt).Add(w.ShutdownTimeout))
	end()
	w.helpers.Wait()
	return get(w, (*state).close)
}

// report logs an outage, and stops the worker at any other error.
func (w *worker) report(err error) {
	switch {
	case err == nil || errors.Is(err, context.Canceled):
	case errors.Is(err, ErrUnavailable):
		w.log.Warn("regent: a request has failed, so some jobs may run again", "error", err)
	default:
		w.end(err)
	}
}

// end makes the worker drain. Work returns the first error.
func (w *worker) end(err error) {
	w.update(func(s *state) { s.err = cmp.Or(s.err, err) })
	w.stop()
}

// await reports whether the condition has come to hold before ctx ended. Only the caller's goroutine may use it.
func (w *worker) await(ctx context.Context, condition func(*state) bool) bool {
	for !get(w, condition) {
		if ctx.Err() != nil {
			return false
		}
		select {
		case <-w.changed:
		case <-ctx.Done():
		}
	}
	return true
}

func (w *worker) awaitFor(ctx context.Context, d time.Duration, condition func(*state) bool) bool {
	ctx, cancel := context.WithTimeout(ctx, d)
	defer cancel()
	return w.await(ctx, condition)
}

// drain must follow the last pop, which would otherwise take the jobs that it hands back.
func (w *worker) drain(deadline time.Time) {
	w.update(func(s *state) { s.evict(func(*lane) bool { return true }) })
	if !w.awaitFor(w.alive, time.Until(deadline), (*state).hasNoJobs) {
		w.update((*state).interruptAll)
		w.awaitFor(w.alive, interruptGrace, (*state).hasNoJobs)
		w.update((*state).abandonAll)
	}
	if !w.awaitFor(w.alive, max(time.Until(deadline), lastAcksGrace), (*state).hasNoAcks) {
		w.log.Warn("regent: stopped before all acks were confirmed, so some jobs may run again")
	}
}
