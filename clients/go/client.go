// Package regent is the client of the Regent message broker.
//
// Create one [Client] for each process and tenant, and a typed [Queue] for each queue.
// [Queue.Push] stores a message, and [Queue.Work] runs a handler for each one.
// [Queue.PushTx], [Job.Ack] and [AckBatch] commit together with the application's own rows.
//
// All types are safe for concurrent use. Zero values and nil options select the safe defaults.
package regent

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// A Client holds the connections to the brokers, and the pushes that wait for a request.
type Client struct {
	config  Config
	http    http.Client
	current [forWork + 1]atomic.Int32 // the broker in use for each purpose

	hasSucceeded atomic.Bool            // the broker has accepted a request
	asksTenant   bool                   // only the broker knows the client's credentials
	tenant       atomic.Pointer[string] // see describeTenant
	recorder     *recorder              // replaces the broker in a test

	// Close goes through these stages in turn.
	workers     sync.WaitGroup
	sending     context.Context
	stopSenders context.CancelFunc
	senders     sync.WaitGroup
	closed      atomic.Bool
	finish      func() error

	mu       sync.Mutex
	running  map[*worker]struct{}
	closing  bool // no worker may start
	lines    map[string]*line
	flushing bool    // Close is sending the last pushes
	losses   *losses // since the latest Flush
}

// NewClient checks the configuration, which may be nil. It does not connect.
func NewClient(config *Config) (*Client, error) {
	c := &Client{config: orZero(config), running: map[*worker]struct{}{}, lines: map[string]*line{}, losses: new(losses)}
	if err := c.config.complete(); err != nil {
		return nil, err
	}
	c.asksTenant = c.config.wrapsTransport() && !config.namesCredentials()
	// A redirect would turn a POST into a GET.
	c.http = http.Client{Transport: c.config.Transport, CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }}
	if c.http.Transport == nil {
		// Its own dialer restricts this transport to HTTP/1, where a dead connection takes only one request with it.
		c.http.Transport = &http.Transport{
			Proxy: http.ProxyFromEnvironment, DialContext: (&net.Dialer{Timeout: 5 * time.Second}).DialContext, DisableCompression: true,
			TLSClientConfig:     c.config.TLS.Clone(),
			TLSHandshakeTimeout: 10 * time.Second, ExpectContinueTimeout: 5 * time.Second, MaxIdleConnsPerHost: 1024, IdleConnTimeout: 5 * time.Second,
		}
	}
	if own, ok := c.http.Transport.(*http.Transport); ok && c.config.TLS != nil {
		// The application's configuration may offer HTTP/2, which this transport does not speak.
		own.TLSClientConfig.NextProtos = nil
	}
	c.finish = sync.OnceValue(c.drain)
	c.sending, c.stopSenders = context.WithCancel(context.Background())
	return c, nil
}

// Close drains the client's workers, and then sends the waiting pushes for at most [Config.Timeout]. It returns an error if one
// of those fails, or if [Client.Flush] would. Further calls of Close return the same result.
//
// Called by a handler in its own goroutine, Close stops the workers and flushes the pushes, but does not wait for the workers.
func (c *Client) Close() error {
	if hasWorkers := c.stopWorkers(); hasWorkers && isInHandler() {
		go c.finish()
		return c.Flush(context.Background())
	}
	return c.finish()
}

// stopWorkers reports whether any is still running.
func (c *Client) stopWorkers() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closing = true
	for w := range c.running {
		if w.stopping.Err() == nil {
			w.report(ErrClosed)
		}
	}
	return len(c.running) > 0
}

func (c *Client) drain() error {
	// Handlers may still push while their workers drain.
	c.workers.Wait()
	c.locked(func() { c.flushing = true })
	defer time.AfterFunc(c.config.Timeout, c.stopSenders).Stop()
	c.senders.Wait()
	if c.closed.Store(true); c.config.Transport == nil {
		c.http.CloseIdleConnections()
	}
	return c.Flush(context.Background())
}

func (c *Client) locked(change func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	change()
}

// Request calls any route of the broker, such as "/api/v1/dlq?queue=mail".
// It sends body as JSON, and decodes the response into result. Both may be nil.
// Except with GET, it repeats the request only if that is known to have changed nothing.
func (c *Client) Request(ctx context.Context, method, path string, body, result any) error {
	if !strings.HasPrefix(path, "/") {
		return fmt.Errorf("regent: the path %q must start with a slash", path)
	}
	var response []byte
	r := request{method: method, path: path, unrepeatable: method != http.MethodGet, timeout: c.config.Timeout}
	if body != nil {
		text, err := encodeJSON(&body)
		if err != nil {
			return fmt.Errorf("regent: encoding the request: %w", err)
		}
		r.body = func() []byte { return text }
	}
	r.parse = func(data []byte) error { response = slices.Clone(data); return nil }
	if err := c.do(ctx, r); err != nil || result == nil || len(response) == 0 {
		return err
	}
	if err := decodeJSON(response, result); err != nil {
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
