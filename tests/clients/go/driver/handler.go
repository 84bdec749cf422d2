package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"maps"
	"math"
	"os"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/jackc/pgx/v4"
	_ "github.com/lib/pq"
	"regent.example/regent"
)

// A task tells the handler what to do.
type task struct {
	Gate, Fail, Act, SQL, Ack, FailsUntil string
	Deaf                                  bool
	Seconds                               float64
	Throws                                []any
}

var seen sync.Map

func handle(ctx context.Context, job *regent.Job[task]) error {
	t := job.Data
	_, isRepeat := seen.LoadOrStore(job.ID, true)
	emit("start", fields{
		"id": job.ID, "queue": job.Queue, "group": order.Group, "partition": job.Partition, "headers": job.Headers,
		"deadLettersBefore": job.DeadLettersBefore, "attempt": job.Attempt, "failures": job.Failures, "isLastAttempt": job.LastAttempt,
	})
	for ; t.Gate != "" && !exists(t.Gate); time.Sleep(50 * time.Millisecond) {
		if ctx.Err() != nil && !t.Deaf {
			emit("interrupted", fields{"id": job.ID})
			return nil
		}
	}
	time.Sleep(seconds(t.Seconds))
	var err error
	switch {
	case t.FailsUntil != "" && !exists(t.FailsUntil):
		return errors.New("broken")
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
	case t.Act == "forward" || t.Act == "relay":
		err = forward(ctx, job)
	case t.Ack == "late" && !isRepeat:
		err = callLate(ctx, job)
	case t.Ack == "late, ignored" && !isRepeat:
		_ = callLate(ctx, job)
		return nil
	case t.SQL != "" && t.Ack != "":
		commits := isRepeat || t.Ack != "rollback"
		if err := quietTransaction(ctx, t.SQL, commits, func(tx regent.Tx) error { return job.Ack(ctx, tx) }); err != nil || !commits {
			return err
		}
		emit("committed", fields{"id": job.ID})
		if t.Ack == "throw" {
			return errors.New("after the commit")
		}
	case t.SQL != "":
		err = forwardInSQL(ctx, job, isRepeat)
	}
	if err != nil {
		return err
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
	return fmt.Errorf("broken: %w", errors.New("card declined"))
}

// handleWhole treats the batch as one piece of work, which fails or commits as a whole.
func handleWhole(ctx context.Context, jobs []*regent.Job[task]) error {
	var ids []string
	var alone []*regent.Job[task]
	for _, job := range jobs {
		ids = append(ids, job.ID)
		if _, isRepeat := seen.LoadOrStore(job.ID, true); job.Data.Ack == "alone" && !isRepeat {
			alone = append(alone, job)
		}
	}
	emit("batch", fields{"ids": ids})
	if slices.ContainsFunc(jobs, func(job *regent.Job[task]) bool { return job.Data.Act == "dead" }) {
		return regent.DeadLetter(errors.New("hopeless"))
	}
	if alone != nil {
		return quietTransaction(ctx, order.SQL, true, func(tx regent.Tx) error { return regent.AckBatch(ctx, tx, alone) })
	}
	commits := !slices.ContainsFunc(jobs, func(job *regent.Job[task]) bool { return job.Data.Ack == "rollback" && job.Attempt == 1 })
	if order.SQL != "" {
		if err := quietTransaction(ctx, order.SQL, commits, func(tx regent.Tx) error { return regent.AckBatch(ctx, tx, jobs) }); err != nil || !commits {
			return err
		}
	}
	for _, id := range ids {
		emit("end", fields{"id": id})
	}
	return nil
}

func nextQueue() *regent.Queue[fields] { return regent.NewQueue[fields](client, order.Queue+".next") }

// forward acknowledges the job and pushes to the next queue, in one transaction of the broker.
func forward(ctx context.Context, job *regent.Job[task]) error {
	if job.Data.Act == "forward" {
		return job.AckAndPush(ctx, nextQueue().Prepare(fields{}, &regent.PushOptions{ID: "forwarded"}))
	}
	plain := nextQueue().Prepare(fields{}, &regent.PushOptions{ID: "plain", Headers: job.Headers})
	return job.AckAndPush(ctx, plain, nextQueue().Prepare(fields{}, &regent.PushOptions{ID: "waits", Headers: waiting(job.Headers)}))
}

var errRollBack = errors.New("roll back")

// forwardInSQL does the same in an SQL transaction, and rolls the first one back.
func forwardInSQL(ctx context.Context, job *regent.Job[task], isRepeat bool) error {
	options := &regent.PushOptions{ID: job.ID + map[bool]string{false: "-first", true: "-second"}[isRepeat], Headers: map[string]string{"by": "sql"}}
	return transaction(ctx, job.Data.SQL, func(tx regent.Tx, _ execFunc) error {
		err := errors.Join(nextQueue().PushTx(ctx, tx, fields{"text": "'\x00é"}, options), job.Ack(ctx, tx))
		if err == nil && !isRepeat {
			return errRollBack
		}
		return err
	})
}

// quietTransaction rolls back without telling the worker, unless commits is true.
func quietTransaction(ctx context.Context, driver string, commits bool, body func(regent.Tx) error) error {
	err := transaction(ctx, driver, func(tx regent.Tx, exec execFunc) error {
		if order.Setup != "" {
			check(exec(order.Setup))
		}
		if err := body(tx); err != nil || commits {
			return err
		}
		return errRollBack
	})
	if err == errRollBack {
		return nil
	}
	return err
}

// callLate pushes and acknowledges in a transaction that has rolled back.
func callLate(ctx context.Context, job *regent.Job[task]) error {
	var ended regent.Tx
	check(quietTransaction(ctx, "pq", false, func(tx regent.Tx) error { ended = tx; return nil }))
	if regent.NewQueue[fields](client, order.Queue).PushTx(ctx, ended, fields{}, &regent.PushOptions{ID: "late"}) != nil {
		emit("refused", fields{"id": job.ID})
	}
	return job.Ack(ctx, ended)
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
