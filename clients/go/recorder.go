package regent

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"sync"
	"time"

	"regent.example/regent/internal/testhook"
)

// A recorder takes the place of the broker for the pushes of a test.
type recorder struct {
	mu    sync.Mutex
	items []item
}

func init() {
	testhook.Record = func(client any) { client.(*Client).recorder = new(recorder) }
	testhook.Pushed = func(queue any) (any, error) { return queue.(interface{ recorded() (any, error) }).recorded() }
	testhook.Attach = func(job any, run *testhook.Run) { job.(interface{ attach(*testhook.Run) }).attach(run) }
	testhook.Classify = func(err error) (string, time.Duration) {
		f := orZero(newFailure(err))
		return f.status.String(), f.delay
	}
}

func (r *recorder) add(items []item) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.items = append(r.items, items...)
}

func (r *recorder) confirm(p *Pending, items []item) {
	r.add(items)
	for i := range p.results {
		p.results[i].Status = Queued
	}
	close(p.done)
}

// recorded decodes the queue's messages as a worker would.
func (q *Queue[T]) recorded() (any, error) {
	r := q.client.recorder
	if r == nil {
		return nil, errors.New("the queue's client is not from regenttest.NewClient")
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	var messages []Message[T]
	for _, it := range r.items {
		if it.Queue != q.name {
			continue
		}
		options := PushOptions{Partition: it.Partition, ID: it.ID, Headers: maps.Clone(it.Headers), Delay: time.Duration(it.DelayMs) * time.Millisecond}
		data, err := q.decodePayload(it.payload, options.Headers)
		if err != nil {
			return nil, fmt.Errorf("decoding message %s: %w", it.ID, err)
		}
		messages = append(messages, Message[T]{data, options})
	}
	return messages, nil
}

func (j *Job[T]) attach(run *testhook.Run) {
	j.test, j.call, j.delivery = run, nil, nil
	j.ID, j.Queue, j.Partition = cmp.Or(j.ID, newID()), cmp.Or(j.Queue, "test"), cmp.Or(j.Partition, "Default")
	j.Attempt, j.CreatedAt = cmp.Or(j.Attempt, j.Failures+1), cmp.Or(j.CreatedAt, time.Now())
}
