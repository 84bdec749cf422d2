package regenttest_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"regent.example/regent"
	"regent.example/regent/regenttest"
)

func TestEveryKindOfPushIsRecorded(t *testing.T) {
	client := regenttest.NewClient(t)
	mail, other := regent.NewQueue[string](client, "mail"), regent.NewQueue[int](client, "other")
	result := regenttest.Work(t, func(ctx context.Context, job *regent.Job[string]) error {
		_, err := mail.Push(ctx, job.Data, &regent.PushOptions{ID: "a", Partition: job.Partition, Delay: time.Minute})
		return errors.Join(
			err, mail.Declare(ctx, nil), mail.PushTx(ctx, regent.Tx{}, "sql", &regent.PushOptions{ID: "b"}),
			job.AckAndPush(ctx, other.Prepare(job.Attempt, nil), mail.Prepare("last", &regent.PushOptions{ID: "c"})),
		)
	}, &regent.Job[string]{Data: "hello"})
	got := fmt.Sprint(result, regenttest.Pushed(t, mail), regenttest.Pushed(t, other)[0].Data)
	if want := "{completed <nil> 0s true} [{hello {Default a map[] 1m0s}} {sql { b map[] 0s}} {last { c map[] 0s}}] 1"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

func TestEachJobOfABatchHasItsResult(t *testing.T) {
	results := regenttest.WorkBatch(t, func(ctx context.Context, jobs []*regent.Job[int]) error {
		jobs[1].Fail(errors.New("bad"))
		jobs[2].Fail(regent.DeadLetter(errors.New("hopeless")))
		jobs[3].Fail(regent.RetryLater(time.Second))
		return regent.AckBatch(ctx, regent.Tx{}, jobs[:1])
	}, []*regent.Job[int]{{}, {}, {}, {}}...)
	want := "[{completed <nil> 0s true} {failed bad 0s false} {dlq DeadLetter: hopeless 0s false} {retry retry in 1s 1s false}]"
	if got := fmt.Sprint(results); got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

func TestAWorkerIsRefused(t *testing.T) {
	err := regent.NewQueue[int](regenttest.NewClient(t), "q").Work(t.Context(), func(context.Context, *regent.Job[int]) error { return nil }, nil)
	if !strings.Contains(fmt.Sprint(err), "has no broker") {
		t.Errorf("got %v", err)
	}
}
