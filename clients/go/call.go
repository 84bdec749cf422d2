package regent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"math/rand/v2"
	"runtime/debug"
	"slices"
	"sync"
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

// A call is one call of the handler. Its methods take the worker's mutex.
type call struct {
	worker      *worker
	jobs        []*delivery // those of each lane are adjacent and in order
	cancel      context.CancelCauseFunc
	interrupted bool
}

// serve uses one slot for as long as lanes are ready. It takes mu.
func (w *worker) serve(lanes []*lane) {
	w.mu.Lock()
	w.starting = false
	w.dispatch()
	defer func() {
		// Lanes are left only if the handler has ended this goroutine.
		for _, l := range lanes {
			if l.call != nil && !l.released {
				w.nack(l, exited)
			} else if !l.released {
				w.handBack(l)
			}
			l.call = nil
		}
		w.freeSlots++
		w.dispatch()
		notify(w.changed)
		w.mu.Unlock()
	}()
	for ; lanes != nil; lanes = w.take() {
		if slices.ContainsFunc(lanes, func(l *lane) bool { return l.lease.isSuspect }) {
			// Other suspects need time to be handed back. It is random, or two that expired together could meet again and again.
			w.unlocked(func() { sleep(w.stopping, 100*time.Millisecond+rand.N(300*time.Millisecond)) })
		}
		for jobs := w.nextJobs(lanes); len(jobs) > 0; jobs = w.nextJobs(lanes) {
			w.process(jobs, false)
		}
	}
}

// nextJobs returns the jobs of the next call.
func (w *worker) nextJobs(lanes []*lane) (jobs []*delivery) {
	for _, l := range lanes {
		if l.released {
			continue
		}
		// Slow jobs must not keep other partitions waiting behind a lane that was taken for quick ones.
		if w.BatchSize == 0 && l.next > 0 && len(l.jobs) > w.Concurrency && time.Since(l.readyAt) > maxSlotWait {
			w.handBack(l)
			continue
		}
		end := l.next + 1
		if w.BatchSize > 0 && !(l.next == 0 && l.isRetry()) {
			// A job that waits for earlier ones must not share their batch.
			for end < l.end && l.jobs[end].DeadLettersBefore == nil {
				end++
			}
		}
		jobs = append(jobs, l.jobs[l.next:end]...)
	}
	return jobs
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

// process calls the handler, and settles the jobs or processes their halves.
func (w *worker) process(jobs []*delivery, isHalf bool) {
	began := time.Now()
	for l := range byLane(jobs) {
		if !l.released && (w.stopping.Err() != nil || l.isLost(began)) {
			w.handBack(l)
		}
	}
	if jobs = slices.DeleteFunc(jobs, (*delivery).isDropped); len(jobs) == 0 {
		return
	}
	c := &call{worker: w, jobs: jobs}
	f := w.invoke(c)
	w.meanTime += (time.Since(began) - w.meanTime) / 8
	w.recentJobs++

	first, runnable := jobs[0], 0
	for _, d := range jobs {
		if !d.isDropped() {
			runnable++
		}
	}
	// A queue without retries wants no job to run twice.
	mayHalve := f != nil && f.status != retry && !c.interrupted && w.BatchSize > 0 && first.lane.lease.retryLimit > 0
	if mayHalve && runnable > 1 {
		if !slices.ContainsFunc(jobs, func(d *delivery) bool { return d.staged }) {
			w.halve(jobs, f, isHalf)
			return
		}
		// The handler's ack may have committed. The unfinished jobs fail, and return alone, which shows the one that is meant.
		f = &failure{status: failed, text: f.text, stack: f.stack}
	}
	w.settle(c, f)
	if f == nil && !c.interrupted {
		w.backoff = minBatchBackoff
	} else if mayHalve && runnable == 1 && f.status == failed && first.Failures == 0 {
		pause := w.backoff
		w.backoff = min(2*w.backoff, maxBatchBackoff)
		w.unlocked(func() { sleep(w.stopping, pause) })
	}
}

func (w *worker) halve(jobs []*delivery, f *failure, isHalf bool) {
	if !isHalf {
		w.log.Warn("regent: a batch failed, and runs again in halves", append(f.attrs(), "jobs", len(jobs))...)
	}
	for l := range byLane(jobs) {
		w.advance(l, 0)
	}
	jobs = slices.DeleteFunc(jobs, (*delivery).isDropped)
	half := (len(jobs) + 1) / 2
	w.process(jobs[:half], true)
	w.process(jobs[half:], true)
}

// invoke releases mu while the handler runs.
func (w *worker) invoke(c *call) (f *failure) {
	var ctx context.Context
	ctx, c.cancel = context.WithCancelCause(w.values)
	for _, d := range c.jobs {
		d.lane.call, d.lane.started, d.ackErr = c, max(d.lane.started, d.index+1), nil
	}
	w.unlocked(func() {
		defer c.cancel(nil)
		defer func() {
			if value := recover(); value != nil {
				f = newFailure(fmt.Errorf("panic: %v", value))
				f.stack = debug.Stack()
			}
		}()
		f = newFailure(w.handle(ctx, c))
	})
	for _, d := range c.jobs {
		d.lane.call = nil
		// A handler cannot complete a job by ignoring the error of its ack.
		if f == nil && d.ackErr != nil && !d.staged {
			d.fail(d.ackErr)
		}
	}
	return f
}

// interrupt cancels the call that has jobs of the lane. A batch is interrupted as a whole.
func (w *worker) interrupt(l *lane, cause error) {
	if c := l.call; c != nil && !c.interrupted {
		c.interrupted = true
		c.cancel(cause)
		w.log.Warn("regent: interrupted a handler", "job", l.jobs[l.next].ID, "cause", cause)
	}
}

// settle turns the end of a call into acks.
func (w *worker) settle(c *call, f *failure) {
	if c.interrupted {
		// The handler may have returned early.
		f = handedBack
	}
	w.verify(c, f)
	for l, part := range byLane(c.jobs) {
		last := part[len(part)-1].index
		switch {
		case l.released:
		case c.interrupted && time.Now().After(l.lease.expiresAt):
			// The broker may hold the lease a moment longer. A nack would then keep the loss from counting towards maxDeliveries.
			w.release(l)
		case f != nil && l.next <= last && (l.next < l.end || c.interrupted):
			w.nack(l, f)
		default:
			w.advance(l, last+1)
		}
	}
}

// verify finds out whether the handler's own acks have committed, which only the broker knows. If one has not,
// the ack of the next job would complete that job too. It moves each lane past its committed jobs, or releases it.
func (w *worker) verify(c *call, f *failure) {
	var probed [][]*delivery
	var probes *sync.WaitGroup
	for l, part := range byLane(c.jobs) {
		if l.released || !part[0].staged {
			continue
		}
		if n := slices.IndexFunc(part, func(d *delivery) bool { return !d.staged }); n >= 0 {
			part = part[:n]
		}
		last := part[len(part)-1]
		if f == nil && l.failure == nil && last.index == len(l.jobs)-1 && last.ackErr == nil {
			l.lease.unverified = append(l.lease.unverified, part...)
			w.release(l)
			continue
		}
		if probed = append(probed, part); probes == nil {
			probes = new(sync.WaitGroup)
		}
		for _, d := range part {
			own := cmp.Or(d.ackErr, uncommitted)
			if d.index == l.end {
				own = l.failure
			}
			w.addAck(d, newNack(d, cmp.Or(f, own), probes))
		}
	}
	if probes != nil {
		w.unlocked(probes.Wait)
	}
	for _, part := range probed {
		switch l := part[0].lane; {
		case l.released:
		case slices.ContainsFunc(part, func(d *delivery) bool { return !d.committed }):
			w.release(l)
		default:
			if l.next = part[len(part)-1].index + 1; l.end < l.next {
				// Fail came too late for its job. The handler has skipped the later ones.
				l.end, l.failure = l.next, handedBack
			}
			if f != nil && f.status != retry {
				w.log.Warn("regent: a handler failed after its ack had committed", f.attrs()...)
			}
		}
	}
}

// advance completes the jobs before index. It releases the lane if that has no further job to run.
func (w *worker) advance(l *lane, index int) {
	if l.released {
		return
	}
	for ; l.next < min(index, l.end); l.next++ {
		w.addAck(l.jobs[l.next], nil)
	}
	if l.next == len(l.jobs) {
		w.release(l)
	} else if l.next == l.end {
		w.nack(l, l.failure)
	}
}

// nack reports the lane's next job, which also gives back the later ones.
func (w *worker) nack(l *lane, f *failure) {
	w.addAck(l.jobs[l.next], newNack(l.jobs[l.next], f, nil))
	if f != handedBack && l.next+1 < len(l.jobs) {
		w.recentJobs /= 2
	}
	w.release(l)
}

func (w *worker) handBack(l *lane) { w.nack(l, handedBack) }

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
	c.worker.mu.Lock()
	defer c.worker.mu.Unlock()
	if d.lane.call == c {
		d.fail(f)
	}
}

// stage checks that the handler may acknowledge the jobs in its transaction. From then on, they may be complete.
func (c *call) stage(jobs []*delivery) error {
	c.worker.mu.Lock()
	defer c.worker.mu.Unlock()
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
		d.staged = true
	}
	return nil
}

func (c *call) recordAck(jobs []*delivery, f *failure) {
	c.worker.mu.Lock()
	defer c.worker.mu.Unlock()
	for _, d := range jobs {
		if d.lane.call == c {
			d.ackErr = f
		}
	}
}
