package regent

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"reflect"
	"runtime"
	"runtime/debug"
	"slices"
	"time"
)

// serve uses one slot for as long as lanes are ready.
func (w *worker) serve(lanes []*lane) {
	w.update((*state).enterSlot)
	defer w.update(func(s *state) { s.leaveSlot(lanes) })
	for ; lanes != nil; lanes = get(w, (*state).take) {
		if slices.ContainsFunc(lanes, func(l *lane) bool { return l.lease.isSuspect }) {
			// Other suspects need time to be handed back. It is random, or two that expired together could meet again and again.
			sleep(w.stopping, 100*time.Millisecond+rand.N(300*time.Millisecond))
		}
		next := func(s *state) []*delivery { return s.nextJobs(lanes) }
		for jobs := get(w, next); len(jobs) > 0; jobs = get(w, next) {
			w.process(jobs, false)
		}
	}
}

// process calls the handler, and settles the jobs or processes their halves.
func (w *worker) process(jobs []*delivery, isHalf bool) {
	c := &call{worker: w, jobs: jobs}
	ctx := get(w, c.begin)
	if ctx == nil {
		return
	}
	f := runHandler(func() error {
		defer c.cancel(nil)
		return w.handle(ctx, c)
	})
	rest := get(w, func(s *state) sequel { return s.endCall(c, f) })
	if n := len(rest.again); n > 0 {
		if !isHalf {
			w.log.Warn("regent: a batch failed, and runs again in halves", append(f.attrs(), "jobs", n)...)
		}
		w.process(rest.again[:(n+1)/2], true)
		w.process(rest.again[(n+1)/2:], true)
	}
	for _, p := range rest.probes {
		<-p.answered
		w.update(func(s *state) { s.settleProbed(p) })
	}
	if rest.pause > 0 {
		sleep(w.stopping, rest.pause)
	}
}

// runHandler turns an error or a panic into a failure.
func runHandler(handler func() error) (f *failure) {
	defer func() {
		if value := recover(); value != nil {
			f = newFailure(fmt.Errorf("panic: %v", value))
			f.stack = debug.Stack()
		}
	}()
	return newFailure(handler())
}

// isInHandler reads the stack, because Close has no context that could tell.
func isInHandler() bool {
	return bytes.Contains(debug.Stack(), []byte(runtime.FuncForPC(reflect.ValueOf(runHandler).Pointer()).Name()+"("))
}

func (s *state) enterSlot() {
	s.starting = false
	s.dispatch()
}

// leaveSlot gets lanes only if the handler has ended the slot's goroutine.
func (s *state) leaveSlot(lanes []*lane) {
	for _, l := range lanes {
		if l.call != nil && !l.released {
			s.nack(l, exited)
		} else if !l.released {
			s.handBack(l)
		}
		l.call = nil
	}
	s.freeSlots++
	s.dispatch()
	notify(s.changed)
}

// nextJobs returns the jobs of the next call.
func (s *state) nextJobs(lanes []*lane) (jobs []*delivery) {
	for _, l := range lanes {
		if l.released {
			continue
		}
		// Slow jobs must not keep other partitions waiting behind a lane that was taken for quick ones.
		if s.BatchSize == 0 && l.next > 0 && len(l.jobs) > s.Concurrency && time.Since(l.readyAt) > maxSlotWait {
			s.handBack(l)
			continue
		}
		end := l.next + 1
		if s.BatchSize > 0 && !(l.next == 0 && l.isRetry()) {
			// A job that waits for earlier ones must not share their batch.
			for end < l.end && l.jobs[end].DeadLettersBefore == nil {
				end++
			}
		}
		jobs = append(jobs, l.jobs[l.next:end]...)
	}
	return jobs
}
