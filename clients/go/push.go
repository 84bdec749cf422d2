package regent

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
)

// A PushStatus says what has become of a message.
type PushStatus string

// The statuses of a message. After an error, the status can also be empty, and the message may then have been stored.
const (
	Queued    PushStatus = "queued"    // committed in PostgreSQL
	Duplicate PushStatus = "duplicate" // already stored under this ID
	Buffered  PushStatus = "buffered"  // safe on the broker's disk until the database returns; see Config.SpoolOrdered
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
// If ctx ends first, the message is not sent again, but a request that has already left may still store it.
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
// The message is not safe until [Pending.Wait], [Client.Flush] or [Client.Close] has succeeded. A failure is also logged.
func (q *Queue[T]) PushAsync(ctx context.Context, data T, options *PushOptions) (*Pending, error) {
	return q.start(ctx, []Message[T]{{data, orZero(options)}}, true)
}

func (q *Queue[T]) start(ctx context.Context, messages []Message[T], async bool) (*Pending, error) {
	items, err := q.encode(ctx, messages)
	if err != nil {
		return nil, err
	}
	p := &Pending{async: async, done: make(chan struct{}), results: make([]PushResult, len(items)), items: make([][]byte, len(items))}
	for i := range items {
		p.results[i].ID, p.items[i] = items[i].ID, items[i].object("")
		p.bytes += len(p.items[i])
	}
	if q.client.recorder != nil {
		q.client.recorder.confirm(p, items)
		return p, nil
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

	unseenIn atomic.Pointer[losses] // counts the push's failure until Wait has returned it

	// These belong to the client's mutex.
	items [][]byte // JSON objects; one that has its outcome is nil, and so is the whole list after a withdrawal
	bytes int
	line  *line // nil once the push is done
}

// Wait returns the outcome of the push. If ctx ends first, the push goes on, and Wait can be called again.
func (p *Pending) Wait(ctx context.Context) (PushResult, error) {
	if !p.await(ctx) {
		return p.unknown()[0], ctx.Err()
	}
	if counted := p.unseenIn.Swap(nil); counted != nil {
		counted.count.Add(-1)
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

// isOpen reports whether the push has a message to send.
func (p *Pending) isOpen() bool {
	return slices.ContainsFunc(p.items, func(object []byte) bool { return object != nil })
}

// losses counts the failed pushes whose callers have not learnt of their failure.
type losses struct {
	count  atomic.Int64
	latest error // belongs to the client's mutex
}

// Flush waits for the pushes that began before it. It returns an error if a [Queue.PushAsync] has failed, unless [Pending.Wait] or an
// earlier Flush has returned that failure. Goroutines that share a client should therefore call Wait for their own pushes.
func (c *Client) Flush(ctx context.Context) (err error) {
	var pushes []*Pending
	c.locked(func() {
		for _, l := range c.lines {
			pushes = append(pushes, l.pushes...)
		}
	})
	for _, p := range pushes {
		if !p.await(ctx) {
			return ctx.Err()
		}
		// A concurrent Flush may take the count first.
		if p.unseenIn.Load() != nil {
			err = p.err
		}
	}
	c.locked(func() {
		if n := c.losses.count.Load(); n > 0 {
			err = fmt.Errorf("regent: unconfirmed pushes: %d: %w", n, c.losses.latest)
			c.losses = new(losses)
		}
	})
	return err
}
