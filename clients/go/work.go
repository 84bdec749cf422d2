package regent

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"time"
)

const defaultGroup = "__QUEUE_MODE__"

// Start says where a new consumer group begins. It has no effect on a group that exists.
type Start string

// By default, a group starts at the oldest message, but a worker refuses to repeat jobs that workers without a group have finished.
const (
	StartAll Start = "all" // at the oldest message
	StartNew Start = "new" // after the existing messages
)

// WorkOptions are the options of [Queue.Work] and [Queue.WorkBatch].
type WorkOptions struct {
	// Group names the consumer group. Every group receives each message, and the workers of one group share the work.
	Group string
	// Start applies to a new, named group.
	Start Start
	// Concurrency is how many calls of the handler run at a time. The default is 1.
	Concurrency int
	// Lease is how soon the jobs of a dead worker run again, in whole seconds. A live worker renews its leases.
	// The default is a leaseTime that was set on the queue, or else 30 seconds.
	Lease time.Duration
	// ShutdownTimeout is how long running handlers may go on after the worker's context has ended. The default is 25 seconds.
	ShutdownTimeout time.Duration

	// BatchSize is the most jobs in one call of a batch handler. The default is 100.
	BatchSize int
	// BatchWait is how long the worker holds a job while it waits for the batch to fill.
	BatchWait time.Duration
}

// A Job is a message in one call of a handler. A test can build one from its exported fields.
type Job[T any] struct {
	Data      T
	ID        string // the ID that the producer gave, also after a replay
	Queue     string
	Partition string
	Headers   map[string]string
	CreatedAt time.Time
	// Attempt numbers the job's runs from 1. It omits deliveries in which the job is known not to have started.
	Attempt int
	// Failures counts the job's earlier failures. LastAttempt is true if it has no retry left.
	Failures    int
	LastAttempt bool
	// DeadLettersBefore counts the earlier dead letters of the partition, if the job was pushed with the header queen-wait.
	DeadLettersBefore int

	delivery *delivery
	call     *call
}

// Fail treats one job of a batch as if its handler had returned err, which may be a [RetryLater] or a [DeadLetter].
// On an ordered queue, the later jobs of its partition run again too, so the handler should skip them.
// Fail does nothing if err is nil, or after the handler has returned.
func (j *Job[T]) Fail(err error) {
	if err != nil && j.call != nil {
		j.call.fail(j.delivery, newFailure(err))
	}
}

// Work calls handler for each job, and blocks until ctx ends. On an ordered queue, it runs one job of a partition at a time.
//
// A handler completes its job by returning nil. An error, a panic or a payload that is no T fails the job, which is retried and
// finally becomes a dead letter. The handler's context has the values of ctx, but ends only with [ErrLeaseLost] or [ErrShutdown]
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
	parse := parsePopped[T]
	if o.BatchSize > 0 {
		// Each half of a batch needs a fresh copy of its payloads.
		parse = parsePopped[rawPayload]
	}
	return q.client.work(ctx, q.name, o, parse, func(ctx context.Context, c *call) error {
		jobs := make([]*Job[T], 0, len(c.jobs))
		var broken *lane
		for _, d := range c.jobs {
			if d.lane == broken {
				continue
			}
			if job, err := q.decode(c, d); err != nil {
				broken = d.lane
				c.fail(d, newFailure(err))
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
func (q *Queue[T]) decode(c *call, d *delivery) (*Job[T], error) {
	job := &Job[T]{
		ID: cmp.Or(d.Headers[originalIDHeader], d.ID), Queue: q.name, Partition: d.Partition, Headers: maps.Clone(d.Headers),
		CreatedAt: d.CreatedAt, Attempt: d.Attempt, Failures: d.Failures, LastAttempt: d.isLastAttempt(),
		DeadLettersBefore: orZero(d.DeadLettersBefore), delivery: d, call: c,
	}
	// A handler that passes the headers on must not make other jobs wait.
	delete(job.Headers, "queen-wait")
	if raw, ok := d.payload.(*rawPayload); !ok {
		job.Data = *d.payload.(*T)
	} else if err := json.Unmarshal(raw.RawMessage, &job.Data); err != nil {
		return nil, fmt.Errorf("decoding the job: %w", err)
	}
	return job, nil
}

// complete checks the options, and fills in their defaults.
func (o *WorkOptions) complete() error {
	switch {
	case o.Concurrency < 0 || o.ShutdownTimeout < 0 || o.BatchWait < 0:
		return errors.New("regent: Concurrency, ShutdownTimeout and BatchWait must not be negative")
	case o.Lease < 0 || o.Lease%time.Second != 0:
		return fmt.Errorf("regent: Lease must be a whole number of seconds, not %v", o.Lease)
	case o.BatchSize < 0 || o.BatchSize > 10_000:
		return fmt.Errorf("regent: BatchSize must be from 1 to 10000, not %d", o.BatchSize)
	case o.Start != "" && o.Start != StartAll && o.Start != StartNew:
		return fmt.Errorf("regent: Start must be StartAll or StartNew, not %q", o.Start)
	case o.Start == StartNew && o.Group == "":
		return errors.New("regent: StartNew needs a Group")
	}
	o.Group = cmp.Or(o.Group, defaultGroup)
	o.Concurrency = cmp.Or(o.Concurrency, 1)
	o.ShutdownTimeout = cmp.Or(o.ShutdownTimeout, 25*time.Second)
	return nil
}
