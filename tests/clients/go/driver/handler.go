package main

import (
	"context"
	"database/sql"
	"errors"
	"maps"
	"math"
	"os"
	"sync"
	"syscall"
	"time"

	"github.com/jackc/pgx/v4"
	_ "github.com/lib/pq"
	"regent.example/regent"
)

// A task tells the handler what to do.
type task struct {
	Gate, Fail, Act, SQL string
	Seconds              float64
	Throws               []any
}

var seen sync.Map

func handle(ctx context.Context, job *regent.Job[task]) error {
	t := job.Data
	_, isRepeat := seen.LoadOrStore(job.ID, true)
	emit("start", fields{"id": job.ID, "queue": job.Queue, "partition": job.Partition, "headers": job.Headers, "deadLettersBefore": job.DeadLettersBefore})
	for ; t.Gate != "" && !exists(t.Gate); time.Sleep(50 * time.Millisecond) {
		if ctx.Err() != nil {
			emit("interrupted", fields{"id": job.ID})
			return nil
		}
	}
	time.Sleep(seconds(t.Seconds))
	switch {
	case job.Attempt <= len(t.Throws):
		return errorFrom(t.Throws[job.Attempt-1])
	case t.Act == "crash":
		check(syscall.Kill(os.Getpid(), syscall.SIGKILL))
		select {}
	case t.Act == "later" && !isRepeat:
		return regent.RetryLater(100 * time.Millisecond)
	case t.Act == "subtask":
		panic("subtask")
	case t.Act == "dead":
		return regent.DeadLetter(errors.New("hopeless"))
	case t.Act != "" && t.Act != "later" || t.SQL != "":
		if err := forward(ctx, job, isRepeat); err != nil {
			return err
		}
	}
	if t.Fail == "always" || t.Fail != "" && !isRepeat {
		return errors.New("out of paper \x00\xff")
	}
	emit("end", fields{"id": job.ID})
	return nil
}

// A list is joined errors, and a number the delay of a RetryLater in seconds.
func errorFrom(spec any) error {
	switch spec := spec.(type) {
	case []any:
		var joined []error
		for _, inner := range spec {
			joined = append(joined, errorFrom(inner))
		}
		return errors.Join(joined...)
	case float64:
		return regent.RetryLater(seconds(spec))
	}
	switch spec {
	case "dead":
		return regent.DeadLetter(errors.New("hopeless"))
	case "Infinity":
		return regent.RetryLater(math.MaxInt64)
	}
	return errors.New("broken")
}

// forward pushes to the next queue and acknowledges the job, in one SQL transaction.
func forward(ctx context.Context, job *regent.Job[task], isRepeat bool) error {
	type message = regent.Message[fields]
	var messages []message
	switch job.Data.Act {
	case "forward":
		messages = []message{{Options: regent.PushOptions{ID: "forwarded"}}}
	case "relay":
		messages = []message{
			{Options: regent.PushOptions{ID: "plain", Headers: job.Headers}},
			{Options: regent.PushOptions{ID: "waits", Headers: waiting(job.Headers)}},
		}
	default:
		id := job.ID + map[bool]string{false: "-first", true: "-second"}[isRepeat]
		messages = []message{{Data: fields{"text": "'\x00é"}, Options: regent.PushOptions{ID: id, Headers: map[string]string{"by": "sql"}}}}
	}
	return transaction(ctx, job.Data.SQL, func(tx regent.Tx, _ execFunc) error {
		err := errors.Join(regent.NewQueue[fields](client, order.Queue+".next").PushManyTx(ctx, tx, messages), job.Ack(ctx, tx))
		if err == nil && job.Data.SQL != "" && !isRepeat {
			return errors.New("roll back")
		}
		return err
	})
}

// waiting adds the header that makes a job wait for earlier ones.
func waiting(headers map[string]string) map[string]string {
	all := map[string]string{"queen-wait": "earlier"}
	maps.Copy(all, headers)
	return all
}

type execFunc func(query string, args ...any) error

var pool = sync.OnceValues(func() (*sql.DB, error) { return sql.Open("postgres", order.Database+"?sslmode=disable") })

// transaction uses lib/pq, or pgx with prepared statements, or pgx with the simple protocol that poolers can need.
func transaction(ctx context.Context, driver string, body func(regent.Tx, execFunc) error) error {
	if driver == "pgx" || driver == "pgx-simple" {
		config, err := pgx.ParseConfig(order.Database)
		check(err)
		config.PreferSimpleProtocol = driver == "pgx-simple"
		conn, err := pgx.ConnectConfig(ctx, config)
		if err != nil {
			return err
		}
		defer conn.Close(ctx)
		return conn.BeginFunc(ctx, func(tx pgx.Tx) error {
			return body(regent.Pgx(tx), func(query string, args ...any) error { _, err := tx.Exec(ctx, query, args...); return err })
		})
	}
	db, err := pool()
	check(err)
	tx, err := db.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	defer tx.Rollback()
	if err := body(regent.SQL(tx), func(query string, args ...any) error { _, err := tx.ExecContext(ctx, query, args...); return err }); err != nil {
		return err
	}
	return tx.Commit()
}
