package regent

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"time"
)

const (
	// After this many requests in a row, each with at least crowd pushes in it or behind it, a request waits for company.
	crowdedRequests = 3
	crowd           = 4
	// That wait ends pushPeriod after the start of the previous request, but lasts at least minGather.
	pushPeriod = 6 * time.Millisecond
	minGather  = time.Millisecond
)

// A pusher lets concurrent pushes share requests.
type pusher struct {
	transport *transport
	maxBytes  int
	ctx       context.Context
	abort     context.CancelFunc
	senders   sync.WaitGroup

	mu       sync.Mutex
	lines    map[string]*line
	closed   bool
	closeErr error // the first failure since Close began
}

// A line holds the pushes to one queue, so that a full queue delays no other.
// It exists while its goroutine runs, which sends one request at a time and so keeps the order.
type line struct {
	queue    string
	waiting  []*Pending
	bytes    int           // of the pushes that wait or are being sent
	expected int           // further pushes at which the wait for company ends
	gathered chan struct{} // ends that wait
	room     *room         // set while callers wait for bytes to fall
	scratch  scratch       // belongs to the line's goroutine
}

type room struct {
	done chan struct{}
	err  error
}

func newPusher(t *transport, maxBytes int) *pusher {
	p := &pusher{transport: t, maxBytes: maxBytes, lines: map[string]*line{}}
	p.ctx, p.abort = context.WithCancel(context.Background())
	return p
}

func (p *pusher) add(ctx context.Context, queue string, push *Pending) error {
	push.done = make(chan struct{})
	for i, it := range push.items {
		push.results[i].ID = it.id
		push.size += it.size() + len(queue)
	}
	for ctx.Err() == nil {
		full, err := p.tryAdd(queue, push)
		if full == nil {
			return err
		}
		select {
		case <-ctx.Done():
		case <-full.done:
			if full.err != nil {
				return full.err
			}
		}
	}
	return ctx.Err()
}

// tryAdd returns what to wait for if the line is full.
func (p *pusher) tryAdd(queue string, push *Pending) (*room, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		return nil, ErrClosed
	}
	l := p.lines[queue]
	if l == nil {
		l = &line{queue: queue, gathered: make(chan struct{}, 1)}
		p.lines[queue] = l
		p.senders.Go(func() { p.drain(l) })
	}
	if l.bytes >= p.maxBytes {
		if l.room == nil {
			l.room = &room{done: make(chan struct{})}
		}
		return l.room, nil
	}
	push.line, l.waiting, l.bytes = l, append(l.waiting, push), l.bytes+push.size
	if l.expected--; l.expected == 0 || l.bytes >= min(maxRequestBytes, p.maxBytes) {
		notify(l.gathered)
	}
	return nil, nil
}

// await returns the outcome of a push. If ctx ends first, it withdraws the push, unless that has left.
func (p *pusher) await(ctx context.Context, push *Pending) ([]PushResult, error) {
	if push.isDone(ctx) {
		return push.results, push.err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if push.line != nil {
		push.line.bytes -= push.size
		push.line = nil
		clear(push.items)
	}
	return push.unknown(), ctx.Err()
}

func (p *pusher) drain(l *line) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for crowded := 0; len(l.waiting) > 0; {
		pushes, size := l.take(maxRequestBytes)
		began := time.Now()
		p.mu.Unlock()
		var outage error
		if len(pushes) > 0 {
			outage = p.send(l, pushes, size)
		}
		p.mu.Lock()
		l.bytes -= size
		if outage != nil {
			// The later pushes fail too, because a repetition of these would otherwise be stored after them.
			later, _ := l.take(l.bytes)
			pushes, l.bytes = append(pushes, fail(later, outage)...), 0
		}
		if l.room != nil {
			l.room.err = outage
			close(l.room.done)
			l.room = nil
		}
		if crowded++; len(pushes)+len(l.waiting) < crowd {
			crowded = 0
		}
		// Callers that push again as soon as they have their result end the wait, so only a stream of independent pushes is delayed.
		l.expected, l.gathered = len(pushes), make(chan struct{}, 1)
		gathers, closing := crowded >= crowdedRequests && l.bytes < min(maxRequestBytes, p.maxBytes), p.closed
		p.mu.Unlock()
		err := p.finish(l.queue, pushes)
		if gathers && !closing {
			select {
			case <-l.gathered:
			case <-time.After(max(pushPeriod-time.Since(began), minGather)):
			}
		}
		p.mu.Lock()
		if closing && p.closeErr == nil {
			p.closeErr = err
		}
	}
	delete(p.lines, l.queue)
}

// take removes the first pushes, and at least one unless all have been withdrawn.
func (l *line) take(maxBytes int) (pushes []*Pending, size int) {
	pushes = make([]*Pending, 0, min(len(l.waiting), 1024))
	for ; len(l.waiting) > 0; l.waiting[0], l.waiting = nil, l.waiting[1:] {
		if next := l.waiting[0]; next.line != nil {
			if size > 0 && size+next.size > maxBytes {
				break
			}
			next.line, pushes, size = nil, append(pushes, next), size+next.size
		}
	}
	return pushes, size
}

// send records the outcome of each push. It returns an error only in an outage.
func (p *pusher) send(l *line, pushes []*Pending, size int) error {
	body := append(l.scratch.body(size+16), `{"items":[`...)
	for _, push := range pushes {
		for _, it := range push.items {
			body = append(it.appendTo(body, l.queue), ',')
		}
	}
	body = append(body[:len(body)-1], "]}"...)
	parse := func(data []byte) bool { return parsePushed(data, pushes) }
	err := p.transport.do(p.ctx, request{
		method: http.MethodPost, path: "/api/v1/push", body: body, purpose: forPush, scratch: &l.scratch, parse: parse,
	})
	if err == nil {
		return nil
	}
	if p.ctx.Err() != nil {
		err = fmt.Errorf("%w: %w before the push was confirmed", ErrUnavailable, ErrClosed)
	}
	fail(pushes, err)
	if errors.Is(err, ErrUnavailable) {
		return err
	}
	refused, ok := errors.AsType[*StatusError](err)
	if !ok || len(pushes) == 1 || refused.Status != http.StatusBadRequest && refused.Status != http.StatusRequestEntityTooLarge {
		return nil
	}
	// Nothing was stored. Halving finds the pushes that have caused the refusal, so that only those fail.
	half := len(pushes) / 2
	if err := p.send(l, pushes[:half], size/2); err != nil {
		fail(pushes[half:], err)
		return err
	}
	return p.send(l, pushes[half:], size/2)
}

func fail(pushes []*Pending, err error) []*Pending {
	for _, push := range pushes {
		push.err = err
		for i := range push.results {
			push.results[i].Status = ""
		}
	}
	return pushes
}

func parsePushed(data []byte, pushes []*Pending) bool {
	s, next := scanner{data: data}, 0
	for range s.elements() {
		if len(pushes) == 0 {
			return false
		}
		push, status, reason := pushes[0], Failed, ""
		for key := range s.members() {
			switch string(key) {
			case "status":
				if text := s.value(); string(text) == `"queued"` {
					status = Queued
				} else {
					status = PushStatus(unquote(text))
				}
			case "error":
				reason = s.text()
			}
		}
		if next == 0 {
			push.err = nil
		}
		push.results[next].Status = status
		if status != Queued && status != Duplicate && status != Buffered && push.err == nil {
			push.err = &PushError{push.results[next].ID, reason}
		}
		if next++; next == len(push.results) {
			pushes, next = pushes[1:], 0
		}
	}
	return s.ok() && len(pushes) == 0
}

// finish wakes the callers, and returns the first error.
func (p *pusher) finish(queue string, pushes []*Pending) (first error) {
	unwatched := 0
	for _, push := range pushes {
		if push.err != nil && first == nil {
			first = push.err
		}
		if push.err != nil && push.async {
			unwatched++
		}
		clear(push.items)
		close(push.done)
	}
	if unwatched > 0 {
		p.transport.Logger.Error("regent: pushes failed", "queue", queue, "count", unwatched, "error", first)
	}
	return first
}

func (p *pusher) close() error {
	p.mu.Lock()
	p.closed = true
	p.mu.Unlock()
	defer p.abort()
	defer time.AfterFunc(p.transport.Timeout, p.abort).Stop()
	p.senders.Wait()
	return p.closeErr
}
