package regent

import (
	"bytes"
	"context"
	"errors"
	"net/http"
	"slices"
	"time"
)

// A request whose callers have all given up is aborted once it is this old, if there is another broker to try.
// Until then it may merely be slow, and an abort would let later pushes overtake it.
const abandonedTimeout = time.Second

// A flight is one push request with its retries. Each attempt carries the messages that have neither an outcome nor been withdrawn.
// Its fields belong to the client's mutex.
type flight struct {
	client *Client
	pushes []*Pending
	sent   []sentItem // in the latest attempt
	sentAt time.Time
	cancel context.CancelCauseFunc
	isLeft bool // cancel will be called
}

type sentItem struct {
	push  *Pending
	index int
}

type pushReply struct {
	Status PushStatus `json:"status"`
	Error  string     `json:"error"`
	Code   string     `json:"code"`
}

// fly returns nil once no push has a message left to send.
func (c *Client) fly(l *line, pushes []*Pending) (err error) {
	ctx, cancel := context.WithCancelCause(c.sending)
	defer cancel(nil)
	f := &flight{client: c, pushes: pushes, sentAt: time.Now(), cancel: cancel}
	c.locked(func() { l.flight = f })
	err = c.do(ctx, request{method: http.MethodPost, path: "/api/v1/push", purpose: forPush, body: f.body, isOutdated: f.isOutdated, parse: f.record})
	c.locked(func() {
		if f.isAbandoned() {
			err = nil
		}
	})
	return err
}

func (f *flight) isAbandoned() bool { return !slices.ContainsFunc(f.pushes, (*Pending).isOpen) }

// leaveIfAbandoned needs the client's mutex.
func (f *flight) leaveIfAbandoned() {
	if !f.isLeft && f.isAbandoned() {
		f.isLeft = true
		time.AfterFunc(abandonedTimeout-time.Since(f.sentAt), func() { f.cancel(context.DeadlineExceeded) })
	}
}

func (f *flight) body() []byte {
	f.client.mu.Lock()
	defer f.client.mu.Unlock()
	size := 40
	for _, p := range f.pushes {
		size += p.bytes + len(p.items)
	}
	body := append(make([]byte, 0, size), '{')
	if !f.client.config.SpoolOrdered {
		body = append(body, `"spoolOrdered":false,`...)
	}
	body = append(body, `"items":[`...)
	f.sent, f.sentAt = f.sent[:0], time.Now()
	for _, p := range f.pushes {
		for i, object := range p.items {
			if object != nil {
				body, f.sent = append(append(body, object...), ','), append(f.sent, sentItem{p, i})
			}
		}
	}
	if len(f.sent) == 0 {
		f.cancel(nil)
	}
	return append(bytes.TrimSuffix(body, []byte(",")), "]}"...)
}

func (f *flight) isOutdated() bool {
	f.client.mu.Lock()
	defer f.client.mu.Unlock()
	return slices.ContainsFunc(f.sent, func(sent sentItem) bool { return sent.push.items == nil })
}

// record takes the outcomes from a response. The messages that the broker could neither store nor spool are sent again.
func (f *flight) record(body []byte) (again error) {
	replies := make([]pushReply, 0, len(f.sent))
	if err := parseList(body, &replies, len(f.sent)); err != nil {
		return err
	}
	f.client.mu.Lock()
	defer f.client.mu.Unlock()
	for i, reply := range replies {
		p, index := f.sent[i].push, f.sent[i].index
		switch {
		case p.items == nil:
			continue
		case reply.Status == Failed && reply.Code == "not_spooled":
			again = &transientError{error: errors.New("the broker cannot store the push at present: " + reply.Error)}
			continue
		case reply.Status != Queued && reply.Status != Duplicate && reply.Status != Buffered && p.err == nil:
			p.err = &PushError{p.results[index].ID, reply.Error}
		}
		p.results[index].Status, p.items[index] = reply.Status, nil
	}
	return again
}
