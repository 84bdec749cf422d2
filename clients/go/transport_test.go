package regent_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"database/sql"
	"encoding/base64"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"regent.example/regent"
)

func TestASilentBrokerIsLeft(t *testing.T) {
	config := regent.Config{URLs: []string{"http://user:secret@127.0.0.1:1", "http://127.0.0.1:2"}}
	scripted(t, config, func(t *testing.T, s *script, client *regent.Client, q *regent.Queue[int]) {
		s.respond = func(r *http.Request, _ []byte) (*http.Response, error) {
			if r.URL.Port() == "1" {
				return hang(r)
			}
			return nil, nil
		}
		for range 2 {
			_, err := q.Push(t.Context(), 1, nil)
			expect(t, "Push", err, nil)
		}
		expect(t, "a POST without a response", client.Request(t.Context(), "POST", "/once", nil, nil), regent.ErrUnavailable)
		ctx, cancel := context.WithTimeout(t.Context(), 40*time.Second)
		defer cancel()
		expect(t, "Work", q.Work(ctx, succeed, nil), nil)
		expect(t, "requests", []int{s.count(":1/api/v1/push"), s.count("/once"), s.count(":2/api/v1/pop")}, []int{1, 1, 1})
		expect(t, "the log has the password", strings.Contains(s.log.String(), "secret"), false)
	})
}

func TestShortDeadlinesLeaveASilentBrokerToo(t *testing.T) {
	config := regent.Config{URLs: []string{"http://127.0.0.1:1", "http://127.0.0.1:2"}}
	scripted(t, config, func(t *testing.T, s *script, client *regent.Client, q *regent.Queue[int]) {
		s.respond = func(r *http.Request, _ []byte) (*http.Response, error) {
			if r.URL.Port() == "1" {
				return hang(r)
			} else if r.Method == "GET" {
				return reply(200, "{}")
			}
			return nil, nil
		}
		for _, want := range []any{context.DeadlineExceeded, nil} {
			expect(t, "Request", client.Request(workFor(t, time.Second), "GET", "/health", nil, nil), want)
			_, err := q.Push(workFor(t, time.Second), 1, nil)
			expect(t, "Push", err, want)
		}
	})
}

func TestAWorkerWaitsForANewToken(t *testing.T) {
	for expiredFor, want := range map[time.Duration]any{3 * time.Second: nil, time.Hour: regent.ErrUnauthorized} {
		var began time.Time
		token := func(context.Context) (string, error) {
			switch age := time.Since(began); {
			case age == 0 || age > expiredFor:
				return "valid\n", nil
			case age < time.Second:
				return "", errors.New("the file is being replaced")
			}
			return "expired", nil
		}
		scripted(t, regent.Config{TokenFunc: token}, func(t *testing.T, s *script, _ *regent.Client, q *regent.Queue[int]) {
			began = time.Now()
			s.respond = func(r *http.Request, _ []byte) (*http.Response, error) {
				if r.Header.Get("Authorization") != "Bearer valid" {
					return reply(401, `{"error": "expired"}`)
				}
				return reply(204, "")
			}
			expect(t, "Work", q.Work(workFor(t, time.Minute), succeed, nil), want)
		})
	}
}

type roundTripper func(*http.Request) (*http.Response, error)

func (f roundTripper) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }

func TestASilentHTTP2ConnectionIsReplaced(t *testing.T) {
	var first atomic.Pointer[string]
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if first.CompareAndSwap(nil, &r.RemoteAddr); *first.Load() == r.RemoteAddr {
			<-r.Context().Done()
			return
		}
		fmt.Fprintf(w, `{"configured": %t}`, r.ProtoMajor == 2)
	}))
	server.EnableHTTP2 = true
	server.StartTLS()
	defer server.Close()
	client := newClient(t, regent.Config{URLs: []string{server.URL}, Timeout: 8 * time.Second, Transport: roundTripper(server.Client().Transport.RoundTrip)})
	expect(t, "Declare", regent.NewQueue[int](client, "q").Declare(t.Context(), nil), nil)
}

func TestTLSTrustsAPrivateAuthority(t *testing.T) {
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { fmt.Fprint(w, r.ProtoMajor) }))
	server.EnableHTTP2, server.TLS = true, &tls.Config{NextProtos: []string{"h2", "http/1.1"}}
	server.StartTLS()
	defer server.Close()
	trusting := &tls.Config{RootCAs: x509.NewCertPool(), NextProtos: []string{"h2"}}
	trusting.RootCAs.AddCert(server.Certificate())
	var version int
	err := newClient(t, regent.Config{URLs: []string{server.URL}, TLS: trusting}).Request(t.Context(), "GET", "/", nil, &version)
	expect(t, "the error and HTTP's version", []any{err, version}, "[<nil> 1]")
}

type pool struct{ arguments []any }

func (p *pool) ExecContext(_ context.Context, _ string, arguments ...any) (sql.Result, error) {
	p.arguments = arguments
	return nil, nil
}

type transaction struct{ pool }

func (*transaction) Commit() error { return nil }

func TestAPushInSQLNamesTheTenantWhereverItsCredentialsComeFrom(t *testing.T) {
	const tenant = "7c9e6679-7425-40de-944b-e07fc1f90ae7"
	token := "e30." + base64.RawURLEncoding.EncodeToString([]byte(`{"tenant": "`+tenant+`"}`)) + ".c2ln"
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintf(w, `{"multiTenant": true, "tenant": %q}`, map[bool]string{true: tenant, false: "*"}[r.Header.Get("Authorization") == "Bearer "+token])
	}))
	defer server.Close()
	adding := func(name, value string) roundTripper {
		return func(r *http.Request) (*http.Response, error) {
			r = r.Clone(r.Context())
			r.Header.Set(name, value)
			return server.Client().Transport.RoundTrip(r)
		}
	}
	t.Setenv("REGENT_TOKEN", "another")
	for name, config := range map[string]regent.Config{
		"Token":                {Token: token},
		"TokenFunc":            {TokenFunc: func(context.Context) (string, error) { return token, nil }},
		"Header":               {Header: http.Header{"authorization": {"Bearer " + token}}},
		"a transport's token":  {Transport: adding("Authorization", "Bearer "+token)},
		"a transport's header": {Transport: adding("x-queen-tenant", tenant)},
	} {
		config.URLs = []string{server.URL}
		tx := new(transaction)
		expect(t, name, regent.NewQueue[int](newClient(t, config), "q").PushTx(t.Context(), regent.SQL(tx), 1, nil), nil)
		expectText(t, name, tx.arguments, tenant)
	}
}

func TestOnlyATransactionRunsAStatement(t *testing.T) {
	q, plain := regent.NewQueue[int](newClient(t, regent.Config{}), "q"), new(pool)
	expectText(t, "a pool", q.PushTx(t.Context(), regent.SQL(plain), 1, nil), "is no transaction")
	expectText(t, "the zero value", q.PushTx(t.Context(), regent.Tx{}, 1, nil), "regent.SQL")
	expect(t, "the pool's arguments", plain.arguments, "[]")
}
