package regent

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/http"
	"net/url"
	"time"
)

const (
	defaultLease = 30 * time.Second
	maxPollTime  = 20 * time.Second
	// The pause after an empty pop that did not wait, as during pop maintenance.
	emptyPopPause = 500 * time.Millisecond
	// A pop this young may be about to return jobs, which would stay leased if a shutdown aborted it.
	popGrace = time.Second
	// A job whose lease has expired this often becomes a dead letter, unless its queue has another limit.
	maxDeliveries = 5
	// The limit of a response's size shrinks after a failed pop, and grows after a quick one, so that it suits a slow link.
	firstPopBytes = 2 << 20
	minPopBytes   = 16 << 10
)

// popped is the response to a pop. The tags spare encoding/json a search that ignores case.
type popped struct {
	LeaseID      string `json:"leaseId"`
	LeaseSeconds int    `json:"leaseSeconds"`
	RetryLimit   *int   `json:"retryLimit"` // nil from a broker that is too old
	Ordered      bool   `json:"ordered"`
	AcksMayWait  bool   `json:"acksMayWait"`
	Truncated    bool   `json:"truncated"`
	Conflation   bool   `json:"conflation"`
	messages     []*delivery
}

// A delivery is a message as a pop returns it. Its unexported fields belong to the worker's mutex.
type delivery struct {
	ID                string            `json:"transactionId"`
	Partition         string            `json:"partition"`
	PartitionID       string            `json:"partitionId"`
	Offset            int64             `json:"offset"`
	Headers           map[string]string `json:"headers"`
	CreatedAt         time.Time         `json:"createdAt"`
	Attempt           int               `json:"attempt"`
	Failures          int               `json:"failures"`
	DeadLettersBefore *int              `json:"deadLettersBefore"` // only for a job that waits for earlier ones
	Suspect           bool              `json:"suspect"`

	payload any // a pointer to the queue's type, or a *rawPayload
	lane    *lane
	index   int // in lane.jobs

	own    ownAck
	ackErr *failure // of the handler's latest ack
}

// A rawPayload has yet to be decoded. It is a type of its own, because a queue's type can be json.RawMessage.
type rawPayload struct{ json.RawMessage }

// parsePopped decodes a response together with its payloads, which is much cheaper than decoding each of them afterwards.
func parsePopped[T any](body []byte) (response popped, ok bool) {
	defer func() { _ = recover() }() // A type's own UnmarshalJSON may panic, and a message may be null.
	type message struct {
		delivery
		Data T `json:"data"`
	}
	var all struct {
		popped
		Messages []*message `json:"messages"`
	}
	if json.Unmarshal(body, &all) != nil || all.Messages == nil {
		return popped{}, false
	}
	all.messages = make([]*delivery, len(all.Messages))
	for i, m := range all.Messages {
		m.payload, all.messages[i] = &m.Data, &m.delivery
	}
	return all.popped, true
}

func (d *delivery) isLastAttempt() bool { return d.Failures >= d.lane.lease.retryLimit }

func (d *delivery) isSuspect() bool { return d.Suspect && d.Attempt > d.Failures+1 }

// poll pops until the worker stops.
func (w *worker) poll(queue string) error {
	defer w.stop()
	query := url.Values{
		"consumerGroup": {w.Group}, "subscriptionMode": {string(cmp.Or(w.Start, StartAll))}, "guardStart": {fmt.Sprint(w.Start == "")},
		"leaseSeconds": {fmt.Sprint(int(cmp.Or(w.Lease, defaultLease).Seconds()))}, "preferLeaseTime": {fmt.Sprint(w.Lease == 0)},
		"conflation": {"false"}, "strictConflation": {"true"}, "fallbackMaxDeliveries": {fmt.Sprint(maxDeliveries)},
		"details": {"true"}, "wait": {"true"},
	}
	path := "/api/v1/pop/queue/" + url.PathEscape(queue) + "?" + query.Encode()
	for {
		var size int
		w.await(w.stopping, func(s *state) bool { size = s.demand(); return size > 0 })
		if w.stopping.Err() != nil {
			return nil
		}
		if err := w.pop(path, size); err != nil {
			return err
		}
	}
}

func (w *worker) pop(path string, size int) error {
	ctx, cancel := context.WithCancel(w.alive)
	defer cancel()
	abortAt := time.Now().Add(popGrace)
	defer context.AfterFunc(w.stopping, func() { sleep(ctx, time.Until(abortAt)); cancel() })()

	// A lease counts from the start of its pop, because a frozen process or a slow link can hide when the broker granted it.
	// A poll must therefore leave most of the lease.
	wait := min(get(w, func(s *state) time.Duration { return s.leaseTime })/3, maxPollTime)
	var sentAt time.Time
	var response popped
	err := w.client.do(ctx, request{
		method: http.MethodGet, path: path, purpose: forWork, budget: math.MaxInt64, timeout: wait + 10*time.Second,
		query: func() string {
			if !sentAt.IsZero() {
				w.shrinkPops()
			}
			sentAt = time.Now()
			return fmt.Sprintf("&timeout=%d&batch=%d&partitions=%[2]d&maxBytes=%d", wait.Milliseconds(), size, w.popBytes)
		},
		parse: func(body []byte) (ok bool) {
			if time.Since(sentAt) < wait/3 {
				w.popBytes = max(w.popBytes, 2*len(body))
			}
			if response, ok = w.parse(body); !ok {
				// A payload that does not fit its type must fail only its own job.
				response, ok = parsePopped[rawPayload](body)
			}
			return ok || len(body) == 0
		},
	})
	switch {
	case err != nil:
		return err
	case response.Conflation:
		w.report(fmt.Errorf("regent: group %s skips all but the newest job of a partition, so use another group", w.Group))
	case len(response.messages) > 0 && response.RetryLimit == nil:
		w.report(errors.New("regent: the broker is too old: this client needs Regent 0.8.0 or newer to run a worker"))
	case len(response.messages) == 0 && time.Since(sentAt) < wait/2:
		sleep(w.stopping, emptyPopPause)
	}
	if isLate := get(w, func(s *state) bool { return s.accept(response, size, sentAt) }); isLate {
		w.shrinkPops()
		w.log.Warn("regent: a pop took longer than its lease, so its jobs are handed back")
	} else if w.BatchWait > 0 && len(response.messages) > 0 {
		time.AfterFunc(w.BatchWait, func() { w.update((*state).dispatch) })
	}
	return nil
}

func (w *worker) shrinkPops() { w.popBytes = max(min(w.popBytes, firstPopBytes)/8, minPopBytes) }

// accept starts the jobs of a response, or hands them back.
func (s *state) accept(response popped, asked int, sentAt time.Time) (isLate bool) {
	if len(response.messages) < asked {
		s.recentJobs /= 2
	}
	if len(response.messages) == 0 {
		return false
	}
	s.leaseTime = cmp.Or(time.Duration(response.LeaseSeconds)*time.Second, s.leaseTime)
	s.unordered, s.truncated = !response.Ordered, response.Truncated
	leased := &lease{
		id: response.LeaseID, ordered: response.Ordered, retryLimit: orZero(response.RetryLimit), acksMayWait: response.AcksMayWait,
		receivedAt: time.Now(),
	}
	leased.extend(sentAt, s.leaseTime)
	lanes := leased.split(response.messages)
	leased.users, s.leases[leased] = len(lanes), struct{}{}
	isLate = leased.receivedAt.After(leased.expiresAt)
	for _, l := range lanes {
		switch {
		case isLate || s.stopping.Err() != nil:
			s.handBack(l)
		case len(response.messages) == 1 && l.jobs[0].isSuspect() && !suspects.admit(s, leased):
			s.nack(l, &failure{status: retry, delay: suspectDelay})
		default:
			s.enqueue(l)
		}
	}
	s.dispatch()
	return isLate
}

func (leased *lease) split(messages []*delivery) []*lane {
	lanes := make([]*lane, 0, len(messages))
	byKey := make(map[laneKey]*lane, len(messages))
	for _, d := range messages {
		key := laneKey{partition: d.Partition}
		if !leased.ordered {
			key.offset = d.Offset
		}
		l := byKey[key]
		if l == nil || !leased.ordered {
			l = &lane{key: key, lease: leased, readyAt: leased.receivedAt}
			byKey[key], lanes = l, append(lanes, l)
		}
		d.lane, d.index = l, len(l.jobs)
		l.jobs, l.end = append(l.jobs, d), l.end+1
	}
	return lanes
}
