package main

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"strings"
	"time"

	"regent.example/regent"
)

// An item describes one push.
type item struct {
	Data                      json.RawMessage
	Bytes                     *string
	Row                       int64 `json:",string"`
	ID, Partition, Way, After string
	Headers                   map[string]string
	Delay                     float64
	Wait                      bool
}

// The orders have half of a surrogate pair as their invalid text, which encoding/json has replaced.
var invalidText = strings.NewReplacer("\uFFFD", "\xff")

func (i item) payload() any {
	switch {
	case i.Bytes != nil:
		data, err := hex.DecodeString(*i.Bytes)
		check(err)
		return data
	case i.Row != 0:
		return fields{"row": i.Row}
	}
	return i.Data
}

func (i item) options() *regent.PushOptions {
	for name, value := range i.Headers {
		i.Headers[name] = invalidText.Replace(value)
	}
	options := &regent.PushOptions{ID: invalidText.Replace(i.ID), Partition: invalidText.Replace(i.Partition), Headers: i.Headers, Delay: seconds(i.Delay)}
	if i.Wait {
		options.Headers = waiting(i.Headers)
	}
	return options
}

// begin starts the push, and returns a function that waits for its status.
func (i item) begin(ctx context.Context) func() (any, error) {
	queue := regent.NewQueue[any](client, order.Queue)
	if i.Way == "sql" {
		err := quietTransaction(ctx, order.SQL, order.Setup == "", func(tx regent.Tx) error { return queue.PushTx(ctx, tx, i.payload(), i.options()) })
		return func() (any, error) { return "staged", err }
	}
	pending, err := queue.PushAsync(ctx, i.payload(), i.options())
	return func() (any, error) {
		if err != nil {
			return nil, err
		}
		result, err := pending.Wait(ctx)
		return result.Status, err
	}
}

func waitForFile(path string) {
	for path != "" && !exists(path) {
		time.Sleep(20 * time.Millisecond)
	}
}

func push(ctx context.Context) error {
	var pushes []func() (any, error)
	for _, item := range order.Items {
		if waitForFile(item.After); item.After != "" {
			emit("pushing", fields{"id": item.ID})
		}
		pushes = append(pushes, item.begin(ctx))
	}
	for _, wait := range pushes {
		if status, err := wait(); err != nil {
			emit("pushed", fields{"status": errorName(err), "message": err.Error()})
		} else {
			emit("pushed", fields{"status": status})
		}
	}
	waitForFile(order.Until)
	return nil
}

// relay reports payloads of any type, and passes them on.
func relay(ctx context.Context) error {
	next := regent.NewQueue[any](client, order.Queue+".next")
	return regent.NewQueue[any](client, order.Queue).Work(ctx, func(ctx context.Context, job *regent.Job[any]) error {
		var content fields
		if data, isBytes := job.Data.([]byte); isBytes {
			content = fields{"bytes": hex.EncodeToString(data)}
		} else {
			content = fields{"row": fmt.Sprint(job.Data.(fields)["row"])}
		}
		emit("received", fields{"id": job.ID, "headers": job.Headers, "content": content})
		return job.AckAndPush(ctx, next.Prepare(job.Data, &regent.PushOptions{ID: job.ID, Headers: job.Headers}))
	}, &regent.WorkOptions{Group: "g", Concurrency: 10})
}
