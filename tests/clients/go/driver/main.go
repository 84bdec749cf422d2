// The driver does what a scenario asks with the Go client, and prints events as lines of JSON. driver.ts is its counterpart.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net/http"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"time"

	"regent.example/regent"
)

var order struct {
	Command, Queue, Token, Database, Path          string
	URLs                                           []string
	Timeout, Lease, Shutdown, Wait                 float64
	Concurrency, Size                              int
	Queues                                         map[string]map[string]any
	Items                                          []item
	TokenFile, CA, Group, Start, SQL, Setup, Until string
	Headers, MessageHeaders                        map[string]string
	SpoolOrdered, UntilEmpty, Whole                bool
	RetryLimit                                     any
	RetryDelays                                    []float64
	MaxDeliveries                                  *int
	Where                                          regent.Filter
	Devices                                        int
}

var client *regent.Client

type fields = map[string]any

func emit(event string, line fields) {
	line["event"] = event
	check(json.NewEncoder(os.Stdout).Encode(line))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func seconds(n float64) time.Duration { return time.Duration(min(n, 9e9) * float64(time.Second)) }

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// errorName returns the name that the other clients give to an error.
func errorName(err error) string {
	_, isPush := errors.AsType[*regent.PushError](err)
	_, isStatus := errors.AsType[*regent.StatusError](err)
	_, lacksPermission := errors.AsType[*regent.MissingPermissionError](err)
	_, isMismatch := errors.AsType[*regent.FilterMismatchError](err)
	switch {
	case lacksPermission && errors.Is(err, regent.ErrUnauthorized):
		return "MissingPermissionError"
	case isMismatch:
		return "FilterMismatchError"
	case errors.Is(err, regent.ErrUnavailable):
		return "UnavailableError"
	case errors.Is(err, regent.ErrUnauthorized):
		return "AuthError"
	case errors.Is(err, regent.ErrTooLarge):
		return "TooLargeError"
	case isPush:
		return "PushError"
	case isStatus:
		return "RequestError"
	}
	return "Error"
}

func errorFields(err error) fields {
	line := fields{"name": errorName(err), "message": err.Error()}
	if missing, ok := errors.AsType[*regent.MissingPermissionError](err); ok {
		line["permission"] = missing.Permission
	}
	if mismatch, ok := errors.AsType[*regent.FilterMismatchError](err); ok {
		line["where"] = mismatch.Where
	}
	return line
}

var commands = map[string]func(context.Context) error{
	"work": workOnOne, "work_on_two": workOnTwo,
	"relay": relay, "push": push, "configure": configure, "declare": declare, "set_filter": setFilter,
	"ledger_push": ledgerPush, "ledger_work": ledgerWork,
}

func config() *regent.Config {
	config := &regent.Config{URLs: order.URLs, Timeout: seconds(order.Timeout), SpoolOrdered: order.SpoolOrdered, Header: http.Header{}}
	for name, value := range order.Headers {
		config.Header.Set(name, value)
	}
	config.MessageHeaders = func(context.Context) map[string]string { return order.MessageHeaders }
	if order.CA != "" {
		certificate, err := os.ReadFile(order.CA)
		check(err)
		config.TLS = &tls.Config{RootCAs: x509.NewCertPool()}
		config.TLS.RootCAs.AppendCertsFromPEM(certificate)
	}
	if order.TokenFile == "" {
		config.Token = order.Token
		return config
	}
	config.TokenFunc = func(context.Context) (string, error) {
		token, err := os.ReadFile(order.TokenFile)
		return string(token), err
	}
	return config
}

func main() {
	order.Group = "g"
	check(json.NewDecoder(os.Stdin).Decode(&order))
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	var err error
	client, err = regent.NewClient(config())
	check(err)
	command := commands[order.Command]
	if command == nil {
		log.Fatalf("the Go driver has no command %q; add it, or list the scenario in tests/clients/go_client.py", order.Command)
	}
	if err := errors.Join(command(ctx), client.Close()); err != nil {
		emit("error", errorFields(err))
		log.Fatal(err)
	}
}

func workOptions() *regent.WorkOptions {
	options := &regent.WorkOptions{
		Group: order.Group, Concurrency: order.Concurrency, Lease: seconds(order.Lease), ShutdownTimeout: seconds(order.Shutdown),
		BatchSize: order.Size, BatchWait: seconds(order.Wait), UntilEmpty: order.UntilEmpty, MaxDeliveries: order.MaxDeliveries,
		Where: order.Where,
	}
	switch order.Start {
	case "all":
		options.Start = regent.StartAll
	case "new":
		options.Start = regent.StartNew
	}
	switch limit := order.RetryLimit.(type) {
	case float64:
		options.RetryLimit = new(int(limit))
	case string:
		options.RetryLimit = new(regent.Unlimited)
	}
	for _, delay := range order.RetryDelays {
		options.RetryDelays = append(options.RetryDelays, seconds(delay))
	}
	return options
}

func workOnOne(ctx context.Context) error {
	err := work(ctx, order.Queue)
	if errors.Is(err, regent.ErrJobsPending) {
		emit("drained", fields{"reason": "pending"})
		return nil
	}
	if err == nil && order.UntilEmpty {
		emit("drained", fields{"reason": "empty"})
	}
	return err
}

func work(ctx context.Context, name string) error {
	queue, options := regent.NewQueue[task](client, name), workOptions()
	if order.Size == 0 {
		return queue.Work(ctx, handle, options)
	}
	if order.Whole {
		return queue.WorkBatch(ctx, handleWhole, options)
	}
	return queue.WorkBatch(ctx, func(ctx context.Context, jobs []*regent.Job[task]) error {
		for _, job := range jobs {
			job.Fail(handle(ctx, job))
		}
		return nil
	}, options)
}

func workOnTwo(ctx context.Context) error {
	var other sync.WaitGroup
	defer other.Wait()
	other.Go(func() { check(work(ctx, order.Queue+".next")) })
	return work(ctx, order.Queue)
}

func configure(ctx context.Context) error {
	for name, options := range order.Queues {
		if err := regent.NewQueue[task](client, name).Declare(ctx, &regent.QueueOptions{Other: options}); err != nil {
			return err
		}
	}
	return nil
}

func setFilter(ctx context.Context) error {
	changed, err := regent.NewQueue[task](client, order.Queue).SetFilter(ctx, order.Group, order.Where)
	emit("filter", fields{"changed": changed})
	return err
}

// The client has no methods for schedules, so these go through Request.
func declare(ctx context.Context) error {
	check(regent.NewQueue[task](client, order.Queue).Declare(ctx, &regent.QueueOptions{RetryDelay: 2 * time.Second, KeepLastMessage: new(true)}))
	timer := fields{"op": "schedule", "queue": order.Queue, "timerKey": "yearly", "txn": "yearly", "payload": []byte("{}")}
	timer["repeat"] = fields{"cron": "0 0 29 2 *"}
	for range 2 {
		check(client.Request(ctx, "POST", "/api/v1/timers", fields{"operations": []fields{timer}}, nil))
	}
	var body json.RawMessage
	if err := client.Request(ctx, "GET", order.Path, nil, &body); err != nil {
		return fmt.Errorf("reading the queue: %w", err)
	}
	emit("response", fields{"body": body})
	return nil
}
