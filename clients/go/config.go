package regent

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strings"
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
	// TokenFunc returns a token that expires. It is called for each request, so it should cache the token.
	// Its errors are retried. A worker whose token is refused keeps asking for a new one until Timeout has passed.
	TokenFunc func(context.Context) (string, error)
	// TLS sets the authorities to trust, or the client's certificate.
	TLS *tls.Config
	// Header is added to each request, for example with x-queen-tenant.
	Header http.Header
	// Timeout limits how long a call retries its request. The default is 30 seconds.
	// An attempt gets half of it.
	Timeout time.Duration
	// MaxWaitingBytes bounds the unconfirmed messages of each queue. Further pushes block. The default is 16 MiB.
	MaxWaitingBytes int
	// SpoolOrdered lets a broker without its database confirm pushes to an ordered queue as [Buffered].
	// Messages of one partition can then change places, if they reach different brokers. By default, such a push is retried.
	SpoolOrdered bool
	// MessageHeaders returns headers for each message from the context of its push, such as the caller's traceparent.
	// A header in [PushOptions.Headers] takes precedence.
	MessageHeaders func(context.Context) map[string]string
	// Transport replaces the client's own connections.
	// It must not limit their number, because long polls would then block the renewal of leases.
	Transport http.RoundTripper
	// Logger receives retries and failed jobs. The default is [slog.Default].
	Logger *slog.Logger
}

// complete checks the configuration, fills in its defaults, and copies what the caller could change.
func (c *Config) complete() error {
	switch {
	case c.Timeout < 0 || c.MaxWaitingBytes < 0:
		return errors.New("regent: Timeout and MaxWaitingBytes must not be negative")
	case c.Token != "" && c.TokenFunc != nil:
		return errors.New("regent: set either Token or TokenFunc")
	case c.TLS != nil && c.Transport != nil:
		return errors.New("regent: TLS has no effect with a Transport, so set the transport's own TLSClientConfig")
	}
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
	if c.TLS != nil && !slices.ContainsFunc(c.URLs, func(address string) bool { return strings.HasPrefix(strings.ToLower(address), "https:") }) {
		return errors.New("regent: TLS has no effect without an https:// URL")
	}
	return c.completeHeader()
}

func (c *Config) completeHeader() error {
	header := http.Header{"Content-Type": {"application/json"}}
	for name, values := range c.Header {
		header[http.CanonicalHeaderKey(name)] = slices.Clone(values)
	}
	token := c.Token
	if token == "" && c.TokenFunc == nil && header.Get("Authorization") == "" {
		token = os.Getenv("REGENT_TOKEN")
	}
	if token = strings.TrimSpace(token); token != "" {
		header.Set("Authorization", "Bearer "+token)
	}
	c.Header = header
	for name, values := range header {
		// The error of net/http would look like an outage.
		if name == "" || strings.ContainsAny(name, " :") || strings.ContainsFunc(name+strings.Join(values, ""), unicode.IsControl) {
			return fmt.Errorf("regent: the header %q is invalid", name)
		}
	}
	return nil
}

// header returns the header of one request.
func (c *Config) header(ctx context.Context) (http.Header, error) {
	header := c.Header.Clone()
	if c.TokenFunc == nil {
		return header, nil
	}
	token, err := c.TokenFunc(ctx)
	if err != nil {
		return nil, &transientError{error: fmt.Errorf("TokenFunc: %w", err), noEffect: true, sameBroker: true}
	}
	if token = strings.TrimSpace(token); strings.ContainsFunc(token, unicode.IsControl) {
		return nil, errors.New("the token of TokenFunc has a control character")
	}
	header.Set("Authorization", "Bearer "+token)
	return header, nil
}

// wrapsTransport reports whether the transport can add credentials that the client does not see.
func (c *Config) wrapsTransport() bool {
	_, isPlain := c.Transport.(*http.Transport)
	return c.Transport != nil && !isPlain
}

// namesCredentials needs the configuration as the caller has given it.
func (c *Config) namesCredentials() bool {
	isCredential := func(name string) bool {
		return strings.EqualFold(name, "Authorization") || strings.EqualFold(name, tenantHeader)
	}
	return c.Token != "" || c.TokenFunc != nil || slices.ContainsFunc(slices.Collect(maps.Keys(c.Header)), isCredential)
}
