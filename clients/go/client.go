// Package regent is the client of the Regent message broker.
//
// Create one [Client] for each process and tenant, and a typed [Queue] for each queue.
// [Queue.Push] stores a message, and [Queue.Work] runs a handler for each one.
// [Queue.PushTx], [Job.Ack] and [AckBatch] commit together with the application's own rows.
//
// All types are safe for concurrent use. Zero values and nil options select the safe defaults.
package regent

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
	"unicode"
)

// Config configures a [Client].
type Config struct {
	// URLs lists the brokers of one database. The client uses the first, and moves to the next when one fails.
	// The default is $REGENT_URL, or else http://127.0.0.1:6632.
	URLs []string
	// Token is a bearer token. The default is $REGENT_TOKEN.
	Token string
	// Header is added to each request, for example with x-queen-tenant.
	Header http.Header
	// Timeout limits how long a call retries its request. The default is 30 seconds.
	// An attempt gets half of it, and a broker without its database needs a few seconds before it buffers a push.
	Timeout time.Duration
	// MaxWaitingBytes bounds the unconfirmed messages of each queue. Further pushes block. The default is 16 MiB.
	MaxWaitingBytes int
	// Transport replaces the client's own connections, for example to set certificates or to add a token that expires.
	// It must not limit their number, because long polls would then block the renewal of leases.
	Transport http.RoundTripper
	// Logger receives retries and failed jobs. The default is [slog.Default].
	Logger *slog.Logger
}

// A Client holds the connections to the brokers, and the pushes that wait for a request.
type Client struct {
	config  Config
	http    http.Client
	tenant  string                    // see describeTenant
	current [forWork + 1]atomic.Int32 // the broker in use for each purpose

	// Close goes through these stages in turn.
	working     context.Context
	stopWorkers context.CancelFunc
	workers     sync.WaitGroup
	sending     context.Context
	stopSenders context.CancelFunc
	senders     sync.WaitGroup
	closed      atomic.Bool
	closeOnce   sync.Once

	mu       sync.Mutex // also orders the start of a worker and Close
	lines    map[string]*line
	flushing bool  // Close is sending the last pushes
	flushErr error // the first of those that has failed
}

// NewClient checks the configuration, which may be nil. It does not connect.
func NewClient(config *Config) (*Client, error) {
	c := &Client{config: orZero(config), lines: map[string]*line{}}
	if err := c.config.complete(); err != nil {
		return nil, err
	}
	c.tenant = describeTenant(c.config)
	// A redirect would turn a POST into a GET.
	c.http = http.Client{Transport: c.config.Transport, CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }}
	if c.http.Transport == nil {
		// Its own dialer restricts this transport to HTTP/1, where an attempt that times out also closes its connection, which may be dead.
		c.http.Transport = &http.Transport{
			Proxy: http.ProxyFromEnvironment, DialContext: (&net.Dialer{Timeout: 5 * time.Second}).DialContext, DisableCompression: true,
			TLSHandshakeTimeout: 10 * time.Second, ExpectContinueTimeout: 5 * time.Second, MaxIdleConnsPerHost: 1024, IdleConnTimeout: 5 * time.Second,
		}
	}
	c.working, c.stopWorkers = context.WithCancel(context.Background())
	c.sending, c.stopSenders = context.WithCancel(context.Background())
	return c, nil
}

// complete checks the configuration, fills in its defaults, and copies what the caller could change.
func (c *Config) complete() error {
	if c.Timeout < 0 || c.MaxWaitingBytes < 0 {
		return errors.New("regent: Timeout and MaxWaitingBytes must not be negative")
	}
	c.Token = strings.TrimSpace(cmp.Or(c.Token, os.Getenv("REGENT_TOKEN")))
	c.Timeout = cmp.Or(c.Timeout, 30*time.Second)
	c.MaxWaitingBytes = cmp.Or(c.MaxWaitingBytes, 16<<20)
	c.Logger = cmp.Or(c.Logger, slog.Default())
	if c.URLs = slices.Clone(c.URLs); len(c.URLs) == 0 {
		c.URLs = []string{cmp.Or(os.Getenv("REGENT_URL"), "http://127.0.0.1:6632")}
	}
	for i, address := range c.URLs {
		if u, err := url.Parse(address); err != nil || u.Host == "" || u.Scheme != "http" && u.Scheme != "https" || strings.ContainsAny(address, "?#") {
			// The address could hold a password.
			return fmt.Errorf("regent: URL %d is not an http:// or https:// address without a query", i+1)
		}
		c.URLs[i] = strings.TrimRight(address, "/")
	}
	header := http.Header{"Content-Type": {"application/json"}}
	for name, values := range c.Header {
		header[http.CanonicalHeaderKey(name)] = slices.Clone(values)
	}
	if c.Header = header; c.Token != "" {
		header.Set("Authorization", "Bearer "+c.Token)
	}
	for name, values := range header {
		// The error of net/http would look like an outage.
		if name == "" || strings.ContainsAny(name, " :") || strings.ContainsFunc(name+strings.Join(values, ""), unicode.IsControl) {
			return fmt.Errorf("regent: the header %q is invalid", name)
		}
	}
	return nil
}

// Close drains the client's workers, and then sends the waiting pushes for at most [Config.Timeout].
// It returns an error if one of those fails. Further calls of Close return the same result.
func (c *Client) Close() error {
	c.closeOnce.Do(func() {
		c.mu.Lock()
		c.stopWorkers()
		c.mu.Unlock()
		// Handlers may still push while their workers drain.
		c.workers.Wait()
		c.mu.Lock()
		c.flushing = true
		c.mu.Unlock()
		defer time.AfterFunc(c.config.Timeout, c.stopSenders).Stop()
		c.senders.Wait()
		if c.closed.Store(true); c.config.Transport == nil {
			c.http.CloseIdleConnections()
		}
	})
	return c.flushErr
}

// Request calls any route of the broker, such as "/api/v1/dlq?queue=mail".
// It sends body as JSON, and decodes the response into result. Both may be nil.
// Except with GET, it repeats the request only if that is known to have changed nothing.
func (c *Client) Request(ctx context.Context, method, path string, body, result any) error {
	if !strings.HasPrefix(path, "/") {
		return fmt.Errorf("regent: the path %q must start with a slash", path)
	}
	var response []byte
	r := request{method: method, path: path, value: body, unrepeatable: method != http.MethodGet, timeout: c.config.Timeout}
	r.parse = func(data []byte) bool { response = slices.Clone(data); return true }
	if err := c.do(ctx, r); err != nil || result == nil || len(response) == 0 {
		return err
	}
	if err := json.Unmarshal(response, result); err != nil {
		return fmt.Errorf("regent: decoding the response: %w", err)
	}
	return nil
}

func orZero[T any](options *T) (value T) {
	if options != nil {
		value = *options
	}
	return value
}

// sleep reports whether the whole time has passed.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-ctx.Done():
		return false
	}
}

// notify wakes the goroutine that reads a channel of capacity one.
func notify(ch chan<- struct{}) {
	select {
	case ch <- struct{}{}:
	default:
	}
}
