package regent

import (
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
	crowded  int           // requests in a row
	expected int           // further pushes at which the wait for company ends
	gathered chan struct{} // ends that wait
	flight   *flight       // the request that is under way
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
	p.line, l.pushes, l.bytes = l, append(l.pushes, p), l.bytes+p.bytes
	if l.expected--; l.expected == 0 || c.fillsRequest(l) {
		notify(l.gathered)
	}
	return nil, nil
}

func (c *Client) fillsRequest(l *line) bool {
	return l.bytes >= min(maxRequestBytes, c.config.MaxWaitingBytes)
}

// withdraw keeps a push out of all further attempts.
func (c *Client) withdraw(p *Pending) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if l := p.line; l != nil {
		l.bytes -= p.bytes
		p.items, p.bytes = nil, 0
		if l.flight != nil && len(c.config.URLs) > 1 {
			l.flight.leaveIfAbandoned()
		}
	}
}

// sendLine sends requests until the line is empty.
func (c *Client) sendLine(queue string, l *line) {
	for pushes := c.nextRequest(queue, l); pushes != nil; pushes = c.nextRequest(queue, l) {
		began := time.Now()
		outage := c.send(l, pushes)
		var gathered <-chan struct{}
		var unwatched error
		c.locked(func() { gathered, unwatched = c.endRequest(l, len(pushes), outage) })
		if unwatched != nil {
			c.config.Logger.Error("regent: pushes failed", "queue", queue, "error", unwatched)
		}
		if gathered != nil {
			select {
			case <-gathered:
			case <-time.After(max(pushPeriod-time.Since(began), minGather)):
			}
		}
	}
}

// nextRequest returns the first pushes, and at least one. It removes an empty line instead.
func (c *Client) nextRequest(queue string, l *line) []*Pending {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(l.pushes) == 0 {
		delete(c.lines, queue)
		return nil
	}
	n, size := 1, l.pushes[0].bytes
	for ; n < len(l.pushes) && size+l.pushes[n].bytes <= maxRequestBytes; n++ {
		size += l.pushes[n].bytes
	}
	return slices.Clone(l.pushes[:n])
}

// endRequest removes the first n pushes and wakes their callers. It returns a channel if the next request should wait for company,
// and the error of an asynchronous push.
func (c *Client) endRequest(l *line, n int, outage error) (gathered <-chan struct{}, unwatched error) {
	if l.crowded++; len(l.pushes) < crowd {
		l.crowded = 0
	}
	if outage != nil {
		// The later pushes fail too, because a repetition of these would otherwise be stored after them.
		fail(l.pushes[n:], outage)
		n = len(l.pushes)
	}
	for _, p := range l.pushes[:n] {
		if p.err != nil && (p.async || c.flushing) {
			c.losses.count.Add(1)
			c.losses.latest, unwatched = p.err, p.err
			p.unseenIn.Store(c.losses)
		}
		l.bytes -= p.bytes
		p.items, p.line = nil, nil
		close(p.done)
	}
	l.pushes, l.flight = slices.Delete(l.pushes, 0, n), nil
	// Callers that push again as soon as they have their result end the wait, so only a stream of independent pushes is delayed.
	l.expected, l.gathered = n, make(chan struct{}, 1)
	if l.crowded >= crowdedRequests && !c.fillsRequest(l) && !c.flushing {
		gathered = l.gathered
	}
	return gathered, unwatched
}

// send records the outcome of each push. It returns an error only in an outage.
func (c *Client) send(l *line, pushes []*Pending) error {
	err := c.fly(l, pushes)
	switch status := statusOf(err); {
	case err == nil:
		return nil
	case c.sending.Err() != nil:
		err = fmt.Errorf("%w: %w before the push was confirmed", ErrUnavailable, ErrClosed)
	case len(pushes) > 1 && (status == http.StatusBadRequest || status == http.StatusRequestEntityTooLarge):
		// Nothing was stored. Halving finds the pushes that have caused the refusal, so that only those fail.
		half := len(pushes) / 2
		if outage := c.send(l, pushes[:half]); outage != nil {
			c.locked(func() { fail(pushes[half:], outage) })
			return outage
		}
		return c.send(l, pushes[half:])
	}
	if c.locked(func() { fail(pushes, err) }); errors.Is(err, ErrUnavailable) {
		return err
	}
	return nil
}

// parseList expects an array of n results.
func parseList[T any](body []byte, results *[]T, n int) error {
	clear((*results)[:cap(*results)]) // Unmarshal would keep the fields of an earlier attempt.
	return fromBroker(json.Unmarshal(body, results) == nil && len(*results) == n)
}

// fail spares the pushes that an earlier attempt has stored. It needs the client's mutex.
func fail(pushes []*Pending, err error) {
	for _, p := range pushes {
		if p.isOpen() {
			p.err = err
		}
	}
}
