package regent

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/httptrace"
	"strconv"
	"sync"
	"sync/atomic"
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
	errForeign = errors.New("not a broker's response")
	buffers    = sync.Pool{New: func() any { return new(bytes.Buffer) }}
)

// Each purpose fails over by itself. A broker without its database fails other requests but may spool pushes,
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
	body         func() []byte // called for each attempt
	value        any           // is encoded as the body
	purpose      purpose
	unrepeatable bool
	budget       time.Duration // how long to retry; by default Config.Timeout
	timeout      time.Duration // of one attempt; by default half of the budget
	// isOutdated keeps the body from being sent, if it has changed while a connection was being made.
	isOutdated func() bool
	// onHeader sees the request's header after the transport has added to it.
	onHeader func(http.Header)
	// onData sees each piece of a successful response, which then also restarts the attempt's timeout.
	onData func(piece []byte)
	// parse reads a successful response, and must not keep the body. It returns errForeign, a transientError or nil.
	parse func(body []byte) error
}

// fromBroker is the result of a request's parse.
func fromBroker(isValid bool) error {
	if isValid {
		return nil
	}
	return errForeign
}

// A transientError is worth another attempt.
type transientError struct {
	error
	retryAfter time.Duration
	noEffect   bool // the request has changed nothing
	sameBroker bool // another broker would do no better
}

// do sends a request, with retries and failover.
func (c *Client) do(ctx context.Context, r request) error {
	if r.value != nil {
		body, err := json.Marshal(r.value)
		if err != nil {
			return fmt.Errorf("regent: encoding the request: %w", err)
		}
		r.body = func() []byte { return body }
	}
	r.budget = cmp.Or(r.budget, c.config.Timeout)
	r.timeout = cmp.Or(r.timeout, r.budget/2)
	began, current := time.Now(), &c.current[r.purpose]
	var loggedAt, refusedSince time.Time
	for backoff := minBackoff; !c.closed.Load(); backoff = min(2*backoff, maxBackoff) {
		if ctx.Err() != nil {
			return ctx.Err()
		}
		index := current.Load()
		err := c.attempt(ctx, c.config.URLs[index], r, min(r.timeout, max(r.budget-time.Since(began), minBackoff)))
		if err == nil {
			c.hasSucceeded.Store(true)
			return nil
		}
		// Only consecutive refusals count, because a token can expire again during a long outage.
		if !c.awaitsToken(r, err) {
			refusedSince = time.Time{}
		} else if refusedSince = cmp.Or(refusedSince, time.Now()); time.Since(refusedSince) < c.config.Timeout {
			err = &transientError{error: err, noEffect: true, sameBroker: true}
		}
		transient, isTransient := err.(*transientError)
		// A deadline counts as the broker's failure, or callers with short ones would never leave a silent broker.
		if isTransient && !transient.sameBroker && (ctx.Err() == nil || errors.Is(context.Cause(ctx), context.DeadlineExceeded)) {
			current.CompareAndSwap(index, (index+1)%int32(len(c.config.URLs)))
		}
		if ctx.Err() != nil {
			return ctx.Err()
		} else if !isTransient {
			return fmt.Errorf("regent: %w", err)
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

// awaitsToken reports whether a worker's request was refused for a token that may soon be replaced.
func (c *Client) awaitsToken(r request, err error) bool {
	mayChange := c.config.TokenFunc != nil || c.config.wrapsTransport()
	return r.purpose == forWork && mayChange && c.hasSucceeded.Load() && statusOf(err) == http.StatusUnauthorized
}

func (c *Client) attempt(ctx context.Context, broker string, r request, timeout time.Duration) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var conn atomic.Pointer[net.Conn]
	silence := time.AfterFunc(timeout, func() {
		cancel(errSilence)
		// The connection may be dead, and a transport with HTTP/2 would go on using it.
		if silent := conn.Load(); silent != nil {
			(*silent).Close()
		}
	})
	defer silence.Stop()
	req, err := c.newRequest(httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GotConn: func(got httptrace.GotConnInfo) {
		if conn.Store(&got.Conn); !got.Reused && r.isOutdated != nil && r.isOutdated() {
			got.Conn.Close()
		}
	}}), broker, r)
	if err != nil {
		return err
	}
	name := r.method + " " + req.URL.Scheme + "://" + req.URL.Host + req.URL.Path
	response, err := c.http.Do(req)
	if err != nil {
		op, ok := errors.AsType[*net.OpError](err)
		return &transientError{error: fmt.Errorf("%s: %w", name, cmp.Or(context.Cause(ctx), errors.Unwrap(err))), noEffect: ok && op.Op == "dial"}
	}
	defer response.Body.Close()
	if r.onHeader != nil && response.Request != nil {
		r.onHeader(response.Request.Header)
	}
	body := buffers.Get().(*bytes.Buffer)
	defer buffers.Put(body)
	body.Reset()
	var source io.Reader = response.Body
	if r.onData != nil && response.StatusCode < 300 {
		source = &watchedReader{source, func(piece []byte) { silence.Reset(timeout); r.onData(piece) }}
	}
	if _, err := body.ReadFrom(source); err != nil {
		return &transientError{error: fmt.Errorf("%s: %w", name, cmp.Or(context.Cause(ctx), err))}
	}
	if silence.Stop(); response.StatusCode < 300 {
		if err := r.parse(body.Bytes()); err != errForeign {
			return err
		}
	}
	return refusal(name, r.purpose, response, body.Bytes())
}

func (c *Client) newRequest(ctx context.Context, broker string, r request) (*http.Request, error) {
	// The token comes first, because the query and the body must be as recent as possible.
	header, err := c.config.header(ctx)
	if err != nil {
		return nil, err
	}
	target, body := broker+r.path, []byte(nil)
	if r.query != nil {
		target += r.query()
	}
	if r.body != nil {
		body = r.body()
	}
	req, err := http.NewRequestWithContext(ctx, r.method, target, bytes.NewReader(body))
	if err != nil {
		return nil, cmp.Or(errors.Unwrap(err), err) // The outer error has the URL with its password.
	}
	req.Header, req.Host = header, cmp.Or(header.Get("Host"), req.Host)
	if len(body) > 4*maxRequestBytes {
		// A server that refuses a body for its size also closes the connection, which would look like an outage.
		req.Header.Set("Expect", "100-continue")
	}
	return req, nil
}

type watchedReader struct {
	io.Reader
	onData func([]byte)
}

func (r *watchedReader) Read(buffer []byte) (int, error) {
	n, err := r.Reader.Read(buffer)
	if n > 0 {
		r.onData(buffer[:n])
	}
	return n, err
}

// refusal tells the broker's responses from those of a proxy, and lasting errors from transient ones.
func refusal(name string, p purpose, response *http.Response, body []byte) error {
	var reply struct {
		Error, Code, Permission string
		Where                   Filter
	}
	status := response.StatusCode
	isBrokers := json.Unmarshal(body, &reply) == nil && reply.Error != ""
	if status == http.StatusNotFound {
		isBrokers = reply.Code == "no_such_route"
	}
	err := &StatusError{name, status, reply.Code, cmp.Or(reply.Error, string(body[:min(len(body), 1000)]))}
	switch {
	case status < 300:
		err.Message = errForeign.Error() + ": " + err.Message
	case status >= 500, status == http.StatusRequestTimeout, status == http.StatusTooManyRequests:
	case status == http.StatusUnauthorized, errors.Is(err, ErrTooLarge):
		return err
	case reply.Code == "missing_permission":
		return &MissingPermissionError{err, reply.Permission}
	case reply.Code == "filter_mismatch":
		return &FilterMismatchError{err, reply.Where}
	case p == forPush && status == http.StatusNotFound && !isBrokers:
	// After a tenant's move, 421 lasts until the router has caught up.
	case p == forWork && (!isBrokers || status == http.StatusMisdirectedRequest):
	default:
		return err
	}
	seconds, _ := strconv.Atoi(response.Header.Get("Retry-After"))
	if p == forWork && !isBrokers {
		// A proxy's maintenance page may announce hours, and be gone much sooner.
		seconds = min(seconds, 5)
	}
	// A full queue or an exhausted quota is the same on every broker.
	isLimit := status == http.StatusTooManyRequests
	return &transientError{error: err, retryAfter: time.Duration(min(max(seconds, 0), 60)) * time.Second, noEffect: isLimit, sameBroker: isLimit}
}

// statusOf returns the HTTP status in an error, or 0.
func statusOf(err error) int {
	if refused, ok := errors.AsType[*StatusError](err); ok {
		return refused.Status
	}
	return 0
}
