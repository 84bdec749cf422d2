package suite

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"regent.example/regent"
)

// drain returns the jobs that a group has not finished.
func drain[T any](s *stand, queue *regent.Queue[T], group string) (jobs []*regent.Job[T]) {
	s.Helper()
	s.must(queue.Work(s.Context(), func(_ context.Context, one *regent.Job[T]) error {
		jobs = append(jobs, one)
		return nil
	}, &regent.WorkOptions{Group: group, Start: regent.StartAll, UntilEmpty: true}))
	return jobs
}

func payloads[T any](jobs []*regent.Job[T]) (data []T) {
	for _, one := range jobs {
		data = append(data, one.Data)
	}
	return data
}

func TestUntilEmptyRunsFollowingJobsAndAShortBatch(t *testing.T) {
	onBothKinds(t, func(s *stand, _ bool) {
		s.push(0)
		var ran []int
		options := &regent.WorkOptions{UntilEmpty: true, BatchWait: time.Hour}
		handler := func(ctx context.Context, jobs []*job) (err error) {
			if ran = append(ran, payloads(jobs)...); len(ran) < 3 {
				_, err = s.queue.Push(ctx, len(ran), nil)
			}
			return err
		}
		s.expect("WorkBatch and its jobs", []any{s.queue.WorkBatch(s.Context(), handler, options), ran}, "[<nil> [0 1 2]]")
		_, err := s.queue.Push(s.Context(), 3, &regent.PushOptions{Delay: time.Hour})
		s.must(err)
		s.expect("WorkBatch beside a delayed job", s.queue.WorkBatch(s.Context(), handler, options), regent.ErrJobsPending)
	})
}

func TestSeekOnlyRewindsUnlessItMaySkip(t *testing.T) {
	s := newStand(t, regent.QueueOptions{})
	s.push(0, 1, 2)
	jobs := drain(s, s.queue, "a/b")
	s.expect("the last job's offset", jobs[2].Offset, 2)
	seek := func(to regent.Position, options regent.SeekOptions) regent.SeekResult {
		options.Group = "a/b"
		result, err := s.queue.Seek(s.Context(), to, &options)
		s.must(err)
		return result
	}
	s.expect("a dry run", []any{seek(regent.AtStart(), regent.SeekOptions{DryRun: true}).ReadAgain, drain(s, s.queue, "a/b")}, "[3 []]")
	seek(regent.AtOffset(jobs[1].Offset), regent.SeekOptions{Partition: jobs[1].Partition})
	s.expect("the jobs from an offset", payloads(drain(s, s.queue, "a/b")), "[1 2]")
	seek(regent.AtStart(), regent.SeekOptions{})
	seek(regent.AtOffset(2), regent.SeekOptions{Partition: "Default"})
	s.expect("skipped jobs", seek(regent.AtOffset(1), regent.SeekOptions{Partition: "Default", AllowSkip: true}).Skipped, 1)
	s.expect("skipped jobs at the end", []any{seek(regent.AtEnd(), regent.SeekOptions{}).Skipped, drain(s, s.queue, "a/b")}, "[2 []]")
}

func TestAckAndPushStoresEachMessageOnce(t *testing.T) {
	for _, size := range []int{0, 8} {
		t.Run(fmt.Sprint("batch-", size), func(t *testing.T) {
			onBothKinds(t, func(s *stand, _ bool) {
				next := regent.NewQueue[int](s.client, s.name()+".next")
				_, err := next.Push(s.Context(), 1, &regent.PushOptions{ID: "1"})
				s.must(err)
				s.push(0, 1, 2, 3)
				s.work(regent.WorkOptions{BatchSize: size}, func(ctx context.Context, jobs []*job) error {
					for _, one := range jobs {
						err := one.AckAndPush(ctx, next.Prepare(one.Data, &regent.PushOptions{ID: one.ID}))
						s.expect(fmt.Sprint("job ", one.ID, " has met a duplicate: ", err), errors.Is(err, regent.ErrDuplicate), one.Data == 1)
						if one.Data == 2 {
							return errors.New("after the commit")
						}
					}
					return nil
				})
				s.expect("pushed", slices.Sorted(slices.Values(payloads(drain(s, next, "")))), "[0 1 2 3]")
				s.expect("runs and dead letters", []any{s.runs(0), s.runs(2), s.deadLetters()}, "[1 1 map[]]")
			})
		})
	}
}

func TestAnIgnoredErrorOfAckAndPushCompletesNothing(t *testing.T) {
	onBothKinds(t, func(s *stand, _ bool) {
		other, err := regent.NewClient(nil)
		s.must(err)
		defer other.Close()
		s.push(0, 1)
		s.work(regent.WorkOptions{}, func(ctx context.Context, jobs []*job) error {
			message := regent.NewQueue[int](other, "foreign").Prepare(0, nil)
			if jobs[0].Data == 1 {
				message = s.queue.Prepare(2, &regent.PushOptions{Headers: map[string]string{"no name": ""}})
			}
			_ = jobs[0].AckAndPush(ctx, message)
			return nil
		})
		letters := s.deadLetters()
		s.expect(fmt.Sprint(letters, " name the causes"), strings.Contains(letters["0"], "own client") && strings.Contains(letters["1"], "400"), true)
	})
}

func TestPayloadsKeepTheirBytesOnEveryPath(t *testing.T) {
	s := newStand(t, regent.QueueOptions{})
	next, sent := regent.NewQueue[any](s.client, s.name()+".next"), []any{[]byte("\x00\xff"), json.RawMessage("{\n \"a\": \"<&>\"\n}")}
	s.push(0)
	s.work(regent.WorkOptions{}, func(ctx context.Context, jobs []*job) error {
		messages := []regent.Message[any]{{Data: sent[0]}, {Data: sent[1]}}
		_, err := next.PushMany(ctx, messages)
		return errors.Join(
			err, s.inTx(true, func(tx regent.Tx) error { return next.PushManyTx(ctx, tx, messages) }),
			jobs[0].AckAndPush(ctx, next.Prepare(sent[0], nil), next.Prepare(sent[1], nil)),
		)
	})
	var read struct {
		Messages []struct{ Data json.RawMessage }
	}
	counts := map[string]int{}
	for _, one := range drain(s, next, "") {
		counts[fmt.Sprint(one.Data, one.Headers)]++
	}
	s.expect("payloads", counts, "map[[0 255] map[]:3 map[a:<&>] map[]:3]")
	s.must(s.client.Request(s.Context(), "GET", "/api/v1/pop/queue/"+s.name()+".next?consumerGroup=raw&subscriptionMode=all", nil, &read))
	for _, i := range []int{1, 3, 5} {
		s.expect("the stored text", read.Messages[i].Data, sent[1])
	}
}

func TestAFailingBatchKeepsItsPlaceUntilItsWorkerHasALimit(t *testing.T) {
	s := newStand(t, regent.QueueOptions{Other: map[string]any{"retryDelayMax": 10 * time.Millisecond}})
	for n := range 3 {
		_, err := s.queue.Push(s.Context(), n, &regent.PushOptions{Partition: "ann", ID: fmt.Sprint(n)})
		s.must(err)
	}
	var completed []int
	failingUpTo := func(failures int) func(context.Context, []*job) error {
		return func(_ context.Context, jobs []*job) error {
			if i := slices.Index(payloads(jobs), 1); i >= 0 && jobs[i].Failures < failures {
				return errors.New("bad")
			}
			completed = append(completed, payloads(jobs)...)
			return nil
		}
	}
	rewind := func() int64 {
		result, err := s.queue.Seek(s.Context(), regent.AtStart(), &regent.SeekOptions{Group: "g"})
		s.must(err)
		return result.DeadLettersRemoved
	}
	s.work(regent.WorkOptions{BatchSize: 8}, failingUpTo(6))
	s.expect("without a limit", []any{completed, s.deadLetters(), rewind()}, "[[0 1 2] map[] 0]")
	completed = nil
	s.work(regent.WorkOptions{BatchSize: 8, RetryLimit: new(1)}, failingUpTo(2))
	s.expect("with a limit", []any{completed, s.deadLetters(), rewind()}, "[[0 2] map[1:bad] 1]")
}
