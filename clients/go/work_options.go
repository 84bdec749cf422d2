package regent

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"net/url"
	"slices"
	"time"
	"unicode/utf8"
)

const (
	defaultGroup = "__QUEUE_MODE__"
	defaultLease = 30 * time.Second
	// These apply if neither the worker nor the queue has a limit.
	defaultRetryLimit    = 3
	defaultMaxDeliveries = 5
)

// Unlimited is the [WorkOptions.RetryLimit] with which a failing job never becomes a dead letter.
const Unlimited = math.MaxInt

// Start says where a new consumer group begins. It has no effect on a group that exists.
type Start string

// By default, a group starts at the oldest message. It must state its start if an older group has finished jobs in the queue,
// so that a change of the group's name does not repeat them.
const (
	StartAll Start = "all" // at the oldest message
	StartNew Start = "new" // after the existing messages
)

// WorkOptions are the options of [Queue.Work] and [Queue.WorkBatch].
// An option of the worker takes precedence over one that was set on the queue, and that over the default.
type WorkOptions struct {
	// Group names the consumer group. Every group receives each message, and the workers of one group share the work.
	Group string
	// Where gives the group only messages with these headers, and completes the others unseen. All its workers need the same filter.
	Where Filter
	// Start applies to a new group.
	Start Start
	// Concurrency is how many calls of the handler run at a time. The default is 1.
	Concurrency int
	// Lease is how soon the jobs of a dead worker run again, in whole seconds. A live worker renews its leases.
	// The default is the queue's leaseTime, or else 30 seconds.
	Lease time.Duration
	// ShutdownTimeout is how long running handlers may go on after the worker's context has ended. The default is 25 seconds.
	ShutdownTimeout time.Duration
	// UntilEmpty ends the worker when no job is ready or running. It returns nil if none is left, and otherwise [ErrJobsPending].
	// An outage ends such a worker after [Config.Timeout].
	UntilEmpty bool

	// RetryLimit is how often a failed job runs again before it becomes a dead letter, such as new(5) or new(Unlimited).
	// By default, a job in a named partition of an ordered queue has no limit, so that it keeps its place. Other jobs have 3.
	RetryLimit *int
	// RetryDelays are the waits before the retries, each shortened by up to 20% at random. The last one repeats.
	// The default is the queue's RetryDelay, or else about 2, 10 and 50 seconds.
	RetryDelays []time.Duration
	// MaxDeliveries is how often a job's lease may expire, as in a crash, before the job becomes a dead letter. new(0) means no limit.
	// The default is 5, after which a named partition of an ordered queue is paused instead.
	MaxDeliveries *int

	// BatchSize is the most jobs in one call of a batch handler. The default is 100.
	BatchSize int
	// BatchWait is how long the worker holds a job while it waits for the batch to fill.
	BatchWait time.Duration
}

// complete checks the options, fills in their defaults, and copies what the caller could change.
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
	case !utf8.ValidString(o.Group):
		return errors.New("regent: Group must be valid UTF-8")
	case orZero(o.RetryLimit) < 0 || orZero(o.MaxDeliveries) < 0:
		return errors.New("regent: RetryLimit and MaxDeliveries must not be negative")
	case slices.ContainsFunc(o.RetryDelays, func(d time.Duration) bool { return d < 0 || d > maxDelay }):
		return errors.New("regent: each of RetryDelays must be from 0 to 30 days")
	}
	o.RetryLimit, o.MaxDeliveries, o.RetryDelays = clone(o.RetryLimit), clone(o.MaxDeliveries), slices.Clone(o.RetryDelays)
	o.Group = cmp.Or(o.Group, defaultGroup)
	o.Concurrency = cmp.Or(o.Concurrency, 1)
	o.ShutdownTimeout = cmp.Or(o.ShutdownTimeout, 25*time.Second)
	return nil
}

func clone[T any](pointer *T) *T {
	if pointer == nil {
		return nil
	}
	return new(*pointer)
}

// retryLimitValue returns the worker's own limit as pops and nacks carry it, or nil.
func (o *WorkOptions) retryLimitValue() any {
	switch {
	case o.RetryLimit == nil:
		return nil
	case *o.RetryLimit == Unlimited:
		return "unlimited"
	}
	return *o.RetryLimit
}

// popQuery returns the parameters that all pops of a worker share.
func (o *WorkOptions) popQuery() (url.Values, error) {
	query := url.Values{
		"consumerGroup": {o.Group}, "subscriptionMode": {string(cmp.Or(o.Start, StartAll))},
		"leaseSeconds": {fmt.Sprint(int(cmp.Or(o.Lease, defaultLease).Seconds()))}, "preferLeaseTime": {fmt.Sprint(o.Lease == 0)},
		"conflation": {"false"}, "strictConflation": {"true"}, "fallbackMaxDeliveries": {fmt.Sprint(defaultMaxDeliveries)},
		"keepOrder": {"true"}, "details": {"true"}, "wait": {"true"},
	}
	if o.RetryLimit != nil {
		query.Set("retryLimit", fmt.Sprint(o.retryLimitValue()))
	}
	if o.MaxDeliveries != nil {
		query.Set("deliveryLimit", fmt.Sprint(*o.MaxDeliveries))
		query.Set("fallbackMaxDeliveries", fmt.Sprint(*o.MaxDeliveries))
	}
	if o.UntilEmpty {
		query.Set("reportUnfinished", "true")
	}
	where, err := o.Where.encode()
	if where != "" {
		query.Set("where", where)
	}
	return query, err
}
