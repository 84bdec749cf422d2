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
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// Config configures a [Client].
type Config struct {
	// URLs lists the brokers of one database. The client uses the first, and moves to the next when one fails.
	// The default is $REGENT_URL, or else http://127.0.0.1:6632.
	URLs []string
	// Token is a bearer token. The default is $REGENT_TOKEN.
	Token string
	// TokenFunc replaces Token for tokens that expire. It is called for each request, so it should cache its result.
	TokenFunc func(context.Context) (string, error)
	// Header is added to each request, for example with x-queen-tenant.
	Header http.Header
	// Timeout limits how long a call retries its request. The default is 30 seconds.
	// An attempt gets half of it, and a broker without its database needs a few seconds before it buffers a push.
	Timeout time.Duration
	// MaxWaitingBytes bounds the unconfirmed messages of each queue. Further pushes block. The default is 16 MiB.
	MaxWaitingBytes int
	// TLS sets the certificates for https URLs.
	TLS *tls.Config
	// Transport replaces the client's own connections.
	// It must not limit their number, because long polls would then block the renewal of leases.
	Transport http.RoundTripper
	// Logger receives retries and failed jobs. The default is [slog.Default].
	Logger *slog.Logger
}

// A Client holds the connections to the brokers, and the pushes that wait for a request.
type Client struct {
	transport *transport
	pusher    *pusher
	tenant    atomic.Pointer[string] // caches describeTenant

	mu          sync.Mutex // orders the start of a worker and Close
	workers     sync.WaitGroup
	closing     context.Context
	stopWorkers context.CancelFunc
	close       func() error
}

// NewClient checks the configuration, which may be nil. It does not connect.
func NewClient(config *Config) (*Client, error) {
	cfg := orZero(config)
	switch {
	case cfg.Timeout < 0 || cfg.MaxWaitingBytes < 0:
		return nil, errors.New("regent: Timeout and MaxWaitingBytes must not be negative")
	case cfg.Token != "" && cfg.TokenFunc != nil:
		return nil, errors.New("regent: set either Token or TokenFunc")
	case cfg.TLS != nil && cfg.Transport != nil:
		return nil, errors.New("regent: TLS has no effect with a Transport")
	}
	if len(cfg.URLs) == 0 {
		cfg.URLs = []string{cmp.Or(os.Getenv("REGENT_URL"), "http://127.0.0.1:6632")}
	}
	cfg.Token = cmp.Or(cfg.Token, os.Getenv("REGENT_TOKEN"))
	cfg.Timeout = cmp.Or(cfg.Timeout, 30*time.Second)
	cfg.Logger = cmp.Or(cfg.Logger, slog.Default())
	t, err := newTransport(cfg)
	if err != nil {
		return nil, err
	}
	c := &Client{transport: t, pusher: newPusher(t, cmp.Or(cfg.MaxWaitingBytes, 16<<20))}
	c.closing, c.stopWorkers = context.WithCancel(context.Background())
	c.close = sync.OnceValue(func() error {
		c.mu.Lock()
		c.stopWorkers()
		c.mu.Unlock()
		// Handlers may still push while their workers drain.
		c.workers.Wait()
		defer t.close()
		return c.pusher.close()
	})
	return c, nil
}

// Close drains the client's workers, and then sends the waiting pushes for at most [Config.Timeout].
// It returns an error if one of those fails. Further calls of Close return the same result.
func (c *Client) Close() error { return c.close() }

// Request calls any route of the broker, such as "/api/v1/dlq?queue=mail".
// It sends body as JSON, and decodes the response into result. Both may be nil.
// Except with GET, it repeats the request only if that is known to have changed nothing.
func (c *Client) Request(ctx context.Context, method, path string, body, result any) error {
	if !strings.HasPrefix(path, "/") {
		return fmt.Errorf("regent: the path %q must start with a slash", path)
	}
	var response []byte
	r := request{method: method, path: path, unrepeatable: method != http.MethodGet, silence: c.transport.Timeout}
	r.parse = func(data []byte) bool { response = data; return true }
	if body != nil {
		var err error
		if r.body, err = json.Marshal(body); err != nil {
			return fmt.Errorf("regent: encoding the request: %w", err)
		}
	}
	if err := c.transport.do(ctx, r); err != nil || result == nil || len(response) == 0 {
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
