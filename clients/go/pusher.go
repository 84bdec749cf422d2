package regent

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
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

// A line holds the pushes to one queue, so that a full queue delays no other. It belongs to the client's mutex.
// It exists while its goroutine runs, which sends one request at a time and so keeps the order.
type line struct {
	pushes   []*Pending // those that are being sent come first
	bytes    int
	expected int           // further pushes at which the wait for company ends
	gathered chan struct{} // ends that wait
}

// enqueue adds a push to the line of its queue, and waits while that is full.
func (c *Client) enqueue(ctx context.Context, queue string, p *Pending) error {
	for ctx.Err() == nil {
		oldest, err := c.tryEnqueue(queue, p)
		if oldest == nil {
			return err
		}
		if oldest.await(ctx) && errors.Is(oldest.err, ErrUnavailable) {
			return oldest.err
		}
	}
	return ctx.Err()
}

// tryEnqueue returns the push to wait for if the line is full.
func (c *Client) tryEnqueue(queue string, p *Pending) (*Pending, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.flushing {
		return nil, ErrClosed
	}
	l := c.lines[queue]
	if l == nil {
		l = new(line)
		c.lines[queue] = l
		c.senders.Go(func() { c.sendLine(queue, l) })
	}
	if l.bytes >= c.config.MaxWaitingBytes {
		return l.pushes[0], nil
	}
	p.line, l.pushes, l.bytes = l, append(l.pushes, p), l.bytes+len(p.items)
	if l.expected--; l.expected == 0 || c.fillsRequest(l) {
		notify(l.gathered)
	}
	return nil, nil
}

func (c *Client) fillsRequest(l *line) bool {
	return l.bytes >= min(maxRequestBytes, c.config.MaxWaitingBytes)
}

// withdraw keeps a push from being sent, unless it has left.
func (c *Client) withdraw(p *Pending) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if p.line != nil {
		p.line.bytes -= len(p.items)
		p.items = nil
	}
}

// sendLine sends requests until the line is empty.
func (c *Client) sendLine(queue string, l *line) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for crowded := 0; len(l.pushes) > 0; {
		began, pushes := time.Now(), l.nextRequest()
		c.mu.Unlock()
		outage := c.send(slices.DeleteFunc(slices.Clone(pushes), func(p *Pending) bool { return p.items == nil }))
		c.mu.Lock()
		if crowded++; len(l.pushes) < crowd {
			crowded = 0
		}
		if outage != nil {
			// The later pushes fail too, because a repetition of these would otherwise be stored after them.
			fail(l.pushes[len(pushes):], outage)
			pushes = l.pushes
		}
		// Callers that push again as soon as they have their result end the wait, so only a stream of independent pushes is delayed.
		l.expected, l.gathered = len(pushes), make(chan struct{}, 1)
		unwatched := slices.ContainsFunc(pushes, func(p *Pending) bool { return p.async && p.err != nil })
		err := l.finish(len(pushes))
		if c.flushing {
			c.flushErr = cmp.Or(c.flushErr, err)
		}
		gathers := crowded >= crowdedRequests && !c.fillsRequest(l) && !c.flushing
		c.mu.Unlock()
		if unwatched {
			c.config.Logger.Error("regent: pushes failed", "queue", queue, "error", err)
		}
		if gathers {
			select {
			case <-l.gathered:
			case <-time.After(max(pushPeriod-time.Since(began), minGather)):
			}
		}
		c.mu.Lock()
	}
	delete(c.lines, queue)
}

// nextRequest returns the first pushes, and at least one. They can then no longer be withdrawn.
func (l *line) nextRequest() []*Pending {
	size := 0
	for i, p := range l.pushes {
		if size += len(p.items); i > 0 && size > maxRequestBytes {
			return l.pushes[:i]
		}
		p.line = nil
	}
	return l.pushes
}

// finish removes the first n pushes and wakes their callers. It returns the first error.
func (l *line) finish(n int) (first error) {
	for _, p := range l.pushes[:n] {
		first = cmp.Or(first, p.err)
		l.bytes -= len(p.items)
		p.items, p.line = nil, nil
		close(p.done)
	}
	l.pushes = slices.Delete(l.pushes, 0, n)
	return first
}

// send records the outcome of each push. It returns an error only in an outage.
func (c *Client) send(pushes []*Pending) error {
	if len(pushes) == 0 {
		return nil
	}
	size, count := 16, 0
	for _, p := range pushes {
		size, count = size+len(p.items)+1, count+len(p.results)
	}
	body := append(make([]byte, 0, size), `{"items":[`...)
	for _, p := range pushes {
		body = append(append(body, p.items...), ',')
	}
	body = append(body[:len(body)-1], "]}"...)
	replies := make([]pushReply, 0, count)
	parse := func(body []byte) bool { return parseList(body, &replies, count) }
	err := c.do(c.sending, request{method: http.MethodPost, path: "/api/v1/push", body: body, purpose: forPush, parse: parse})
	switch status := statusOf(err); {
	case err == nil:
		for _, p := range pushes {
			p.record(replies)
			replies = replies[len(p.results):]
		}
		return nil
	case c.sending.Err() != nil:
		err = fmt.Errorf("%w: %w before the push was confirmed", ErrUnavailable, ErrClosed)
	case len(pushes) > 1 && (status == http.StatusBadRequest || status == http.StatusRequestEntityTooLarge):
		// Nothing was stored. Halving finds the pushes that have caused the refusal, so that only those fail.
		half := len(pushes) / 2
		if outage := c.send(pushes[:half]); outage != nil {
			fail(pushes[half:], outage)
			return outage
		}
		return c.send(pushes[half:])
	}
	if fail(pushes, err); errors.Is(err, ErrUnavailable) {
		return err
	}
	return nil
}

// parseList reports whether body is an array of n results.
func parseList[T any](body []byte, results *[]T, n int) bool {
	clear((*results)[:cap(*results)]) // Unmarshal would keep the fields of an earlier attempt.
	return json.Unmarshal(body, results) == nil && len(*results) == n
}

func fail(pushes []*Pending, err error) {
	for _, p := range pushes {
		p.err = err
	}
}
