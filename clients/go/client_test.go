package regent_test

// These tests run on synctest's clock against a scripted transport, so they can count requests exactly, and fail if a goroutine leaks.
// tests/clients/go has those with a real broker.

import (
	"bytes"
	"context"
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
	s.requests = append(s.requests, r)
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

func TestCallersThatAwaitTheirPushesNeverWaitForCompany(t *testing.T) {
	for _, callers := range []int{1, 2, 5, 100} {
		scripted(t, regent.Config{}, func(t *testing.T, s *script, _ *regent.Client, q *regent.Queue[int]) {
			var group sync.WaitGroup
			began := time.Now()
			for range callers {
				group.Go(func() {
					for range 50 {
						q.Push(t.Context(), 1, nil)
					}
				})
			}
			group.Wait()
			// Only the last request can wait in vain, for callers that have finished.
			expect(t, "a request was nearly always under way", time.Since(began) <= time.Duration(s.count("push")+6)*roundTrip, true)
			expect(t, "requests were shared", s.count("push") <= 100, true)
		})
	}
}

func TestAStreamSharesARequestEverySixMilliseconds(t *testing.T) {
	scripted(t, regent.Config{}, func(t *testing.T, s *script, client *regent.Client, q *regent.Queue[int]) {
		for n := range 1200 {
			q.PushAsync(t.Context(), n, nil)
			time.Sleep(500 * time.Microsecond)
		}
		expect(t, "Close", client.Close(), nil)
		expect(t, "stored in order", len(s.stored) == 1200 && slices.IsSorted(s.stored), true)
		expect(t, fmt.Sprint(s.count("push"), " requests are about 100"), s.count("push") <= 110, true)
	})
}

func TestAnOutageBoundsAndFailsTheWaitingPushes(t *testing.T) {
	scripted(t, regent.Config{MaxWaitingBytes: 1000}, func(t *testing.T, s *script, client *regent.Client, q *regent.Queue[int]) {
		s.respond = func(_ *http.Request, body []byte) (*http.Response, error) {
			if bytes.Contains(body, []byte(`"queue":"q"`)) {
				return reply(429, `{"error": "the queue is full"}`)
			}
			return nil, nil
		}
		time.AfterFunc(time.Second, func() {
			_, err := regent.NewQueue[int](client, "other").Push(t.Context(), 7, nil)
			expect(t, "a push to another queue", err, nil)
		})
		var accepted []*regent.Pending
		pending, err := q.PushAsync(t.Context(), 0, nil)
		for ; err == nil; pending, err = q.PushAsync(t.Context(), 0, nil) {
			accepted = append(accepted, pending)
		}
		expect(t, "the blocked push", err, regent.ErrUnavailable)
		expect(t, "accepted pushes", len(accepted), 11) // Each has 95 bytes.
		for _, pending := range accepted {
			result, err := pending.Wait(t.Context())
			refusal, _ := errors.AsType[*regent.StatusError](err)
			expect(t, "the ID and the status", []int{len(result.ID), refusal.Status}, []int{36, 429})
		}
		synctest.Wait()
		expect(t, "stored", s.stored, []int{7})
		expect(t, "logged", strings.Contains(s.log.String(), "retrying") && strings.Contains(s.log.String(), "pushes failed"), true)
	})
}

func TestACancelledPushIsWithdrawn(t *testing.T) {
	scripted(t, regent.Config{}, func(t *testing.T, s *script, client *regent.Client, q *regent.Queue[int]) {
		q.PushAsync(t.Context(), 1, nil)
		synctest.Wait()
		ctx, cancel := context.WithTimeout(t.Context(), roundTrip/2)
		defer cancel()
		_, err := q.Push(ctx, 2, nil)
		expect(t, "the error", err, context.DeadlineExceeded)
		q.PushAsync(t.Context(), 3, nil)
		expect(t, "Close, twice", errors.Join(client.Close(), client.Close()), nil)
		expect(t, "stored", s.stored, []int{1, 3})
		_, err = q.Push(t.Context(), 4, nil)
		expect(t, "a push after Close", err, regent.ErrClosed)
		expect(t, "a request after Close", client.Request(t.Context(), "GET", "/health", nil, nil), regent.ErrClosed)
	})
}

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

func TestCloseReportsPushesThatItCouldNotSend(t *testing.T) {
	scripted(t, regent.Config{}, func(t *testing.T, s *script, client *regent.Client, q *regent.Queue[int]) {
		s.respond = func(r *http.Request, _ []byte) (*http.Response, error) { return hang(r) }
		q.PushAsync(t.Context(), 1, nil)
		expect(t, "Close", client.Close(), regent.ErrUnavailable)
	})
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

func workFor(t *testing.T, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), d)
	t.Cleanup(cancel)
	return ctx
}

func TestAcksWaitOnlyIfTheBrokerAllowsIt(t *testing.T) {
	for fields, limits := range map[string][2]int{`"acksMayWait": true,`: {10, 12}, "": {50, 100}} {
		scripted(t, regent.Config{}, func(t *testing.T, s *script, _ *regent.Client, q *regent.Queue[int]) {
			s.deliver(100, fields)
			expect(t, "Work", q.Work(workFor(t, time.Second), succeed, nil), nil)
			n := s.count("ack/batch")
			expect(t, fmt.Sprint(n, " requests are within ", limits), limits[0] <= n && n <= limits[1], true)
		})
	}
}

func TestAWaitingBatchSharesItsRenewals(t *testing.T) {
	scripted(t, regent.Config{}, func(t *testing.T, s *script, _ *regent.Client, q *regent.Queue[int]) {
		s.deliver(500, "")
		var sizes []int
		handler := func(_ context.Context, jobs []*regent.Job[int]) error { sizes = append(sizes, len(jobs)); return nil }
		expect(t, "Work", q.WorkBatch(workFor(t, 70*time.Second), handler, &regent.WorkOptions{BatchSize: 1000, BatchWait: time.Minute}), nil)
		expect(t, "batches", sizes, []int{500})
		expect(t, fmt.Sprint(s.count("extend"), " renewals are few"), s.count("extend") <= 12, true)
	})
}

func TestShutdownKeepsTheHandlersContextUntilItsDeadline(t *testing.T) {
	scripted(t, regent.Config{}, func(t *testing.T, s *script, _ *regent.Client, q *regent.Queue[int]) {
		s.deliver(2, "")
		type key struct{}
		began, released := time.Now(), make(chan struct{})
		defer close(released)
		err := q.Work(context.WithValue(workFor(t, time.Second), key{}, "kept"), func(ctx context.Context, job *regent.Job[int]) error {
			<-ctx.Done()
			expect(t, "the interruption", []any{context.Cause(ctx), time.Since(began), ctx.Value(key{})}, []any{regent.ErrShutdown, "26s", "kept"})
			if job.Data == 2 {
				<-released
			}
			return nil
		}, &regent.WorkOptions{Concurrency: 2})
		expect(t, "Work", err, nil)
		expect(t, "Work has abandoned the stuck handler", time.Since(began) < 31*time.Second, true)
		expect(t, "hand-backs", s.count("ack/batch"), 2)
	})
}

func TestCloseDrainsWorkersBeforeItRefusesTheirPushes(t *testing.T) {
	scripted(t, regent.Config{}, func(t *testing.T, s *script, client *regent.Client, q *regent.Queue[int]) {
		s.deliver(1, "")
		time.AfterFunc(time.Second, func() { client.Close() })
		expect(t, "Work", q.Work(t.Context(), func(ctx context.Context, _ *regent.Job[int]) error {
			time.Sleep(2 * time.Second)
			_, err := q.Push(ctx, 5, nil)
			return err
		}, nil), regent.ErrClosed)
		expect(t, "stored", s.stored, []int{5})
	})
}

func TestASlowResponseIsHandedBackAndShrinksTheNextPop(t *testing.T) {
	scripted(t, regent.Config{}, func(t *testing.T, s *script, _ *regent.Client, q *regent.Queue[int]) {
		s.respond = func(r *http.Request, _ []byte) (*http.Response, error) {
			if r.Method != "GET" || s.count("pop") > 1 {
				return nil, nil
			}
			time.Sleep(5 * time.Second)
			return reply(200, popped(1, `"leaseSeconds": 4,`))
		}
		runs := 0
		expect(t, "Work", q.Work(workFor(t, 10*time.Second), func(context.Context, *regent.Job[int]) error { runs++; return nil }, nil), nil)
		expect(t, "runs, hand-backs and smaller pops", []int{runs, s.count("ack/batch"), s.count("maxBytes=262144")}, []int{0, 1, 1})
	})
}

func TestAWorkerOutlastsAProxyButNotARefusal(t *testing.T) {
	scripted(t, regent.Config{}, func(t *testing.T, s *script, _ *regent.Client, q *regent.Queue[int]) {
		statuses := []int{404, 200, 403, 302, 401}
		s.respond = func(*http.Request, []byte) (*http.Response, error) {
			return reply(statuses[s.count("pop")-1], "<html>")
		}
		expect(t, "Work", q.Work(t.Context(), succeed, nil), regent.ErrUnauthorized)
		expect(t, "pops", s.count("pop"), len(statuses))
	})
}

func TestBadInputIsRefusedWithoutARequest(t *testing.T) {
	for _, config := range []regent.Config{{URLs: []string{"localhost:6632"}}, {Timeout: -1}, {Header: http.Header{"A": {"\n"}}}} {
		_, err := regent.NewClient(&config)
		expect(t, fmt.Sprintf("%+v is refused", config), err != nil, true)
	}
	scripted(t, regent.Config{}, func(t *testing.T, s *script, client *regent.Client, q *regent.Queue[int]) {
		for _, o := range []regent.WorkOptions{{Lease: 30}, {Concurrency: -1}, {BatchSize: 5}, {Start: regent.StartNew}, {Start: "later"}} {
			expect(t, fmt.Sprintf("%+v is refused", o), q.Work(t.Context(), succeed, &o) != nil, true)
		}
		for _, o := range []regent.PushOptions{{ID: "\xff"}, {Partition: "\xff"}} {
			_, err := q.Push(t.Context(), 1, &o)
			expect(t, fmt.Sprintf("%+v is refused", o), err != nil, true)
		}
		for _, name := range []string{"", "\xff"} {
			_, err := regent.NewQueue[int](client, name).Push(t.Context(), 1, nil)
			expect(t, fmt.Sprintf("the queue %q is refused", name), err != nil, true)
		}
		_, err := regent.NewQueue[float64](client, "q").Push(t.Context(), math.NaN(), nil)
		expect(t, "NaN is refused", err != nil, true)
		expect(t, "requests", s.count("/"), 0)
	})
}

func TestAnOversizedPushIsNoOutage(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Expect") == "" {
			panic(http.ErrAbortHandler) // The response is lost when the connection closes during the upload.
		}
		w.WriteHeader(http.StatusRequestEntityTooLarge)
	}))
	defer server.Close()
	client, err := regent.NewClient(&regent.Config{URLs: []string{server.URL}})
	expect(t, "NewClient", err, nil)
	defer client.Close()
	_, err = regent.NewQueue[string](client, "q").Push(t.Context(), strings.Repeat("x", 2<<20), nil)
	expect(t, "Push", err, regent.ErrTooLarge)
}
