// Package regenttest tests handlers and producers without a broker.
package regenttest

import (
	"context"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"regent.example/regent"
	"regent.example/regent/internal/testhook"
)

// NewClient returns a client that records its pushes instead of sending them, even those whose transaction rolls back.
// Declare and SetFilter do nothing on it, and the calls that need a broker return an error.
func NewClient(t testing.TB) *regent.Client {
	t.Helper()
	client, err := regent.NewClient(&regent.Config{URLs: []string{"http://regenttest.invalid"}, Token: "test", Transport: noBroker{}})
	if err != nil {
		t.Fatal(err)
	}
	testhook.Record(client)
	t.Cleanup(func() {
		if err := client.Close(); err != nil {
			t.Error(err)
		}
	})
	return client
}

type noBroker struct{}

// RoundTrip refuses as a broker would, because the client would retry an error.
func (noBroker) RoundTrip(r *http.Request) (*http.Response, error) {
	body := io.NopCloser(strings.NewReader(`{"error": "a client of regenttest has no broker"}`))
	return &http.Response{StatusCode: http.StatusBadRequest, Header: http.Header{}, Body: body, Request: r}, nil
}

// Pushed returns the messages that were pushed to a queue of [NewClient], in their order, and decoded as a worker would receive them.
func Pushed[T any](t testing.TB, queue *regent.Queue[T]) []regent.Message[T] {
	t.Helper()
	messages, err := testhook.Pushed(queue)
	if err != nil {
		t.Fatal("regenttest: ", err)
	}
	return messages.([]regent.Message[T])
}

// A Status is what a worker would do with a job.
type Status string

// The statuses of a job.
const (
	Completed    Status = "completed"
	Failed       Status = "failed" // it uses up a retry
	Postponed    Status = "retry"  // by regent.RetryLater
	DeadLettered Status = "dlq"    // by regent.DeadLetter
)

// A Result is the outcome of one job.
type Result struct {
	Status Status
	Err    error         // what the handler has passed to Job.Fail, or else has returned
	Delay  time.Duration // of a postponement
	Acked  bool          // the handler has called Ack, AckBatch or AckAndPush, which run no statement in a test
}

// Work calls the handler once, with the test's context. It fills in the job's ID, Queue, Partition, Attempt and CreatedAt if they are missing.
// A panic is not recovered, so that it fails the test with its stack.
func Work[T any](t testing.TB, handler func(context.Context, *regent.Job[T]) error, job *regent.Job[T]) Result {
	t.Helper()
	return WorkBatch(t, func(ctx context.Context, jobs []*regent.Job[T]) error { return handler(ctx, jobs[0]) }, job)[0]
}

// WorkBatch is like [Work] for a batch handler, and returns a result for each job. It does not halve a batch that fails.
func WorkBatch[T any](t testing.TB, handler func(context.Context, []*regent.Job[T]) error, jobs ...*regent.Job[T]) []Result {
	t.Helper()
	runs := make([]testhook.Run, len(jobs))
	for i, job := range jobs {
		testhook.Attach(job, &runs[i])
	}
	returned := handler(t.Context(), slices.Clone(jobs))
	results := make([]Result, len(jobs))
	for i, run := range runs {
		if run.Err == nil {
			run.Err = returned
		}
		status, delay := testhook.Classify(run.Err)
		results[i] = Result{Status(status), run.Err, delay, run.Acked}
	}
	return results
}
