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
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

const (
	minBackoff = 100 * time.Millisecond
	maxBackoff = 2 * time.Second
	// A request stays below the 1 MiB that many proxies allow, unless a single call is larger.
	maxRequestBytes = 256 << 10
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
	purpose      purpose
	unrepeatable bool
	scratch      *scratch               // set only if parse keeps no part of the response
	budget       time.Duration          // how long to retry; by default Config.Timeout
	silence      time.Duration          // how long an attempt waits for the next bytes; by default half of the budget
	progress     func(received []byte)  // sees the body of a successful response grow
	parse        func(body []byte) bool // reports whether a successful response is the broker's
}

// A scratch lets the consecutive requests of one goroutine reuse their memory, which spares the garbage collector.
type scratch struct{ sent, received []byte }

// body returns an empty buffer for a request.
func (s *scratch) body(size int) []byte {
	b := slices.Grow(s.sent[:0], size)
	s.sent = nil
	return b
}

// A transientError is worth another attempt.
type transientError struct {
	error
	retryAfter time.Duration
	noEffect   bool // the request has changed nothing
	sameBroker bool // another broker would do no better
}

type broker struct {
	url  string // without credentials, so that it can be logged
	user *url.Userinfo
}

// A transport sends requests, with retries and failover.
type transport struct {
	Config
	brokers   []broker
	current   [forWork + 1]atomic.Int32
	own       *http.Transport
	succeeded atomic.Bool
	closed    atomic.Bool
}

func newTransport(cfg Config) (*transport, error) {
	t := &transport{Config: cfg}
	for i, address := range cfg.URLs {
		u, err := url.Parse(address)
		if err != nil || u.Host == "" || u.Scheme != "http" && u.Scheme != "https" {
			// The address could hold a password.
			return nil, fmt.Errorf("regent: URL %d is not an http:// or https:// address", i+1)
		}
		if cfg.TLS != nil && u.Scheme != "https" {
			return nil, errors.New("regent: TLS has no effect without an https:// URL")
		}
		t.brokers = append(t.brokers, broker{u.Scheme + "://" + u.Host + strings.TrimRight(u.EscapedPath(), "/"), u.User})
	}
	t.Header = http.Header{}
	for name, values := range cfg.Header {
		if name == "" || strings.ContainsAny(name, " :") || hasControl(name+strings.Join(values, "")) {
			return nil, fmt.Errorf("regent: the header %q is invalid", name)
		}
		t.Header[http.CanonicalHeaderKey(name)] = slices.Clone(values)
	}
	if t.Transport == nil {
		// With HTTP/1, an attempt that times out also closes its connection, which may be dead.
		t.own = &http.Transport{
			Proxy: http.ProxyFromEnvironment, TLSClientConfig: cfg.TLS, Protocols: new(http.Protocols), DisableCompression: true,
			DialContext: (&net.Dialer{Timeout: 5 * time.Second}).DialContext, TLSHandshakeTimeout: 10 * time.Second,
			MaxIdleConnsPerHost: 1024, IdleConnTimeout: 5 * time.Second,
		}
		t.own.Protocols.SetHTTP1(true)
		t.Transport = t.own
	}
	return t, nil
}

func hasControl(text string) bool {
	return strings.ContainsFunc(text, func(r rune) bool { return r < ' ' || r == 0x7f })
}

func (t *transport) close() {
	t.closed.Store(true)
	if t.own != nil {
		t.own.CloseIdleConnections()
	}
}

func (t *transport) do(ctx context.Context, r request) error {
	r.budget = cmp.Or(r.budget, t.Timeout)
	r.silence = cmp.Or(r.silence, r.budget/2)
	began := time.Now()
	var loggedAt, refusedAt time.Time
	for backoff := minBackoff; !t.closed.Load(); backoff = min(2*backoff, maxBackoff) {
		index := t.current[r.purpose].Load()
		err := t.attempt(ctx, t.brokers[index], r, min(r.silence, max(r.budget-time.Since(began), minBackoff)))
		if err == nil {
			t.succeeded.Store(true)
			return nil
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
		r.scratch = nil // The abandoned connection may still read the request's body.
		transient, ok := err.(*transientError)
		if !t.awaitsToken(r, err) {
			refusedAt = time.Time{}
		} else if refusedAt = cmp.Or(refusedAt, time.Now()); time.Since(refusedAt) < t.Timeout {
			transient, ok = &transientError{error: err, noEffect: true, sameBroker: true}, true
		}
		if !ok {
			return fmt.Errorf("regent: %w", err)
		}
		if !transient.sameBroker {
			t.current[r.purpose].CompareAndSwap(index, (index+1)%int32(len(t.brokers)))
		}
		left := r.budget - time.Since(began)
		delay := transient.retryAfter + backoff/2 + rand.N(backoff/2)
		if r.purpose == forWork && r.method != http.MethodGet {
			// Jobs would run again if their ack or renewal waited as long as Retry-After may ask.
			delay = min(delay, max(min(left/3, 5*time.Second), minBackoff))
		}
		if delay > left || r.unrepeatable && !transient.noEffect {
			return fmt.Errorf("%w: %w", ErrUnavailable, transient.error)
		}
		if time.Since(loggedAt) > 30*time.Second {
			loggedAt = time.Now()
			t.Logger.WarnContext(ctx, "regent: retrying a request", "error", transient.error, "delay", delay)
		}
		if !sleep(ctx, delay) {
			return fmt.Errorf("regent: %w after %w", ctx.Err(), transient.error)
		}
	}
	return ErrClosed
}

// awaitsToken reports whether a token function that has worked before may soon replace a worker's rejected token.
func (t *transport) awaitsToken(r request, err error) bool {
	refusal, ok := err.(*StatusError)
	return ok && refusal.Status == http.StatusUnauthorized && r.purpose == forWork && t.TokenFunc != nil && t.succeeded.Load()
}

func (t *transport) token(ctx context.Context) (token string, err error) {
	if token = t.Token; t.TokenFunc != nil {
		token, err = t.TokenFunc(ctx)
	}
	return strings.TrimSpace(token), err
}

func (t *transport) newRequest(ctx context.Context, b broker, r request) (*http.Request, error) {
	target := b.url + r.path
	if r.query != nil {
		target += r.query()
	}
	req, err := http.NewRequestWithContext(ctx, r.method, target, bytes.NewReader(r.body))
	if err != nil {
		return nil, err
	}
	req.Header, req.Host = t.Header.Clone(), cmp.Or(t.Header.Get("Host"), req.Host)
	if r.body != nil {
		req.Header.Set("Content-Type", "application/json")
	}
	switch token, err := t.token(ctx); {
	case err != nil:
		return nil, &transientError{error: fmt.Errorf("TokenFunc: %w", err), noEffect: true, sameBroker: true}
	case hasControl(token):
		return nil, errors.New("the token has a character that is not allowed in a header")
	case token != "":
		req.Header.Set("Authorization", "Bearer "+token)
	case b.user != nil:
		password, _ := b.user.Password()
		req.SetBasicAuth(b.user.Username(), password)
	}
	return req, nil
}

var errSilence = errors.New("no response in time")

func (t *transport) attempt(ctx context.Context, b broker, r request, silence time.Duration) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	watchdog := time.AfterFunc(silence, func() { cancel(errSilence) })
	defer watchdog.Stop()
	req, err := t.newRequest(ctx, b, r)
	if err != nil {
		return err
	}
	var body []byte
	response, err := t.Transport.RoundTrip(req)
	if err == nil {
		defer response.Body.Close()
		body = slices.Grow(orZero(r.scratch).received[:0], int(min(max(response.ContentLength, 0), 4<<20))+bytes.MinRead)
		for n := 0; err == nil; {
			body = slices.Grow(body, 1)
			n, err = response.Body.Read(body[len(body):cap(body)])
			if body = body[:len(body)+n]; n > 0 && r.progress != nil && response.StatusCode == http.StatusOK {
				watchdog.Reset(silence)
				r.progress(body)
			}
		}
		if err == io.EOF {
			if err = nil; response.StatusCode < 300 && r.parse(body) {
				if r.scratch != nil {
					*r.scratch = scratch{r.body, body}
				}
				return nil
			}
		}
	}
	path, _, _ := strings.Cut(r.path, "?")
	name := r.method + " " + b.url + path
	if err != nil {
		op, ok := errors.AsType[*net.OpError](err)
		return &transientError{error: fmt.Errorf("%s: %w", name, cmp.Or(context.Cause(ctx), err)), noEffect: ok && op.Op == "dial"}
	}
	return refusal(name, r, response, body)
}

// refusal tells the broker's responses from those of a proxy, and lasting errors from transient ones.
func refusal(name string, r request, response *http.Response, body []byte) error {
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
	case r.purpose == forPush && status == http.StatusNotFound && !fromBroker:
	// After a tenant's move, 421 lasts until the router has caught up.
	case r.purpose == forWork && (!fromBroker || status == http.StatusMisdirectedRequest):
	default:
		return err
	}
	seconds, _ := strconv.Atoi(response.Header.Get("Retry-After"))
	limit := 3600
	if r.purpose == forWork {
		// A proxy's maintenance page may announce hours, and be gone much sooner.
		if limit = 5; fromBroker {
			limit = 60
		}
	}
	throttled := status == http.StatusTooManyRequests
	return &transientError{err, time.Duration(min(max(seconds, 0), limit)) * time.Second, throttled, throttled}
}
