package regent_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"regent.example/regent"
)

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

func TestAHandlerMayCloseItsClient(t *testing.T) {
	scripted(t, regent.Config{}, func(t *testing.T, s *script, client *regent.Client, q *regent.Queue[int]) {
		s.deliver(2, "")
		began := time.Now()
		expect(t, "Work", q.Work(t.Context(), func(ctx context.Context, job *regent.Job[int]) error {
			q.PushAsync(ctx, job.Data, nil)
			return client.Close()
		}, nil), regent.ErrClosed)
		expect(t, "Close and what is stored", []any{client.Close(), s.stored}, "[<nil> [1]]")
		expect(t, "Work has ended soon", time.Since(began) < 2*time.Second, true)
		expect(t, "the job was completed", len(s.sent("ack")) == 1 && !strings.Contains(s.sent("ack")[0], "status"), true)
	})
}

func TestALeaseIsRenewedWhileItsJobArrives(t *testing.T) {
	scripted(t, regent.Config{}, func(t *testing.T, s *script, _ *regent.Client, q *regent.Queue[int]) {
		s.deliver(0, "")
		others := s.respond
		s.respond = func(r *http.Request, body []byte) (*http.Response, error) {
			if r.Method != "GET" || s.count("pop") > 1 {
				return others(r, body)
			}
			reader, writer := io.Pipe()
			go func() {
				defer writer.Close()
				io.WriteString(writer, `{"leaseId":"l","leaseSeconds":30,"messages":[`)
				for range 100 {
					time.Sleep(time.Second)
					io.WriteString(writer, " ")
				}
				io.WriteString(writer, `{"transactionId":"j","attempt":1,"data":7}],"retryLimit":null,"ordered":true}`)
			}()
			context.AfterFunc(r.Context(), func() { reader.CloseWithError(r.Context().Err()) })
			return &http.Response{StatusCode: 200, Body: reader}, nil
		}
		var ran []int
		handler := func(_ context.Context, job *regent.Job[int]) error { ran = append(ran, job.Data); return nil }
		expect(t, "Work and its jobs", []any{q.Work(workFor(t, 2*time.Minute), handler, nil), ran}, "[<nil> [7]]")
	})
}

func TestTheWorkersRetryPolicyTravelsWithPopsAndNacks(t *testing.T) {
	for _, c := range []struct {
		options     regent.WorkOptions
		query, nack []string
	}{
		{regent.WorkOptions{}, []string{"keepOrder=true", "fallbackMaxDeliveries=5"}, []string{`"fallbackDelayMs":2000`, `"keepOrder":true}`}},
		{
			regent.WorkOptions{RetryLimit: new(regent.Unlimited), RetryDelays: []time.Duration{4 * time.Millisecond}, MaxDeliveries: new(0)},
			[]string{"retryLimit=unlimited", "deliveryLimit=0", "fallbackMaxDeliveries=0"}, []string{`"delayMs":4,`, `"retryLimit":"unlimited"`},
		},
		{regent.WorkOptions{RetryLimit: new(0), RetryDelays: []time.Duration{}}, []string{"retryLimit=0"}, []string{`"delayMs":0,`, `"retryLimit":0`}},
	} {
		scripted(t, regent.Config{}, func(t *testing.T, s *script, _ *regent.Client, q *regent.Queue[int]) {
			s.deliver(1, "")
			q.Work(workFor(t, time.Second), func(context.Context, *regent.Job[int]) error { return errors.New("bad") }, &c.options)
			expectText(t, "the pop", s.requests[0].URL, c.query...)
			expectText(t, "the nack", s.sent("ack"), c.nack...)
		})
	}
}

func TestAMessagesOwnRetryLimitOutranksThatOfItsPop(t *testing.T) {
	for _, c := range []struct {
		ofPop, own string
		isLast     bool
	}{{"3", "", true}, {"null", "", false}, {"3", `"retryLimit": null,`, false}, {"null", `"retryLimit": 3,`, true}} {
		scripted(t, regent.Config{}, func(t *testing.T, s *script, _ *regent.Client, q *regent.Queue[int]) {
			s.deliverOnce(strings.Replace(popped(1, `"retryLimit": `+c.ofPop+","), `"attempt": 1,`, c.own+`"failures": 3,`, 1))
			var isLast []bool
			q.Work(workFor(t, time.Second), func(_ context.Context, job *regent.Job[int]) error {
				isLast = append(isLast, job.LastAttempt)
				return nil
			}, nil)
			expect(t, fmt.Sprintf("LastAttempt for %+v", c), isLast, []bool{c.isLast})
		})
	}
}

func TestOnlyAWorkerWithoutAStartIsGuarded(t *testing.T) {
	scripted(t, regent.Config{}, func(t *testing.T, s *script, _ *regent.Client, q *regent.Queue[int]) {
		s.respond = func(r *http.Request, _ []byte) (*http.Response, error) {
			if !r.URL.Query().Has("guardStart") {
				return nil, nil
			} else if s.count("pop") == 1 {
				time.Sleep(5 * time.Second)
				return reply(503, `{"error": "starting"}`)
			}
			return reply(409, `{"error": "finished jobs"}`)
		}
		expectText(t, "the error", q.Work(t.Context(), succeed, nil), "WorkOptions.Start", "409")
		expectText(t, "the second attempt", s.requests[1].URL, "workerAgeMs=5")
		expect(t, "Work with a start", q.Work(workFor(t, time.Second), succeed, &regent.WorkOptions{Start: regent.StartAll}), nil)
	})
}

func TestAnOldBrokersJobsAreHandedBack(t *testing.T) {
	for _, field := range []string{`"leaseSeconds": 30,`, `"retryLimit": 3,`} {
		scripted(t, regent.Config{}, func(t *testing.T, s *script, _ *regent.Client, q *regent.Queue[int]) {
			s.respond = func(r *http.Request, _ []byte) (*http.Response, error) {
				if r.Method != "GET" {
					return nil, nil
				}
				return reply(200, strings.Replace(popped(1, ""), field, "", 1))
			}
			expectText(t, "the error", q.Work(t.Context(), succeed, nil), "needs Regent 0.8.0")
			expectText(t, "the nack", s.sent("ack"), `"status":"retry"`, `"started":false`)
		})
	}
}

func TestUntilEmptyBelievesOnlyTheBroker(t *testing.T) {
	for _, c := range []struct {
		responses []string // the last one repeats
		want      any
	}{
		{[]string{"arriving", "none"}, nil}, {[]string{"waiting"}, regent.ErrJobsPending}, {[]string{""}, regent.ErrJobsPending},
		{[]string{"arriving"}, regent.ErrJobsPending}, {[]string{"outage"}, regent.ErrUnavailable},
	} {
		scripted(t, regent.Config{}, func(t *testing.T, s *script, _ *regent.Client, q *regent.Queue[int]) {
			s.respond = func(*http.Request, []byte) (*http.Response, error) {
				unfinished := c.responses[min(s.count("pop"), len(c.responses))-1]
				if unfinished == "outage" {
					return reply(503, `{"error": "no database"}`)
				}
				return reply(200, `{"messages": [], "unfinished": "`+unfinished+`"}`)
			}
			expect(t, fmt.Sprint("Work after ", c.responses), q.Work(t.Context(), succeed, &regent.WorkOptions{UntilEmpty: true}), c.want)
		})
	}
}

func TestAJobNamesItsProducer(t *testing.T) {
	scripted(t, regent.Config{}, func(t *testing.T, s *script, _ *regent.Client, q *regent.Queue[int]) {
		s.deliverOnce(strings.Replace(popped(1, ""), `"attempt": 1,`, `"producerSub": "shop",`, 1))
		var producer string
		q.Work(workFor(t, time.Second), func(_ context.Context, job *regent.Job[int]) error { producer = job.ProducerSub; return nil }, nil)
		expect(t, "the producer", producer, "shop")
	})
}

func TestTheFirstRenewalComesAThirdOfTheLeaseAfterTheJob(t *testing.T) {
	for duration, renewals := range map[time.Duration]int{9 * time.Second: 0, 11 * time.Second: 1} {
		scripted(t, regent.Config{}, func(t *testing.T, s *script, _ *regent.Client, q *regent.Queue[int]) {
			s.deliver(1, "")
			respond := s.respond
			s.respond = func(r *http.Request, body []byte) (*http.Response, error) {
				if r.Method == "GET" {
					time.Sleep(9 * time.Second)
				}
				return respond(r, body)
			}
			q.Work(workFor(t, time.Minute), func(context.Context, *regent.Job[int]) error { time.Sleep(duration); return nil }, nil)
			expect(t, fmt.Sprint("renewals for a job of ", duration), s.count("extend"), renewals)
		})
	}
}
