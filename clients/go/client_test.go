package regent_test

// These tests run on synctest's clock against a scripted transport, so they can count requests exactly, and fail if a goroutine leaks.
// tests/clients/go has those with a real broker.

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"regent.example/regent"
)

const roundTrip = 2 * time.Millisecond

type script struct {
	respond func(r *http.Request, body []byte) (*http.Response, error)

	mu       sync.Mutex
	requests []*http.Request
	bodies   []string
	stored   []int
	log      bytes.Buffer
}

func (s *script) Write(line []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.log.Write(line)
}

func (s *script) RoundTrip(r *http.Request) (*http.Response, error) {
	body, _ := io.ReadAll(r.Body)
	s.mu.Lock()
	s.requests, s.bodies = append(s.requests, r), append(s.bodies, string(body))
	s.mu.Unlock()
	time.Sleep(roundTrip)
	if s.respond != nil {
		if response, err := s.respond(r, body); response != nil || err != nil {
			return response, err
		}
	}
	var sent struct {
		Items           []struct{ Payload int }
		Acknowledgments []any
	}
	json.Unmarshal(body, &sent)
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, item := range sent.Items {
		s.stored = append(s.stored, item.Payload)
	}
	if r.Method == "GET" {
		s.mu.Unlock()
		defer s.mu.Lock()
		return hang(r)
	}
	results := slices.Repeat([]string{`{"status": "queued", "success": true}`}, len(sent.Items)+len(sent.Acknowledgments))
	return reply(200, "["+strings.Join(results, ",")+"]")
}

func (s *script) count(route string) (n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, r := range s.requests {
		if strings.Contains(r.URL.String(), route) {
			n++
		}
	}
	return n
}

// sent returns the bodies of the requests to a route.
func (s *script) sent(route string) (bodies []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for i, r := range s.requests {
		if strings.Contains(r.URL.Path, route) {
			bodies = append(bodies, s.bodies[i])
		}
	}
	return bodies
}

func expectText(t *testing.T, what string, got any, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(fmt.Sprint(got), part) {
			t.Errorf("%s: got %v, which lacks %s", what, got, part)
		}
	}
}

func newClient(t *testing.T, config regent.Config) *regent.Client {
	t.Helper()
	config.Logger = slog.New(slog.NewTextHandler(t.Output(), nil))
	client, err := regent.NewClient(&config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	return client
}

func reply(status int, body string) (*http.Response, error) {
	recorder := httptest.NewRecorder()
	recorder.WriteHeader(status)
	recorder.WriteString(body)
	return recorder.Result(), nil
}

func hang(r *http.Request) (*http.Response, error) {
	<-r.Context().Done()
	return nil, r.Context().Err()
}

func scripted(t *testing.T, config regent.Config, test func(*testing.T, *script, *regent.Client, *regent.Queue[int])) {
	synctest.Test(t, func(t *testing.T) {
		s := new(script)
		config.Transport, config.Logger = s, slog.New(slog.NewTextHandler(s, nil))
		client, err := regent.NewClient(&config)
		expect(t, "NewClient", err, nil)
		defer client.Close()
		test(t, s, client, regent.NewQueue[int](client, "q"))
	})
}

func expect(t *testing.T, what string, got, want any) {
	t.Helper()
	err, _ := got.(error)
	if target, ok := want.(error); ok && errors.Is(err, target) || !ok && fmt.Sprint(got) == fmt.Sprint(want) {
		return
	}
	t.Errorf("%s: got %v, want %v", what, got, want)
}

func succeed(context.Context, *regent.Job[int]) error { return nil }

func popped(n int64, fields string) string {
	return fmt.Sprintf(`{"leaseId": "l%d", "leaseSeconds": 30, "retryLimit": 3, "ordered": true, %s "messages": [{"transactionId": "j%[1]d",
		"partition": "p%[1]d", "partitionId": "p%[1]d", "createdAt": "2030-01-01T00:00:00Z", "attempt": 1, "data": %[1]d}]}`, n, fields)
}

// deliver answers the first pops with one job each.
func (s *script) deliver(pops int64, fields string) {
	var n atomic.Int64
	s.respond = func(r *http.Request, _ []byte) (*http.Response, error) {
		if strings.HasSuffix(r.URL.Path, "/extend") {
			return reply(200, `{"success": true, "ended": [], "locked": []}`)
		}
		if r.Method == "GET" && n.Add(1) <= pops {
			return reply(200, popped(n.Load(), fields))
		}
		return nil, nil
	}
}

func (s *script) deliverOnce(response string) {
	s.respond = func(r *http.Request, _ []byte) (*http.Response, error) {
		if r.Method != "GET" || s.count("pop") > 1 {
			return nil, nil
		}
		return reply(200, response)
	}
}

func workFor(t *testing.T, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), d)
	t.Cleanup(cancel)
	return ctx
}

func TestBadInputIsRefusedWithoutARequest(t *testing.T) {
	for _, config := range []regent.Config{{URLs: []string{"localhost:6632"}}, {Timeout: -1}, {Header: http.Header{"A": {"\n"}}},
		{Token: "t", TokenFunc: func(context.Context) (string, error) { return "t", nil }},
		{TLS: new(tls.Config), URLs: []string{"http://127.0.0.1:1"}}, {TLS: new(tls.Config), URLs: []string{"https://127.0.0.1:1"}, Transport: new(script)},
	} {
		_, err := regent.NewClient(&config)
		expect(t, fmt.Sprintf("%+v is refused", config), err != nil, true)
	}
	scripted(t, regent.Config{}, func(t *testing.T, s *script, client *regent.Client, q *regent.Queue[int]) {
		for _, o := range []regent.WorkOptions{{Lease: 30}, {Concurrency: -1}, {BatchSize: 5}, {Start: regent.StartNew}, {Start: "later"},
			{RetryLimit: new(-1)}, {MaxDeliveries: new(-1)}, {RetryDelays: []time.Duration{-1}}, {Group: "\xff"},
		} {
			expect(t, fmt.Sprintf("%+v is refused", o), q.Work(t.Context(), succeed, &o) != nil, true)
		}
		for _, o := range []regent.PushOptions{{ID: "\xff"}, {Partition: "\xff"},
			{Headers: map[string]string{"key": "\xff"}}, {Headers: map[string]string{"Payload-Encoding": "base64"}},
		} {
			_, err := q.Push(t.Context(), 1, &o)
			expect(t, fmt.Sprintf("%+v is refused", o), err != nil, true)
		}
		for _, name := range []string{"", "\xff"} {
			_, err := regent.NewQueue[int](client, name).Push(t.Context(), 1, nil)
			expect(t, fmt.Sprintf("the queue %q is refused", name), err != nil, true)
		}
		_, err := regent.NewQueue[float64](client, "q").Push(t.Context(), math.NaN(), nil)
		expect(t, "NaN is refused", err != nil, true)
		expectText(t, "a queue without a retry limit", q.Declare(t.Context(), &regent.QueueOptions{RetryLimit: new(regent.Unlimited)}), "WorkOptions")
		expectText(t, "a request's body", client.Request(t.Context(), "POST", "/", []string{"\xff"}, nil), "UTF-8")
		for _, o := range []regent.SeekOptions{{Partition: ".."}, {Partition: "x/../.."}, {Group: "."}, {Group: "\xff"}} {
			_, err := q.Seek(t.Context(), regent.AtStart(), &o)
			expectText(t, fmt.Sprintf("a seek with %+v", o), err, "URL's path")
		}
		for _, to := range []regent.Position{{}, regent.AtOffset(1)} {
			_, err := q.Seek(t.Context(), to, nil)
			expect(t, fmt.Sprintf("a seek to %+v is refused", to), err != nil, true)
		}
		expect(t, "requests", s.count("/"), 0)
	})
}
