package regent

import "context"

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
	p, err := q.start(ctx, data, options, false)
	if err != nil {
		return PushResult{}, err
	}
	results, err := q.client.pusher.await(ctx, p)
	return results[0], err
}

// PushMany stores messages in their order, with one request. It returns a result for each, also beside a [PushError].
func (q *Queue[T]) PushMany(ctx context.Context, messages []Message[T]) ([]PushResult, error) {
	items, err := newItems(messages)
	if err != nil || len(items) == 0 {
		return nil, err
	}
	p := &Pending{items: items, results: make([]PushResult, len(items))}
	if err := q.client.pusher.add(ctx, q.name, p); err != nil {
		return nil, err
	}
	return q.client.pusher.await(ctx, p)
}

// PushAsync is like [Queue.Push], but does not wait for the broker, so one goroutine can push a fast stream in order.
// It blocks only while [Config.MaxWaitingBytes] are waiting, and ctx applies only to that wait.
// The message is not safe until [Pending.Wait] has succeeded. A failure is also logged.
func (q *Queue[T]) PushAsync(ctx context.Context, data T, options *PushOptions) (*Pending, error) {
	return q.start(ctx, data, options, true)
}

func (q *Queue[T]) start(ctx context.Context, data T, options *PushOptions, async bool) (*Pending, error) {
	// With a pointer, encoding/json also finds a MarshalJSON that has a pointer receiver.
	it, err := newItem(&data, orZero(options))
	if err != nil {
		return nil, err
	}
	p := &Pending{async: async}
	p.items, p.results = append(p.oneItem[:0], it), p.oneResult[:]
	if err := q.client.pusher.add(ctx, q.name, p); err != nil {
		return nil, err
	}
	return p, nil
}

// A Pending is a push that is on its way.
type Pending struct {
	async bool
	done  chan struct{}
	// The statuses and err belong to the sender until done is closed.
	results []PushResult
	err     error

	// These belong to the pusher's mutex until the push is taken.
	items []item
	size  int
	line  *line // nil once the push has been taken or withdrawn

	// A single message needs no further allocation.
	oneItem   [1]item
	oneResult [1]PushResult
}

// Wait returns the outcome of the push. If ctx ends first, the push goes on, and Wait can be called again.
func (p *Pending) Wait(ctx context.Context) (PushResult, error) {
	if !p.isDone(ctx) {
		return p.unknown()[0], ctx.Err()
	}
	return p.results[0], p.err
}

// isDone waits for the outcome, and prefers it to the end of ctx.
func (p *Pending) isDone(ctx context.Context) bool {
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
