package regent

import (
	"context"
	"encoding/json"
	"fmt"
)

// A PushStatus says what has become of a message.
type PushStatus string

// The statuses of a message. After an error, the status can also be empty, and the message may then have been stored.
const (
	Queued    PushStatus = "queued"    // committed in PostgreSQL
	Duplicate PushStatus = "duplicate" // already stored under this ID
	Buffered  PushStatus = "buffered"  // safe on the broker's disk until the database returns
	Failed    PushStatus = "failed"    // see PushError
)

// A PushResult is the outcome for one message.
// Once the message has been accepted for sending, its ID is also set beside an error, so that a further attempt can use it.
type PushResult struct {
	ID     string
	Status PushStatus
}

// Push stores a message, and returns when the broker has confirmed it.
// A lone push leaves immediately, and concurrent pushes to a queue share requests.
// If ctx ends first, a message that has already left may still be stored.
func (q *Queue[T]) Push(ctx context.Context, data T, options *PushOptions) (PushResult, error) {
	results, err := q.PushMany(ctx, []Message[T]{{data, orZero(options)}})
	if results == nil {
		return PushResult{}, err
	}
	return results[0], err
}

// PushMany stores messages in their order, with one request. It returns a result for each, also beside a [PushError].
func (q *Queue[T]) PushMany(ctx context.Context, messages []Message[T]) ([]PushResult, error) {
	if len(messages) == 0 {
		return nil, nil
	}
	p, err := q.start(ctx, messages, false)
	if err != nil {
		return nil, err
	}
	if !p.await(ctx) {
		q.client.withdraw(p)
		return p.unknown(), ctx.Err()
	}
	return p.results, p.err
}

// PushAsync is like [Queue.Push], but does not wait for the broker, so one goroutine can push a fast stream in order.
// It blocks only while [Config.MaxWaitingBytes] are waiting, and ctx applies only to that wait.
// The message is not safe until [Pending.Wait] has succeeded. A failure is also logged.
func (q *Queue[T]) PushAsync(ctx context.Context, data T, options *PushOptions) (*Pending, error) {
	return q.start(ctx, []Message[T]{{data, orZero(options)}}, true)
}

func (q *Queue[T]) start(ctx context.Context, messages []Message[T], async bool) (*Pending, error) {
	items, err := newItems(q.name, messages)
	if err != nil {
		return nil, err
	}
	array, err := json.Marshal(items)
	if err != nil {
		return nil, fmt.Errorf("regent: encoding the message: %w", err)
	}
	p := &Pending{async: async, done: make(chan struct{}), results: make([]PushResult, len(items)), items: array[1 : len(array)-1]}
	for i := range items {
		p.results[i].ID = items[i].ID
	}
	if err := q.client.enqueue(ctx, q.name, p); err != nil {
		return nil, err
	}
	return p, nil
}

// A Pending is a push that is on its way.
type Pending struct {
	async bool // its caller may never look at the outcome
	done  chan struct{}
	// The statuses and err belong to the sender until done is closed.
	results []PushResult
	err     error

	// These belong to the client's mutex.
	items []byte // JSON objects with commas between them, or nil if the push has been withdrawn
	line  *line  // nil once the push has left
}

// Wait returns the outcome of the push. If ctx ends first, the push goes on, and Wait can be called again.
func (p *Pending) Wait(ctx context.Context) (PushResult, error) {
	if !p.await(ctx) {
		return p.unknown()[0], ctx.Err()
	}
	return p.results[0], p.err
}

// await reports whether the push has an outcome, and prefers it to the end of ctx.
func (p *Pending) await(ctx context.Context) bool {
	select {
	case <-p.done:
		return true
	case <-ctx.Done():
	}
	select {
	case <-p.done:
		return true
	default:
		return false
	}
}

func (p *Pending) unknown() []PushResult {
	results := make([]PushResult, len(p.results))
	for i := range p.results {
		results[i].ID = p.results[i].ID
	}
	return results
}

type pushReply struct {
	Status PushStatus `json:"status"`
	Error  string     `json:"error"`
}

// record takes the push's outcome from the first replies.
func (p *Pending) record(replies []pushReply) {
	for i, reply := range replies[:len(p.results)] {
		p.results[i].Status = reply.Status
		if reply.Status != Queued && reply.Status != Duplicate && reply.Status != Buffered && p.err == nil {
			p.err = &PushError{p.results[i].ID, reply.Error}
		}
	}
}
