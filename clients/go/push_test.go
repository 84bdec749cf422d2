package regent_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"regent.example/regent"
)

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
		expect(t, "accepted pushes", len(accepted), 13) // Each has 80 bytes.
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

func TestCloseReportsPushesThatItCouldNotSend(t *testing.T) {
	scripted(t, regent.Config{}, func(t *testing.T, s *script, client *regent.Client, q *regent.Queue[int]) {
		s.respond = func(r *http.Request, _ []byte) (*http.Response, error) { return hang(r) }
		q.PushAsync(t.Context(), 1, nil)
		expect(t, "Close", client.Close(), regent.ErrUnavailable)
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

func TestAPushThatWasNotSpooledIsSentAgain(t *testing.T) {
	scripted(t, regent.Config{}, func(t *testing.T, s *script, _ *regent.Client, q *regent.Queue[int]) {
		s.respond = func(*http.Request, []byte) (*http.Response, error) {
			switch s.count("push") {
			case 1:
				return reply(503, `{"error": "no database", "code": "not_spooled"}`)
			case 2:
				return reply(201, `[{"status": "duplicate"}, {"status": "failed", "code": "not_spooled", "error": "no database"}]`)
			}
			return nil, nil
		}
		results, err := q.PushMany(t.Context(), []regent.Message[int]{{1, regent.PushOptions{ID: "a"}}, {2, regent.PushOptions{ID: "b"}}})
		expect(t, "the results", []any{results, err, s.stored}, "[[{a duplicate} {b queued}] <nil> [2]]")
		expectText(t, "the last request", s.sent("push")[2], `"spoolOrdered":false`, `"transactionId":"b"`)
	})
}

func TestAPushThatIsNeverSpooledFailsThoseBehindIt(t *testing.T) {
	scripted(t, regent.Config{}, func(t *testing.T, s *script, _ *regent.Client, q *regent.Queue[int]) {
		s.respond = func(*http.Request, []byte) (*http.Response, error) {
			return reply(201, `[{"status": "failed", "code": "not_spooled", "error": "push maintenance"}]`)
		}
		q.PushAsync(t.Context(), 1, nil)
		synctest.Wait()
		_, err := q.Push(t.Context(), 2, nil)
		expect(t, "the error", err, regent.ErrUnavailable)
		expectText(t, "the error", err, "push maintenance")
		expect(t, "the second push was sent", strings.Contains(fmt.Sprint(s.sent("push")), `"payload":2`), false)
	})
}

func TestSpoolOrderedOmitsTheField(t *testing.T) {
	scripted(t, regent.Config{SpoolOrdered: true}, func(t *testing.T, s *script, _ *regent.Client, q *regent.Queue[int]) {
		q.Push(t.Context(), 1, nil)
		expect(t, "the request has the field", strings.Contains(s.sent("push")[0], "spoolOrdered"), false)
	})
}

func TestAPushThatHasTimedOutIsNotSentAgain(t *testing.T) {
	scripted(t, regent.Config{}, func(t *testing.T, s *script, client *regent.Client, q *regent.Queue[int]) {
		returnsAt := time.Now().Add(3 * time.Second)
		s.respond = func(*http.Request, []byte) (*http.Response, error) {
			if time.Now().Before(returnsAt) {
				return nil, &net.OpError{Op: "dial", Err: syscall.ECONNREFUSED}
			}
			return nil, nil
		}
		for n := range 10 {
			if n == 5 {
				q.PushAsync(t.Context(), 100, nil)
			}
			_, err := q.Push(workFor(t, 200*time.Millisecond), n, nil)
			expect(t, "the error", err, context.DeadlineExceeded)
		}
		expect(t, "Close and what is stored", []any{client.Close(), s.stored}, "[<nil> [100]]")
	})
}

func TestAPushThatTimesOutWhileItsConnectionIsMadeIsNotSent(t *testing.T) {
	var received atomic.Int32
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		received.Add(1)
		io.WriteString(w, `[{"status": "queued"}]`)
	}))
	defer server.Close()
	ctx, giveUp := context.WithCancel(t.Context())
	gaveUp := make(chan struct{})
	client := newClient(t, regent.Config{URLs: []string{server.URL}, Transport: &http.Transport{Dial: func(network, address string) (net.Conn, error) {
		giveUp()
		<-gaveUp
		return net.Dial(network, address)
	}}})
	_, err := regent.NewQueue[int](client, "q").Push(ctx, 1, nil)
	close(gaveUp)
	expect(t, "the push, Close and the requests", []any{err, client.Close(), received.Load()}, "[context canceled <nil> 0]")
}

func TestFlushAndCloseReportFailuresThatNobodyHasSeen(t *testing.T) {
	scripted(t, regent.Config{}, func(t *testing.T, s *script, client *regent.Client, q *regent.Queue[int]) {
		s.respond = func(_ *http.Request, body []byte) (*http.Response, error) {
			if bytes.Contains(body, []byte(`"payload":0`)) {
				return reply(502, "Bad Gateway")
			}
			return nil, nil
		}
		q.PushAsync(t.Context(), 1, nil)
		expect(t, "Flush and what is stored", []any{client.Flush(t.Context()), s.stored}, "[<nil> [1]]")

		q.PushAsync(t.Context(), 0, nil)
		expect(t, "a Flush that gives up", client.Flush(workFor(t, time.Second)), context.DeadlineExceeded)
		var flushes sync.WaitGroup
		for range 2 {
			flushes.Go(func() { expect(t, "a concurrent Flush", client.Flush(t.Context()), regent.ErrUnavailable) })
		}
		flushes.Wait()

		pending, _ := q.PushAsync(t.Context(), 0, nil)
		pending.Wait(t.Context())
		expect(t, "Flush after the failures were returned", client.Flush(t.Context()), nil)

		q.PushAsync(t.Context(), 0, nil)
		time.Sleep(time.Minute)
		expect(t, "Close", client.Close(), regent.ErrUnavailable)
	})
}

func TestMessageHeadersComeFromTheCallersContext(t *testing.T) {
	type key struct{}
	headersOf := func(ctx context.Context) map[string]string {
		return map[string]string{"traceparent": ctx.Value(key{}).(string)}
	}
	scripted(t, regent.Config{MessageHeaders: headersOf}, func(t *testing.T, s *script, _ *regent.Client, q *regent.Queue[int]) {
		ctx := context.WithValue(t.Context(), key{}, "caller")
		q.PushMany(ctx, []regent.Message[int]{{Data: 1}, {2, regent.PushOptions{Headers: map[string]string{"TraceParent": "own"}}}})
		expectText(t, "the request", s.sent("push"), `"headers":{"traceparent":"caller"}`, `"headers":{"TraceParent":"own"}`)
	})
}
