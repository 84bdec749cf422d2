package regent

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/http"
	"net/url"
	"slices"
	"time"
)

const (
	maxPollTime = 20 * time.Second
	// With UntilEmpty, a pop still waits briefly, because a push from SQL needs a moment to reach its queue.
	shortPollTime = 500 * time.Millisecond
	// The pause after an empty pop that did not wait, as during pop maintenance.
	emptyPopPause = 500 * time.Millisecond
	// A pop this young may be about to return jobs, which would stay leased if a shutdown aborted it.
	popGrace = time.Second
	// The limit of a response's size shrinks after a failed pop, and grows after a quick one, so that it suits a slow link.
	firstPopBytes = 2 << 20
	minPopBytes   = 16 << 10
	maxHeadBytes  = 64 << 10
	// While its group has another filter, a worker polls with these delays, and repeats its error at this interval.
	minMismatchDelay      = 250 * time.Millisecond
	maxMismatchDelay      = 5 * time.Second
	mismatchErrorInterval = time.Minute
)

// A poller belongs to the goroutine that has called Work.
type poller struct {
	*worker
	path          string
	began         time.Time
	popBytes      int
	arrivingSince time.Time // since when every pop has reported jobs that are on their way
	warnedOfLimit bool
	hasFilter     bool
	hasPopped     bool

	mismatchDelay    time.Duration
	mismatchLoggedAt time.Time

	// These describe the latest attempt to pop.
	sentAt   time.Time
	head     []byte // the start of the response, until it has named the lease
	received int    // bytes
	lease    *lease
}

// poll pops until the worker stops, or has found its queue empty.
func (w *worker) poll(queue string) error {
	query, err := w.popQuery()
	if err != nil {
		return err
	}
	path := "/api/v1/pop/queue/" + url.PathEscape(queue) + "?" + query.Encode()
	p := &poller{worker: w, path: path, began: time.Now(), popBytes: firstPopBytes, hasFilter: query.Has("where")}
	for {
		var size int
		var wait time.Duration
		var wasIdle bool
		w.await(w.stopping, func(s *state) bool {
			// A lease counts from the start of its pop, so a poll must leave most of it.
			size, wait, wasIdle = s.demand(), min(s.leaseTime/3, maxPollTime), s.isIdle()
			return size > 0
		})
		if w.stopping.Err() != nil {
			return nil
		}
		if w.UntilEmpty {
			wait = min(wait, shortPollTime)
		}
		response, err := p.pop(size, wait)
		_, isMismatch := errors.AsType[*FilterMismatchError](err)
		switch {
		case errors.Is(err, context.Canceled) && w.stopping.Err() != nil:
			return nil
		case isMismatch && p.hasPopped && !w.UntilEmpty:
			p.awaitFilter(err)
		case statusOf(err) == http.StatusConflict && !isMismatch && w.Start == "":
			return fmt.Errorf("regent: a new group needs WorkOptions.Start, because it would repeat finished jobs: %w", err)
		case err != nil:
			return err
		case len(response.Messages) > 0:
			p.arrivingSince = time.Time{}
		case w.UntilEmpty && wasIdle && !p.expectsJobs(response):
			// Only the broker's word counts as empty. It gives none during pop maintenance.
			if response.Unfinished != "none" {
				return ErrJobsPending
			}
			return nil
		case w.UntilEmpty && !wasIdle:
			// A job that was unfinished when the pop began can hide the rest of its partition, or push further jobs.
			w.update((*state).startBatch)
			w.awaitFor(w.stopping, emptyPopPause, (*state).isIdle)
		case time.Since(p.sentAt) < wait/2:
			sleep(w.stopping, emptyPopPause)
		}
	}
}

// awaitFilter lets an old worker outlast a deployment that has changed the filter, so that a rollback resumes it.
func (p *poller) awaitFilter(err error) {
	if time.Since(p.mismatchLoggedAt) > mismatchErrorInterval {
		p.mismatchLoggedAt = time.Now()
		p.log.Error("regent: the worker takes no jobs while its group has another filter", "error", err)
	}
	p.mismatchDelay = min(max(2*p.mismatchDelay, minMismatchDelay), maxMismatchDelay)
	sleep(p.stopping, p.mismatchDelay)
}

// expectsJobs reports whether jobs are on their way into the queue, and are still worth waiting for.
func (p *poller) expectsJobs(response popped) bool {
	p.arrivingSince = cmp.Or(p.arrivingSince, time.Now())
	return response.Unfinished == "arriving" && time.Since(p.arrivingSince) < p.client.config.Timeout
}

// pop asks for jobs, and starts them.
func (p *poller) pop(size int, wait time.Duration) (response popped, err error) {
	ctx, cancel := context.WithCancel(p.alive)
	defer cancel()
	abortAt := time.Now().Add(popGrace)
	defer context.AfterFunc(p.stopping, func() { sleep(ctx, time.Until(abortAt)); cancel() })()
	defer p.dropLease()

	r := request{method: http.MethodGet, path: p.path, purpose: forWork, budget: math.MaxInt64, timeout: wait + 10*time.Second, onData: p.readHead}
	if p.UntilEmpty {
		r.budget = p.client.config.Timeout
	}
	p.sentAt = time.Time{}
	r.query = func() string { return p.beginAttempt(size, wait) }
	r.parse = func(body []byte) (err error) {
		if time.Since(p.sentAt) < max(wait, time.Second)/3 {
			p.popBytes = max(p.popBytes, 2*len(body))
		}
		response, err = parsePopped(body)
		return err
	}
	if err := p.client.do(ctx, r); err != nil {
		return response, err
	}
	p.hasPopped, p.mismatchDelay = true, 0
	p.check(response)
	p.accept(response, size)
	return response, nil
}

// beginAttempt returns the rest of the query.
func (p *poller) beginAttempt(size int, wait time.Duration) string {
	if p.lease != nil {
		// The response has broken off, and the link may always do so at that size.
		p.popBytes = max(min(p.popBytes, p.received/2), minPopBytes)
		p.dropLease()
	} else if !p.sentAt.IsZero() {
		p.shrinkPops()
	}
	p.sentAt, p.head, p.received = time.Now(), p.head[:0], 0
	query := fmt.Sprintf("&timeout=%d&batch=%d&partitions=%[2]d&maxBytes=%d", wait.Milliseconds(), size, p.popBytes)
	if p.Start == "" {
		query += fmt.Sprintf("&guardStart=true&workerAgeMs=%d", milliseconds(time.Since(p.began)))
	}
	return query
}

func (p *poller) shrinkPops() { p.popBytes = max(min(p.popBytes, firstPopBytes)/8, minPopBytes) }

// readHead finds the lease at the start of a response, so that it is renewed while the jobs arrive.
func (p *poller) readHead(piece []byte) {
	if p.received += len(piece); p.lease != nil || len(p.head) >= maxHeadBytes {
		return
	}
	p.head = append(p.head, piece[:min(len(piece), maxHeadBytes)]...)
	var head leaseHead
	if fields, _, found := bytes.Cut(p.head, []byte(`,"messages":[`)); found && json.Unmarshal(append(slices.Clip(fields), '}'), &head) == nil {
		p.holdLease(head)
	}
}

// holdLease dates the lease by its request, because a frozen process or a slow link can hide when the broker granted it.
func (p *poller) holdLease(head leaseHead) {
	if p.lease != nil || head.LeaseID == "" {
		return
	}
	p.lease = &lease{id: head.LeaseID, users: 1}
	p.update(func(s *state) {
		s.leaseTime = cmp.Or(time.Duration(head.LeaseSeconds)*time.Second, s.leaseTime)
		p.lease.begin(p.sentAt, s.leaseTime)
		s.leases[p.lease] = struct{}{}
	})
}

// dropLease leaves the lease to its lanes, if it has any.
func (p *poller) dropLease() {
	if p.lease != nil {
		p.update(func(s *state) { s.unuse(p.lease) })
		p.lease = nil
	}
}

// check stops the worker if the broker or the group cannot do what it asks. The response's jobs are then handed back.
func (p *poller) check(response popped) {
	switch {
	case response.Conflation:
		p.end(fmt.Errorf("regent: group %s skips all but the newest job of a partition, so use another group", p.Group))
	case len(response.Messages) == 0:
	case !response.RetryLimit.isPresent || p.Lease == 0 && response.LeaseSeconds == 0:
		p.end(errors.New("regent: the broker is too old: this client needs Regent 0.8.0 or newer to run a worker"))
	case p.hasFilter && !response.Filtered:
		p.end(errors.New("regent: the broker ignores the worker's filter: upgrade all brokers to Regent 0.9.0 or newer before you use Where"))
	case p.RetryLimit != nil && *p.RetryLimit != response.RetryLimit.value && !p.warnedOfLimit:
		p.warnedOfLimit = true
		p.log.Warn("regent: the broker is older than 0.9.0, and applies the queue's retryLimit instead of the worker's")
	}
}

func (p *poller) accept(response popped, asked int) {
	if len(response.Messages) < asked {
		p.update(func(s *state) { s.recentJobs /= 2 })
	}
	if len(response.Messages) == 0 {
		return
	}
	p.holdLease(response.leaseHead)
	if isLate := get(p.worker, func(s *state) bool { return s.accept(response, p.lease) }); isLate {
		p.shrinkPops()
		p.log.Warn("regent: a pop took longer than its lease, so its jobs are handed back")
	} else if p.BatchWait > 0 {
		time.AfterFunc(p.BatchWait, func() { p.update((*state).dispatch) })
	}
}

// accept starts the jobs of a response, or hands them back.
func (s *state) accept(response popped, leased *lease) (isLate bool) {
	s.unordered, s.truncated = !response.Ordered, response.Truncated
	leased.ordered, leased.acksMayWait, leased.receivedAt = response.Ordered, response.AcksMayWait && !s.UntilEmpty, time.Now()
	lanes := leased.split(response.Messages)
	leased.users += len(lanes)
	isLate = leased.receivedAt.After(leased.expiresAt)
	for _, l := range lanes {
		switch {
		case isLate || s.stopping.Err() != nil:
			s.handBack(l)
		case len(response.Messages) == 1 && l.jobs[0].isSuspect() && !suspects.admit(s, leased):
			s.nack(l, &failure{status: retry, delay: suspectDelay})
		default:
			s.enqueue(l)
		}
	}
	s.dispatch()
	return isLate
}

// startBatch ends the wait for further jobs.
func (s *state) startBatch() {
	s.truncated = true
	s.dispatch()
}
