package regent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"net/http"
	"net/url"
	"time"
)

const (
	pollTime = 20 * time.Second
	// The pause after an empty pop that did not wait, as during pop maintenance.
	emptyPopPause = 500 * time.Millisecond
	// A pop this young may be about to return jobs, which would stay leased if a shutdown aborted it.
	popGrace = time.Second

	// A response should take about this long to arrive.
	downloadTime  = 5 * time.Second
	firstPopBytes = 2 << 20
	minPopBytes   = 16 << 10
	// Buffers make a short download look faster than the link is.
	maxPopGrowth = 8
)

// A delivery is a message as a pop returns it. Its byte slices are JSON, and share the response's memory.
type delivery struct {
	id, partitionID, data, headers, createdAt []byte
	partition                                 string
	offset                                    int64
	attempt, failures, deadLettersBefore      int
	isFollowUp, isSuspect                     bool

	lane  *lane
	index int // in lane.jobs

	// These record the acks in the handler's own transaction, and belong to the worker's mutex.
	acking int      // how many are under way
	staged bool     // one has succeeded, but its transaction may have rolled back
	ackErr *failure // of the latest one
}

func (d *delivery) isLastAttempt() bool { return d.failures >= d.lane.lease.retryLimit }

// popped is the response to a pop.
type popped struct {
	leaseID                                     string
	leaseSeconds                                int64
	retryLimit                                  int // -1 from a broker that is too old
	ordered, acksMayWait, truncated, conflation bool
	hasMessages                                 bool // the field, even if it is empty
	messages                                    []*delivery
}

// parsePopped reports whether data is a complete response. With onlyHead, it stops at the messages.
func parsePopped(data []byte, onlyHead bool) (p popped, ok bool) {
	p.retryLimit = -1
	s := scanner{data: data}
	for key := range s.members() {
		switch string(key) {
		case "leaseId":
			p.leaseID = s.text()
		case "leaseSeconds":
			p.leaseSeconds = s.integer()
		case "retryLimit":
			p.retryLimit = int(s.integer())
		case "ordered":
			p.ordered = s.isTrue()
		case "acksMayWait":
			p.acksMayWait = s.isTrue()
		case "truncated":
			p.truncated = s.isTrue()
		case "conflation":
			p.conflation = s.isTrue()
		case "messages":
			if p.hasMessages = true; onlyHead {
				return p, true
			}
			for i := range s.elements() {
				p.messages = append(p.messages, new(delivery))
				p.messages[i].parse(&s)
			}
		}
	}
	return p, len(data) == 0 || s.ok() && p.hasMessages
}

func (d *delivery) parse(s *scanner) {
	var suspect []byte
	for key := range s.members() {
		switch string(key) {
		case "transactionId":
			d.id = s.value()
		case "partitionId":
			d.partitionID = s.value()
		case "partition":
			d.partition = s.text()
		case "data":
			d.data = s.value()
		case "headers":
			d.headers = s.value()
		case "createdAt":
			d.createdAt = s.value()
		case "offset":
			d.offset = s.integer()
		case "attempt":
			d.attempt = int(s.integer())
		case "failures":
			d.failures = int(s.integer())
		case "deadLettersBefore":
			d.deadLettersBefore, d.isFollowUp = int(s.integer()), true
		case "suspect":
			suspect = s.value()
		}
	}
	s.bad = s.bad || d.id == nil || d.partitionID == nil
	// A broker of 0.7.0 does not name its suspects, so earlier runs that were postponed look like crashes.
	unexplained := d.attempt - 1 - d.failures
	d.isSuspect = unexplained > 0 && string(suspect) == "true" || unexplained > 1 && suspect == nil
}

// A poller pops for a worker, and fits the size of the responses to the link. Its methods take the worker's mutex.
type poller struct {
	*worker
	path                  string
	maxBytes, maxMessages int

	// The response that is arriving. Its lease is renewed meanwhile.
	firstByteAt time.Time
	received    int
	lease       *lease
}

// poll pops until the worker stops. It takes mu.
func (w *worker) poll() error {
	defer w.stop()
	query := url.Values{
		"consumerGroup": {w.Group}, "subscriptionMode": {string(cmp.Or(w.Start, StartAll))}, "guardStart": {fmt.Sprint(w.Start == "")},
		"leaseSeconds": {fmt.Sprint(int(w.leaseTime(0).Seconds()))}, "preferLeaseTime": {fmt.Sprint(w.Lease == 0)},
		"conflation": {"false"}, "strictConflation": {"true"}, "fallbackMaxDeliveries": {fmt.Sprint(w.MaxDeliveries)},
		"details": {"true"}, "wait": {"true"}, "timeout": {fmt.Sprint(pollTime.Milliseconds())},
	}
	path := "/api/v1/pop/queue/" + url.PathEscape(w.queue) + "?" + query.Encode()
	p := poller{worker: w, path: path, maxBytes: firstPopBytes, maxMessages: math.MaxInt}
	for {
		var size int
		w.mu.Lock()
		w.await(w.stopping, func() bool { size = w.demand(); return size > 0 })
		w.frozen = 0
		w.mu.Unlock()
		if w.stopping.Err() != nil {
			return nil
		}
		began := time.Now()
		if n, err := p.pop(size); err != nil {
			return err
		} else if n == 0 && time.Since(began) < pollTime/2 {
			sleep(w.stopping, emptyPopPause)
		}
	}
}

func (w *worker) leaseTime(granted int64) time.Duration {
	return cmp.Or(time.Duration(granted)*time.Second, w.Lease, 30*time.Second)
}

func (p *poller) pop(size int) (int, error) {
	ctx, cancel := context.WithCancel(p.alive)
	defer cancel()
	abortAt := time.Now().Add(popGrace)
	defer context.AfterFunc(p.stopping, func() { sleep(ctx, time.Until(abortAt)); cancel() })()
	defer p.endDownload()

	var response popped
	err := p.transport.do(ctx, request{
		method: http.MethodGet, path: p.path, purpose: forWork, budget: math.MaxInt64, silence: pollTime + 10*time.Second, progress: p.progress,
		parse: func(data []byte) (ok bool) { response, ok = parsePopped(data, false); return ok },
		query: func() string {
			if p.lease != nil { // The previous response broke off.
				p.maxBytes = max(min(p.maxBytes, p.received/2), minPopBytes)
			}
			p.endDownload()
			n := min(size, p.maxMessages)
			return fmt.Sprintf("&batch=%d&partitions=%d&maxBytes=%d", n, n, p.maxBytes)
		},
	})
	n := len(response.messages)
	switch {
	case err != nil:
		return 0, err
	case response.conflation:
		err = fmt.Errorf("regent: group %s skips all but the newest job of a partition, so use another group", p.Group)
	case n > 0 && response.retryLimit < 0:
		err = errors.New("regent: the broker is too old: this client needs Regent 0.7.0 or newer to run a worker")
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if n < size {
		p.recentJobs /= 2
	}
	if n > 0 {
		if p.lease == nil {
			p.lease = p.newLease(response.leaseID, p.leaseTime(response.leaseSeconds), p.firstByteAt)
		}
		p.fitToLink(n)
		p.accept(p.lease, response, err == nil)
	}
	return n, err
}

func (p *poller) progress(body []byte) {
	if p.received == 0 {
		p.firstByteAt = time.Now()
	}
	if p.received = len(body); p.lease != nil {
		return
	}
	if head, ok := parsePopped(body[:min(len(body), 64<<10)], true); ok && head.leaseID != "" {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.lease = p.newLease(head.leaseID, p.leaseTime(head.leaseSeconds), p.firstByteAt)
	}
}

func (p *poller) endDownload() {
	if p.lease != nil {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.unuse(p.lease)
	}
	p.lease, p.received = nil, 0
}

func (p *poller) fitToLink(messages int) {
	growth := min(float64(downloadTime)/float64(max(time.Since(p.firstByteAt), 1)), maxPopGrowth)
	carried := int(min(float64(p.received)*growth, 1<<30))
	if growth < 1 {
		p.maxBytes = minPopBytes
	}
	p.maxBytes, p.maxMessages = max(p.maxBytes, carried), math.MaxInt
	// The broker would otherwise lease and read many messages for which the response has no room.
	if growth < maxPopGrowth && 2*p.received > p.maxBytes {
		p.maxMessages = int(2*int64(messages)*int64(p.maxBytes)/int64(p.received)) + 1
	}
}

// accept splits a response into lanes, and starts them or hands them back.
func (w *worker) accept(leased *lease, response popped, usable bool) {
	now := time.Now()
	leased.receivedAt, leased.retryLimit, leased.acksMayWait = now, response.retryLimit, response.acksMayWait
	leased.ordered, w.unordered, w.truncated = response.ordered, !response.ordered, response.truncated
	lanes := make([]*lane, 0, len(response.messages))
	byKey := make(map[laneKey]*lane, len(response.messages))
	for i, d := range response.messages {
		key := laneKey{partition: d.partition}
		if !response.ordered {
			key.offset = d.offset
		}
		if d.lane = byKey[key]; d.lane == nil || !response.ordered {
			// The capacity of one makes append copy, so that only a lane with several jobs needs memory for them.
			d.lane = &lane{key: key, lease: leased, readyAt: now, jobs: response.messages[i : i+1 : i+1]}
			byKey[key], lanes = d.lane, append(lanes, d.lane)
		} else {
			d.index, d.lane.jobs = len(d.lane.jobs), append(d.lane.jobs, d)
		}
		d.lane.end++
	}
	leased.users += len(lanes)
	// While the process was frozen, the response may have lain unread until its lease expired.
	isStale := max(w.frozen, now.Sub(w.tickedAt)-tick) > leased.duration/2
	for _, l := range lanes {
		switch {
		case !usable || isStale || w.stopping.Err() != nil:
			w.handBack(l)
		case len(response.messages) == 1 && l.jobs[0].isSuspect && !suspects.admit(w, leased):
			w.nack(l, &failure{status: retry, delay: suspectDelay})
		default:
			w.enqueue(l)
		}
	}
	w.dispatch()
}
