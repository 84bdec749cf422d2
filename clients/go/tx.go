package regent

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"strings"
)

// All parameters are text, because drivers and poolers differ in how they pass JSON, arrays and large integers.
const (
	pushSQL     = `SELECT count(queen.push(m->>0, m->>1, m->>2, m->>3, m->4)) FROM jsonb_array_elements($1::text::jsonb) m`
	tenantSQL   = ` WHERE (SELECT queen.require_tenant($2::text::jsonb))`
	ackSQL      = `SELECT queen.ack_offset($1::text, $2::text, $3::text::bigint)`
	ackBatchSQL = `SELECT queen.ack_offsets(string_to_array($1::text, ','), string_to_array($2::text, ','), string_to_array($3::text, ',')::bigint[])`
)

var errNotDelivered = errors.New("regent: only jobs that a worker or regenttest has passed to one call of a handler can be acknowledged")

// A Tx is the application's open transaction on the broker's database. Create it with [SQL] or [Pgx].
// Those allow no pool or plain connection, on which a statement would commit by itself.
type Tx struct {
	exec func(ctx context.Context, query string, args ...any) error
}

func (tx Tx) run(ctx context.Context, query string, args ...any) error {
	if tx.exec == nil {
		return errors.New("the Tx is empty; create it with regent.SQL or regent.Pgx")
	}
	return tx.exec(ctx, query, args...)
}

// SQLTx is the part of [sql.Tx] that [SQL] needs.
type SQLTx interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
}

// SQL adapts a transaction of database/sql or of a library on top of it, such as ent's Tx or GORM's tx.Statement.ConnPool.
// If the value has no method Commit, and so is no transaction, every call with the result fails.
func SQL(tx SQLTx) Tx {
	// GORM has one static type for its pool and its transactions, so the compiler cannot check this.
	if _, ok := tx.(interface{ Commit() error }); !ok {
		return Tx{func(context.Context, string, ...any) error {
			return fmt.Errorf("%T is no transaction, because it has no method Commit", tx)
		}}
	}
	return adapt(tx.ExecContext)
}

// PgxTx is the part of pgx.Tx that [Pgx] needs.
type PgxTx[CommandTag any] interface {
	Exec(ctx context.Context, query string, args ...any) (CommandTag, error)
	Commit(ctx context.Context) error
}

// Pgx adapts a pgx.Tx of pgx 4 or 5. The compiler infers the type argument.
func Pgx[CommandTag any](tx PgxTx[CommandTag]) Tx { return adapt(tx.Exec) }

func adapt[Result any](exec func(context.Context, string, ...any) (Result, error)) Tx {
	return Tx{func(ctx context.Context, query string, args ...any) error {
		_, err := exec(ctx, query, args...)
		return err
	}}
}

// PushTx pushes a message when tx commits. It fails if the database role belongs to another tenant than the client.
func (q *Queue[T]) PushTx(ctx context.Context, tx Tx, data T, options *PushOptions) error {
	return q.PushManyTx(ctx, tx, []Message[T]{{data, orZero(options)}})
}

// PushManyTx is like [Queue.PushTx] for several messages, with one statement.
func (q *Queue[T]) PushManyTx(ctx context.Context, tx Tx, messages []Message[T]) error {
	items, err := q.encode(ctx, messages)
	if err != nil || len(items) == 0 {
		return err
	}
	if q.client.recorder != nil {
		q.client.recorder.add(items)
	} else if err := q.client.pushInTx(ctx, tx, items); err != nil {
		return fmt.Errorf("regent: push in a transaction: %w", err)
	}
	return nil
}

func (c *Client) pushInTx(ctx context.Context, tx Tx, items []item) error {
	tenant, err := c.describeTenant(ctx)
	if err != nil {
		return err
	}
	rows := make([][]any, len(items))
	for i, it := range items {
		// As a string, the payload keeps its bytes, and may hold the \u0000 that jsonb refuses.
		rows[i] = []any{it.Queue, it.Partition, string(it.payload), it.ID, it.itemOptions}
	}
	array, _ := json.Marshal(rows) // Strings and numbers cannot fail.
	if tenant == "" {
		return tx.run(ctx, pushSQL, string(array))
	}
	return tx.run(ctx, pushSQL+tenantSQL, string(array), tenant)
}

// Ack completes the job when tx commits. Call it last in the transaction, and commit before the handler returns.
// If the transaction rolls back, the job runs again. A batch of an ordered queue needs [AckBatch] instead.
func (j *Job[T]) Ack(ctx context.Context, tx Tx) error {
	// This would otherwise fail only under load, when a batch has several jobs of one partition.
	if j.call != nil && j.call.worker.BatchSize > 0 && j.delivery.lane.lease.ordered {
		err := errors.New("regent: a batch of an ordered queue must be acknowledged with AckBatch")
		j.Fail(err)
		return err
	}
	return AckBatch(ctx, tx, []*Job[T]{j})
}

// AckBatch completes jobs of one call of a handler when tx commits, with one statement. It refuses jobs that have failed.
// On an ordered queue, an ack also completes the earlier jobs of its partition, so jobs must include those of the same batch.
func AckBatch[T any](ctx context.Context, tx Tx, jobs []*Job[T]) error {
	if len(jobs) == 0 {
		return nil
	}
	if jobs[0].test != nil {
		for _, job := range jobs {
			if job.test == nil {
				return errNotDelivered
			}
			job.test.Acked = true
		}
		return nil
	}
	c, deliveries := jobs[0].call, make([]*delivery, len(jobs))
	for i, job := range jobs {
		if deliveries[i] = job.delivery; c == nil || job.call != c {
			return errNotDelivered
		}
	}
	return c.acknowledge(deliveries, func() (ownAck, error) { return ackSent, ackInTx(ctx, tx, deliveries) })
}

func ackInTx(ctx context.Context, tx Tx, jobs []*delivery) error {
	var leases, partitions, offsets []string
	for _, d := range jobs {
		leases, partitions = append(leases, d.lane.lease.id), append(partitions, d.PartitionID)
		offsets = append(offsets, strconv.FormatInt(d.Offset, 10))
	}
	query := ackBatchSQL
	if len(jobs) == 1 {
		query = ackSQL
	}
	err := tx.run(ctx, query, strings.Join(leases, ","), strings.Join(partitions, ","), strings.Join(offsets, ","))
	if refused, ok := errors.AsType[sqlError](err); ok && refused.SQLState() == "QL001" {
		return fmt.Errorf("%w: %w", ErrLeaseLost, err)
	} else if err != nil {
		return fmt.Errorf("regent: ack in a transaction: %w", err)
	}
	return nil
}

// The errors of pgx and of lib/pq are a sqlError.
type sqlError interface {
	error
	SQLState() string
}
