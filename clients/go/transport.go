package regent

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"strconv"
	"sync"
	"time"
)

const (
	minBackoff = 100 * time.Millisecond
	maxBackoff = 2 * time.Second
	// A request stays below the 1 MiB that many proxies allow, unless a single call is larger.
	maxRequestBytes = 256 << 10
)

var (
	errSilence = errors.New("no response in time")
	buffers    = sync.Pool{New: func() any { return new(bytes.Buffer) }}
)

// Each purpose fails over by itself. A broker without its database fails other requests but spools pushes,
// and those keep their order only within one spool.
type purpose int

const (
	forOther purpose = iota
	forPush
	forWork
)

type request struct {
	method, path string
	query        func() string // called for each attempt
	body         []byte
	value        any // is encoded as the body
	purpose      purpose
	unrepeatable bool
	budget       time.Duration // how long to retry; by default Config.Timeout
	timeout      time.Duration // of one attempt; by default half of the budget
	// parse reports whether a successful response is the broker's. It must not keep the body.
	parse func(body []byte) bool
}

// A transientError is worth another attempt.
type transientError struct {
	error
	retryAfter time.Duration
	noEffect   bool // the request has changed nothing
}

// do sends a request, with retries and failover.
func (c *Client) do(ctx context.Context, r request) (err error) {
	if r.value != nil {
		if r.body, err = json.Marshal(r.value); err != nil {
			return fmt.Errorf("regent: encoding the request: %w", err)
		}
	}
	r.budget = cmp.Or(r.budget, c.config.Timeout)
	r.timeout = cmp.Or(r.timeout, r.budget/2)
	began, current := time.Now(), &c.current[r.purpose]
	var loggedAt time.Time
	for backoff := minBackoff; !c.closed.Load(); backoff = min(2*backoff, maxBackoff) {
		index := current.Load()
		err := c.attempt(ctx, c.config.URLs[index], r, min(r.timeout, max(r.budget-time.Since(began), minBackoff)))
		transient, ok := err.(*transientError)
		switch {
		case err == nil:
			return nil
		case ctx.Err() != nil:
			return ctx.Err()
		case !ok:
			return fmt.Errorf("regent: %w", err)
		}
		// With a full queue or an exhausted quota, another broker would do no better.
		if statusOf(transient.error) != http.StatusTooManyRequests {
			current.CompareAndSwap(index, (index+1)%int32(len(c.config.URLs)))
		}
		left := r.budget - time.Since(began)
		delay := transient.retryAfter + backoff/2 + rand.N(backoff/2)
		if r.purpose == forWork && r.method != http.MethodGet {
			// Jobs would run again if their ack or renewal waited as long as Retry-After may ask.
			delay = min(delay, max(left/3, minBackoff), 5*time.Second)
		}
		if delay > left || r.unrepeatable && !transient.noEffect {
			return fmt.Errorf("%w: %w", ErrUnavailable, transient.error)
		}
		if time.Since(loggedAt) > 30*time.Second {
			loggedAt = time.Now()
			c.config.Logger.WarnContext(ctx, "regent: retrying a request", "error", transient.error, "delay", delay)
		}
		if !sleep(ctx, delay) {
			return fmt.Errorf("regent: %w after %w", ctx.Err(), transient.error)
		}
	}
	return ErrClosed
}

func (c *Client) attempt(ctx context.Context, broker string, r request, timeout time.Duration) error {
	ctx, cancel := context.WithTimeoutCause(ctx, timeout, errSilence)
	defer cancel()
	target := broker + r.path
	if r.query != nil {
		target += r.query()
	}
	req, err := http.NewRequestWithContext(ctx, r.method, target, bytes.NewReader(r.body))
	if err != nil {
		return cmp.Or(errors.Unwrap(err), err) // The outer error has the URL with its password.
	}
	req.Header, req.Host = c.config.Header.Clone(), cmp.Or(c.config.Header.Get("Host"), req.Host)
	if len(r.body) > 4*maxRequestBytes {
		// A server that refuses a body for its size also closes the connection, which would look like an outage.
		req.Header.Set("Expect", "100-continue")
	}
	name := r.method + " " + req.URL.Scheme + "://" + req.URL.Host + req.URL.Path
	response, err := c.http.Do(req)
	if err != nil {
		op, ok := errors.AsType[*net.OpError](err)
		return &transientError{error: fmt.Errorf("%s: %w", name, cmp.Or(context.Cause(ctx), errors.Unwrap(err))), noEffect: ok && op.Op == "dial"}
	}
	defer response.Body.Close()
	body := buffers.Get().(*bytes.Buffer)
	defer buffers.Put(body)
	body.Reset()
	if _, err := body.ReadFrom(response.Body); err != nil {
		return &transientError{error: fmt.Errorf("%s: %w", name, err)}
	}
	if response.StatusCode < 300 && r.parse(body.Bytes()) {
		return nil
	}
	return refusal(name, r.purpose, response, body.Bytes())
}

// refusal tells the broker's responses from those of a proxy, and lasting errors from transient ones.
func refusal(name string, p purpose, response *http.Response, body []byte) error {
	var reply struct{ Error, Code string }
	status := response.StatusCode
	fromBroker := json.Unmarshal(body, &reply) == nil && reply.Error != ""
	if status == http.StatusNotFound {
		fromBroker = reply.Code == "no_such_route"
	}
	err := &StatusError{name, status, reply.Code, cmp.Or(reply.Error, string(body[:min(len(body), 1000)]))}
	switch {
	case status < 300:
		err.Message = "not a broker's response: " + err.Message
	case status >= 500, status == http.StatusRequestTimeout, status == http.StatusTooManyRequests:
	case status == http.StatusUnauthorized, status == http.StatusRequestEntityTooLarge:
		return err
	case p == forPush && status == http.StatusNotFound && !fromBroker:
	// After a tenant's move, 421 lasts until the router has caught up.
	case p == forWork && (!fromBroker || status == http.StatusMisdirectedRequest):
	default:
		return err
	}
	seconds, _ := strconv.Atoi(response.Header.Get("Retry-After"))
	if p == forWork && !fromBroker {
		// A proxy's maintenance page may announce hours, and be gone much sooner.
		seconds = min(seconds, 5)
	}
	return &transientError{err, time.Duration(min(max(seconds, 0), 60)) * time.Second, status == http.StatusTooManyRequests}
}

// statusOf returns the HTTP status in an error, or 0.
func statusOf(err error) int {
	if refused, ok := errors.AsType[*StatusError](err); ok {
		return refused.Status
	}
	return 0
}
