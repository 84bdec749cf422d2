// These tests need the broker and the database that the program `run` starts.
package suite

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	_ "github.com/lib/pq"
	"regent.example/regent"
)

type job = regent.Job[int]

type stand struct {
	*testing.T
	client *regent.Client
	queue  *regent.Queue[int]
	db     *sql.DB

	mu    sync.Mutex
	calls [][]int
}

func newStand(t *testing.T, options regent.QueueOptions) *stand {
	t.Parallel()
	s := &stand{T: t}
	var err error
	s.client, err = regent.NewClient(&regent.Config{Timeout: 2 * time.Minute, Logger: slog.New(slog.NewTextHandler(t.Output(), nil))})
	s.must(err)
	s.db, err = sql.Open("postgres", os.Getenv("DATABASE_URL")+"?sslmode=disable")
	s.must(err)
	t.Cleanup(func() { s.must(errors.Join(s.client.Close(), s.db.Close())) })
	s.queue = regent.NewQueue[int](s.client, s.name())
	options.RetryDelay = time.Millisecond
	s.must(s.queue.Declare(t.Context(), &options))
	return s
}

func onBothKinds(t *testing.T, test func(s *stand, ordered bool)) {
	t.Parallel()
	for _, ordered := range []bool{true, false} {
		t.Run(fmt.Sprint("ordered-", ordered), func(t *testing.T) {
			test(newStand(t, regent.QueueOptions{Ordered: &ordered, RetryLimit: new(1)}), ordered)
		})
	}
}

func (s *stand) name() string { return strings.ReplaceAll(s.Name(), "/", "-") }

func (s *stand) must(err error) {
	s.Helper()
	if err != nil {
		s.Fatal(err)
	}
}

func (s *stand) expect(what string, got, want any) {
	s.Helper()
	if fmt.Sprint(got) != fmt.Sprint(want) {
		s.Errorf("%s: got %v, want %v", what, got, want)
	}
}

// push stores the payloads in one partition.
func (s *stand) push(payloads ...any) {
	var messages []regent.Message[any]
	for _, data := range payloads {
		messages = append(messages, regent.Message[any]{Data: data, Options: regent.PushOptions{ID: fmt.Sprint(data)}})
	}
	_, err := regent.NewQueue[any](s.client, s.name()).PushMany(s.Context(), messages)
	s.must(err)
}

// work runs until every job is complete or a dead letter. A batch size of 0 selects Work.
func (s *stand) work(o regent.WorkOptions, handler func(context.Context, []*job) error) {
	ctx, stop := context.WithTimeout(s.Context(), 2*time.Minute)
	var worker sync.WaitGroup
	defer worker.Wait()
	defer stop()
	recording := func(ctx context.Context, jobs []*job) error {
		var call []int
		for _, job := range jobs {
			call = append(call, job.Data)
		}
		s.mu.Lock()
		s.calls = append(s.calls, call)
		s.mu.Unlock()
		return handler(ctx, jobs)
	}
	if o.Group = "g"; o.Lease == 0 {
		o.Lease = 10 * time.Minute // A job that waits for its lease to expire fails the test.
	}
	worker.Go(func() {
		if o.BatchSize > 0 {
			s.expect("WorkBatch", s.queue.WorkBatch(ctx, recording, &o), nil)
		} else {
			s.expect("Work", s.queue.Work(ctx, func(ctx context.Context, one *job) error { return recording(ctx, []*job{one}) }, &o), nil)
		}
	})
	for depth := (struct{ Pending int }{1}); depth.Pending > 0; time.Sleep(50 * time.Millisecond) {
		s.must(s.client.Request(ctx, "GET", "/api/v1/resources/queues/"+s.name()+"/depth?group=g", nil, &depth))
	}
}

func (s *stand) deadLetters() map[string]string {
	var page struct {
		Messages []struct{ TransactionID, ErrorMessage string }
	}
	s.must(s.client.Request(s.Context(), "GET", "/api/v1/dlq?queue="+s.name(), nil, &page))
	letters := map[string]string{}
	for _, letter := range page.Messages {
		letters[letter.TransactionID] = letter.ErrorMessage
	}
	return letters
}

func (s *stand) runs(n int) (count int) {
	for _, call := range s.calls {
		if slices.Contains(call, n) {
			count++
		}
	}
	return count
}

// inTx commits or rolls back after body, and returns the error of body.
func (s *stand) inTx(commit bool, body func(regent.Tx) error) error {
	tx, err := s.db.Begin()
	if err != nil {
		return err
	}
	defer tx.Rollback()
	if err := body(regent.SQL(tx)); err != nil || !commit {
		return err
	}
	return tx.Commit()
}

func has(jobs []*job, n int) bool {
	return slices.ContainsFunc(jobs, func(one *job) bool { return one.Data == n })
}

func TestAFailingBatchIsHalved(t *testing.T) {
	onBothKinds(t, func(s *stand, ordered bool) {
		s.push(0, 1, 2, 3, 4, 5, 6, 7)
		s.work(regent.WorkOptions{BatchSize: 8}, func(_ context.Context, jobs []*job) error {
			defer func() { jobs[0].Data = -1 }() // The halves must not see this.
			if has(jobs, 2) && len(jobs) > 2 {
				panic("bad")
			} else if has(jobs, 2) {
				return regent.DeadLetter(errors.New("bad"))
			}
			return nil
		})
		rest := map[bool]string{true: "[3 4 5 6 7]", false: "[3] [4 5 6 7]"}[ordered]
		s.expect("calls", s.calls, "[[0 1 2 3 4 5 6 7] [0 1 2 3] [0 1] [2 3] [2] "+rest+"]")
		s.expect("dead letters", s.deadLetters(), "map[2:DeadLetter: bad]")
	})
}

func TestAQueueWithoutRetriesRunsNoJobTwice(t *testing.T) {
	s := newStand(t, regent.QueueOptions{Ordered: new(false), RetryLimit: new(0)})
	s.push(0, 1)
	s.work(regent.WorkOptions{BatchSize: 8}, func(context.Context, []*job) error { return errors.New("bad") })
	s.expect("calls and dead letters", []any{s.calls, s.deadLetters()}, "[[[0 1]] map[0:bad 1:bad]]")
}

func TestABadPayloadOrFailAffectsOneJob(t *testing.T) {
	onBothKinds(t, func(s *stand, _ bool) {
		s.push(0, "text", 2, 3, 4)
		s.work(regent.WorkOptions{BatchSize: 8}, func(_ context.Context, jobs []*job) error {
			for _, one := range jobs {
				if one.Data == 3 {
					one.Fail(fmt.Errorf("wrapped: %w", regent.DeadLetter(errors.New("bad"))))
				}
			}
			return nil
		})
		letters := s.deadLetters()
		s.expect("dead letters", []any{len(letters), letters["3"], strings.Contains(letters["text"], "cannot unmarshal")}, "[2 wrapped: DeadLetter: bad true]")
		s.expect("runs", []int{s.runs(0), s.runs(2), s.runs(3)}, []int{1, 1, 1})
	})
}

type touchy int

func (n *touchy) UnmarshalJSON(data []byte) error {
	if string(data) == "1" {
		panic("one")
	}
	return json.Unmarshal(data, (*int)(n))
}

func TestAPayloadThatCannotBeDecodedSparesTheRestOfItsPop(t *testing.T) {
	s := newStand(t, regent.QueueOptions{Ordered: new(false), RetryLimit: new(0)})
	s.push(1, "text", 3)
	ctx, stop := context.WithTimeout(s.Context(), 2*time.Minute)
	defer stop()
	var received touchy
	s.must(regent.NewQueue[touchy](s.client, s.name()).Work(ctx, func(_ context.Context, one *regent.Job[touchy]) error {
		for received = one.Data; len(s.deadLetters()) < 2 && ctx.Err() == nil; {
			time.Sleep(50 * time.Millisecond)
		}
		stop()
		return nil
	}, &regent.WorkOptions{Concurrency: 3}))
	letters := s.deadLetters()
	s.expect("outcomes", []any{received, letters["1"], strings.Contains(letters["text"], "cannot unmarshal")}, "[3 panic: one true]")
}

func TestAnIgnoredErrorOfAnAckCompletesNothing(t *testing.T) {
	onBothKinds(t, func(s *stand, _ bool) {
		s.push(0)
		s.work(regent.WorkOptions{}, func(ctx context.Context, jobs []*job) error {
			ended, cancel := context.WithCancel(ctx)
			cancel()
			_ = s.inTx(true, func(tx regent.Tx) error { return jobs[0].Ack(ended, tx) })
			return nil
		})
		s.expect("dead letters", s.deadLetters(), "map[0:regent: ack in a transaction: context canceled]")
	})
}

func TestAPanicOrGoexitFailsItsJob(t *testing.T) {
	onBothKinds(t, func(s *stand, _ bool) {
		s.push(0, 1, 2, 3)
		s.work(regent.WorkOptions{}, func(_ context.Context, jobs []*job) error {
			switch jobs[0].Data {
			case 0:
				panic("oops")
			case 1:
				runtime.Goexit()
			case 2:
				return (*regent.StatusError)(nil)
			}
			return nil
		})
		s.expect("dead letters", s.deadLetters(), "map[0:panic: oops 1:the handler called runtime.Goexit 2:<nil>]")
		s.expect("runs", []int{s.runs(0), s.runs(1), s.runs(3)}, []int{2, 2, 1})
	})
}

func TestAnIgnoredRollbackCompletesNothing(t *testing.T) {
	onBothKinds(t, func(s *stand, _ bool) {
		for n := range 30 {
			s.push(n)
		}
		var committed []int
		s.work(regent.WorkOptions{Lease: 10 * time.Second}, func(ctx context.Context, jobs []*job) error {
			one := jobs[0]
			commits := one.Data != 20 || one.Attempt > 1
			if err := s.inTx(commits, func(tx regent.Tx) error { return one.Ack(ctx, tx) }); err != nil || !commits {
				return err
			}
			committed = append(committed, one.Data)
			return nil
		})
		s.expect("commits", []int{len(committed), s.runs(20), len(s.deadLetters())}, []int{30, 2, 0})
	})
}

func TestAnAckThatWouldSkipAJobIsRefused(t *testing.T) {
	s := newStand(t, regent.QueueOptions{})
	s.push(0, 1, 2, 3)
	var stale *job
	s.work(regent.WorkOptions{BatchSize: 8}, func(ctx context.Context, jobs []*job) error {
		ack := func(jobs []*job) error {
			return s.inTx(true, func(tx regent.Tx) error { return regent.AckBatch(ctx, tx, jobs) })
		}
		if stale != nil {
			s.expect("the ack of an earlier call's job is refused", ack([]*job{stale}) != nil, true)
			return ack(jobs)
		}
		stale = jobs[3]
		s.expect("an ack with a gap is refused", ack(jobs[3:]) != nil, true)
		s.expect("Job.Ack is refused", s.inTx(true, func(tx regent.Tx) error { return jobs[2].Ack(ctx, tx) }) != nil, true)
		s.expect("the ack of a failed job is refused", ack(jobs[:3]) != nil, true)
		return ack(jobs[:2])
	})
	s.expect("calls", s.calls, "[[0 1 2 3] [2] [3]]")
}

func TestAnErrorAfterTheCommitRepeatsNoCommittedJob(t *testing.T) {
	onBothKinds(t, func(s *stand, _ bool) {
		s.push(0, 1, 2)
		s.work(regent.WorkOptions{BatchSize: 8}, func(ctx context.Context, jobs []*job) error {
			if !has(jobs, 0) {
				return nil
			}
			return errors.Join(s.inTx(true, func(tx regent.Tx) error { return regent.AckBatch(ctx, tx, jobs[:2]) }), regent.DeadLetter(nil))
		})
		s.expect("calls and dead letters", []any{s.calls, s.deadLetters()}, "[[[0 1 2] [2]] map[]]")
	})
}

func TestALateAckIsALostLease(t *testing.T) {
	s := newStand(t, regent.QueueOptions{})
	s.push(0)
	var late error
	s.work(regent.WorkOptions{}, func(ctx context.Context, jobs []*job) error {
		err := s.client.Request(ctx, "POST", "/api/v1/consumer-groups/g/queues/"+s.name()+"/seek", map[string]bool{"toEnd": true}, nil)
		late = errors.Join(err, s.inTx(true, func(tx regent.Tx) error { return jobs[0].Ack(ctx, tx) }))
		return late
	})
	s.expect(fmt.Sprint(late, " is ErrLeaseLost"), errors.Is(late, regent.ErrLeaseLost), true)
}

func TestAPushNeedsAnOpenTransactionOfTheClientsTenant(t *testing.T) {
	s := newStand(t, regent.QueueOptions{})
	other, err := regent.NewClient(&regent.Config{Header: http.Header{"x-queen-tenant": {"11111111-1111-1111-1111-111111111111"}}})
	s.must(err)
	defer other.Close()
	var ended regent.Tx
	err = s.inTx(true, func(tx regent.Tx) error {
		ended = tx
		return regent.NewQueue[int](other, s.name()).PushTx(s.Context(), tx, 1, nil)
	})
	s.expect(fmt.Sprint(err, " names the tenant"), strings.Contains(fmt.Sprint(err), "acts for tenant"), true)
	s.expect("a push after the end", errors.Is(s.queue.PushTx(s.Context(), ended, 1, nil), sql.ErrTxDone), true)
}

func TestDelaysAndRetentionReachTheBroker(t *testing.T) {
	s := newStand(t, regent.QueueOptions{CompletedRetention: time.Hour, DedupWindow: time.Minute, Other: map[string]any{"leaseTime": 90 * time.Second}})
	var queue struct{ Options map[string]any }
	s.must(s.client.Request(s.Context(), "GET", "/api/v1/resources/queues/"+s.name(), nil, &queue))
	o := queue.Options
	s.expect("options", []any{o["retentionEnabled"], o["completedRetentionSeconds"], o["dedupWindowSeconds"], o["leaseTime"]}, "[true 3600 60 90]")
	s.expect("an unknown option is refused", s.queue.Declare(s.Context(), &regent.QueueOptions{Other: map[string]any{"retries": 1}}) != nil, true)

	for _, later := range []regent.PushOptions{{Delay: time.Hour}, {Delay: time.Hour, Headers: map[string]string{"k": "v"}}} {
		_, err := s.queue.Push(s.Context(), 1, &later)
		s.must(errors.Join(err, s.inTx(true, func(tx regent.Tx) error { return s.queue.PushTx(s.Context(), tx, 1, &later) })))
	}
	ctx, cancel := context.WithTimeout(s.Context(), 2*time.Minute)
	defer cancel()
	for timers := (struct{ Rows []any }{}); len(timers.Rows) < 4; time.Sleep(50 * time.Millisecond) {
		s.must(s.client.Request(ctx, "GET", "/api/v1/timers/"+s.name(), nil, &timers))
	}
}
