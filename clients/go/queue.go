package regent

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"time"
	"unicode/utf8"
)

// A Queue pushes and works on messages whose payload is a T. A []byte travels as bytes, and any other T as JSON or by a [Codec].
//
// A push refuses what JSON would change: a string that is not UTF-8, a struct without exported fields, and white space around a
// [json.RawMessage]. In an interface, a number arrives as a float64, or as a [json.Number] if that would change an integer.
type Queue[T any] struct {
	client *Client
	name   string
	codec  *Codec[T]
}

// NewQueue names a queue. The broker creates it at its first use.
func NewQueue[T any](client *Client, name string) *Queue[T] {
	return &Queue[T]{client: client, name: name}
}

// checkName refuses the names under which the broker would store messages that no worker can ask for.
func checkName(queue string) error {
	if queue == "" || !utf8.ValidString(queue) {
		return fmt.Errorf("regent: %q is not the name of a queue", queue)
	}
	return nil
}

// QueueOptions are the options of [Queue.Declare]. A zero field keeps the queue's present value.
type QueueOptions struct {
	// Ordered is true for a new queue, which then runs the jobs of a partition one at a time. Pass new(false) for independent jobs.
	Ordered *bool
	// RetryLimit is how often a failed job runs again, unless its worker has a limit. See [WorkOptions.RetryLimit] for the default.
	RetryLimit *int
	// RetryDelay is the wait before a retry, unless the job's worker has RetryDelays.
	RetryDelay time.Duration
	// DedupWindow is how long a repeated ID counts as a duplicate. A new queue has one hour.
	DedupWindow time.Duration
	// CompletedRetention deletes older messages once every group has finished them. A new queue keeps all messages.
	CompletedRetention time.Duration
	// Retention deletes older messages, even unfinished ones.
	Retention time.Duration
	// KeepLastMessage makes retention keep the newest message of each partition.
	KeepLastMessage *bool
	// Other holds options by the broker's names, such as "maxStoredBytes": "10GB". A value may be a [time.Duration].
	// The broker refuses a name that it does not know.
	Other map[string]any
}

// Declare creates the queue, or changes the given options. It is safe to call at every start.
func (q *Queue[T]) Declare(ctx context.Context, options *QueueOptions) error {
	if orZero(orZero(options).RetryLimit) == Unlimited {
		return errors.New("regent: only WorkOptions.RetryLimit can be Unlimited")
	}
	if err := checkName(q.name); err != nil || q.client.recorder != nil {
		return err
	}
	body := map[string]any{"queue": q.name, "mode": "merge", "labelsFromName": true, "strict": true, "options": orZero(options).byName()}
	var reply struct {
		Configured bool
		Warnings   []string
	}
	parse := func(data []byte) error { return fromBroker(json.Unmarshal(data, &reply) == nil && reply.Configured) }
	if err := q.client.do(ctx, request{method: http.MethodPost, path: "/api/v1/configure", value: body, parse: parse}); err != nil {
		return err
	}
	for _, warning := range reply.Warnings {
		q.client.config.Logger.WarnContext(ctx, "regent: "+warning, "queue", q.name)
	}
	return nil
}

func (o QueueOptions) byName() map[string]any {
	named := map[string]any{}
	maps.Copy(named, o.Other)
	if o.Ordered != nil {
		named["ordered"] = *o.Ordered
	}
	if o.KeepLastMessage != nil {
		named["keepLastMessage"] = *o.KeepLastMessage
	}
	if o.RetryLimit != nil {
		named["retryLimit"] = *o.RetryLimit
	}
	for name, d := range map[string]time.Duration{
		"retryDelay": o.RetryDelay, "dedupWindowSeconds": o.DedupWindow,
		"completedRetentionSeconds": o.CompletedRetention, "retentionSeconds": o.Retention,
	} {
		if d != 0 {
			named[name] = d
		}
	}
	for name, value := range named {
		if d, ok := value.(time.Duration); ok {
			named[name] = fmt.Sprint(milliseconds(d), "ms")
		}
	}
	// Only the broker can tell whether a period is new, and so turns retention on.
	if named["retentionEnabled"] == nil && (named["retentionSeconds"] != nil || named["completedRetentionSeconds"] != nil) {
		named["retentionEnabled"] = "auto"
	}
	return named
}

// milliseconds rounds up, so that a short duration does not become none.
func milliseconds(d time.Duration) int64 {
	if d%time.Millisecond > 0 {
		return d.Milliseconds() + 1
	}
	return d.Milliseconds()
}
