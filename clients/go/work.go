package regent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"time"

	"regent.example/regent/internal/testhook"
)

// A Job is a message in one call of a handler. The package regenttest runs a handler with one that a test has built.
type Job[T any] struct {
	Data      T
	ID        string // the ID that the producer gave, also after a replay
	Queue     string
	Partition string
	Offset    int64 // the position in the partition; a replayed dead letter has a new one
	Headers   map[string]string
	CreatedAt time.Time
	// ProducerSub is the subject of the token with which the job was pushed, if there was one.
	ProducerSub string
	// Attempt numbers the job's runs from 1. It omits deliveries in which the job is known not to have started.
	Attempt int
	// Failures counts the job's earlier failures. LastAttempt is true if it has no retry left.
	Failures    int
	LastAttempt bool
	// DeadLettersBefore counts the earlier dead letters of the partition, if the job was pushed with the header queen-wait.
	DeadLettersBefore int

	delivery *delivery
	call     *call
	test     *testhook.Run // replaces the other two in a test
}

// Fail treats one job of a batch as if its handler had returned err, which may be a [RetryLater] or a [DeadLetter].
// On an ordered queue, the later jobs of its partition run again too, so the handler should skip them.
// Fail does nothing if err is nil, or after the handler has returned.
func (j *Job[T]) Fail(err error) {
	switch {
	case err == nil:
	case j.call != nil:
		j.call.fail(j.delivery, newFailure(err))
	case j.test != nil && j.test.Err == nil:
		j.test.Err = err
	}
}

// Work calls handler for each job, and blocks until ctx ends. On an ordered queue, it runs one job of a partition at a time.
//
// A handler completes its job by returning nil. An error, a panic or a payload that is no T fails the job, which is retried up to
// [WorkOptions.RetryLimit]. The handler's context has the values of ctx, but ends only with [ErrLeaseLost] or [ErrShutdown]
// as its cause. The job then runs again without using up a retry, whatever the handler returns.
//
// When ctx ends, Work hands back the jobs that have not started, waits for the others, and returns nil.
// That takes at most five seconds longer than [WorkOptions.ShutdownTimeout].
// Work outlasts outages. If the broker refuses it, as for an invalid token, it drains in the same way and returns the error.
func (q *Queue[T]) Work(ctx context.Context, handler func(context.Context, *Job[T]) error, options *WorkOptions) error {
	o := orZero(options)
	if o.BatchSize != 0 || o.BatchWait != 0 {
		return errors.New("regent: BatchSize and BatchWait need WorkBatch")
	}
	if handler == nil {
		return errNoHandler
	}
	return q.work(ctx, o, func(ctx context.Context, jobs []*Job[T]) error { return handler(ctx, jobs[0]) })
}

// WorkBatch is like [Queue.Work], but the handler receives several jobs, with those of each partition in order.
//
// If the handler returns an error or panics, the batch runs again in halves, until a job fails alone. The other jobs can therefore
// run several times. A handler with an effect for each job should call [Job.Fail] instead. [RetryLater] postpones the whole batch.
func (q *Queue[T]) WorkBatch(ctx context.Context, handler func(context.Context, []*Job[T]) error, options *WorkOptions) error {
	o := orZero(options)
	o.BatchSize = cmp.Or(o.BatchSize, 100)
	if handler == nil {
		return errNoHandler
	}
	return q.work(ctx, o, handler)
}

func (q *Queue[T]) work(ctx context.Context, o WorkOptions, handler func(context.Context, []*Job[T]) error) error {
	return q.client.work(ctx, q.name, o, func(ctx context.Context, c *call) error {
		jobs := make([]*Job[T], 0, len(c.jobs))
		var broken *lane
		for _, d := range c.jobs {
			if d.lane == broken {
				continue
			}
			if job, f := q.decode(c, d); f != nil {
				broken = d.lane
				c.fail(d, f)
			} else {
				jobs = append(jobs, job)
			}
		}
		if len(jobs) == 0 {
			return nil
		}
		return handler(ctx, jobs)
	})
}

var errNoHandler = errors.New("regent: the handler is nil")

// decode builds a new Job for each call, because a handler may change what it receives.
func (q *Queue[T]) decode(c *call, d *delivery) (*Job[T], *failure) {
	job := &Job[T]{
		ID: cmp.Or(d.Headers[originalIDHeader], d.ID), Queue: q.name, Partition: d.Partition, Offset: d.Offset, Headers: maps.Clone(d.Headers),
		CreatedAt: d.CreatedAt, ProducerSub: d.ProducerSub, Attempt: d.Attempt, Failures: d.Failures, LastAttempt: d.isLastAttempt(),
		DeadLettersBefore: orZero(d.DeadLettersBefore), delivery: d, call: c,
	}
	// A handler that passes the headers on must not make other jobs wait.
	delete(job.Headers, "queen-wait")
	// A codec or an UnmarshalJSON that panics must fail only its own job.
	return job, runHandler(func() (err error) {
		if job.Data, err = q.decodePayload(d.Payload, job.Headers); err != nil {
			return fmt.Errorf("decoding the job: %w", err)
		}
		return nil
	})
}
