package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"regent.example/regent"
)

// An entry is numbered within its device, from 0.
type entry struct {
	Device string `json:"device"`
	Number int    `json:"number"`
}

// ledgerPush pushes for each device until the file order.Until exists, and repeats each push until it is confirmed.
func ledgerPush(ctx context.Context) error {
	queue := regent.NewQueue[entry](client, order.Queue)
	var devices sync.WaitGroup
	for n := range order.Devices {
		devices.Go(func() {
			next := entry{Device: fmt.Sprint("d", n)}
			for ; !exists(order.Until); time.Sleep(rand.N(400 * time.Millisecond)) {
				var messages []regent.Message[entry]
				for range 1 + rand.N(3) {
					messages = append(messages, regent.Message[entry]{Data: next, Options: regent.PushOptions{Partition: next.Device, ID: fmt.Sprint(next.Number)}})
					next.Number++
				}
				results, err := queue.PushMany(ctx, messages)
				for ; err != nil; results, err = queue.PushMany(ctx, messages) {
					emit("unavailable", fields{"id": next.Device})
					time.Sleep(100 * time.Millisecond)
				}
				if results[0].Status == regent.Buffered {
					emit("buffered", fields{"id": next.Device})
				}
			}
			emit("produced", fields{"id": next.Device, "count": next.Number})
		})
	}
	devices.Wait()
	return nil
}

// ledgerWork books entries in transactions if order.SQL names a driver, and otherwise prints them.
func ledgerWork(ctx context.Context) error {
	queue := regent.NewQueue[entry](client, order.Queue)
	options := &regent.WorkOptions{
		Group: order.Group, Start: regent.StartAll, Concurrency: order.Concurrency, Lease: seconds(order.Lease), BatchSize: order.Size,
	}
	if order.Size > 0 {
		return queue.WorkBatch(ctx, book, options)
	}
	return queue.Work(ctx, func(ctx context.Context, job *regent.Job[entry]) error { return book(ctx, []*regent.Job[entry]{job}) }, options)
}

// book misbehaves in every way that a handler can, in about one of ten calls.
func book(ctx context.Context, jobs []*regent.Job[entry]) error {
	fault := rand.N(50)
	switch fault {
	case 0:
		panic("bad luck")
	case 1:
		return regent.RetryLater(10 * time.Millisecond)
	}
	if fault == 2 {
		bad := rand.N(len(jobs))
		for _, job := range jobs[bad:] {
			job.Fail(errors.New("bad luck"))
		}
		jobs = jobs[:bad]
	}
	entries := []entry{}
	for _, job := range jobs {
		entries = append(entries, job.Data)
	}
	if order.SQL == "" {
		emit("booked", fields{"group": order.Group, "entries": entries})
		return nil
	}
	rows, _ := json.Marshal(entries)
	rollBack := errors.New("bad luck after the ack")
	err := transaction(ctx, order.SQL, func(tx regent.Tx, exec execFunc) error {
		const insert = `INSERT INTO ledger (reader, device, number) SELECT $1::text, device, number FROM json_to_recordset($2::text::json) AS e (device text, number int)`
		if err := errors.Join(exec(insert, order.Group, string(rows)), regent.AckBatch(ctx, tx, jobs)); err != nil || fault != 3 && fault != 4 {
			return err
		}
		return rollBack
	})
	if fault == 4 && err == rollBack {
		return nil
	}
	return err
}
