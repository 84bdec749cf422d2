package regent

import (
	"context"
	"database/sql"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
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

// A Tx is the application's open transaction on the broker's database. Create it with [SQL] or [Pgx].
// Those accept no pool or plain connection, on which a statement would commit by itself.
type Tx struct {
	exec func(ctx context.Context, query string, args ...any) error
}

// SQL adapts a transaction of database/sql.
func SQL(tx *sql.Tx) Tx { return adapt(tx.ExecContext) }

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
	items, err := newItems(q.name, messages)
	if err != nil || len(items) == 0 {
		return err
	}
	rows := make([][]any, len(items))
	for i, it := range items {
		// With a pointer, encoding/json also finds a MarshalJSON that has a pointer receiver.
		payload, err := json.Marshal(&it.Payload)
		if err != nil {
			return fmt.Errorf("regent: encoding the message: %w", err)
		}
		// As a string, the payload keeps its bytes, and may hold the \u0000 that jsonb refuses.
		rows[i] = []any{it.Queue, it.Partition, string(payload), it.ID, it.itemOptions}
	}
	array, err := json.Marshal(rows)
	if err != nil {
		return fmt.Errorf("regent: encoding the message: %w", err)
	}
	query, args := pushSQL, []any{string(array)}
	if q.client.tenant != "" {
		query, args = query+tenantSQL, append(args, q.client.tenant)
	}
	if err := tx.exec(ctx, query, args...); err != nil {
		return fmt.Errorf("regent: push in a transaction: %w", err)
	}
	return nil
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
	c, deliveries := jobs[0].call, make([]*delivery, len(jobs))
	for i, job := range jobs {
		if deliveries[i] = job.delivery; c == nil || job.call != c {
			return errors.New("regent: only jobs that a worker has passed to one call of a handler can be acknowledged")
		}
	}
	return c.acknowledge(deliveries, func() error { return ackInTx(ctx, tx, deliveries) })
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
	err := tx.exec(ctx, query, strings.Join(leases, ","), strings.Join(partitions, ","), strings.Join(offsets, ","))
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

// describeTenant returns the argument of queen.require_tenant, or "" if the client names no tenant.
func describeTenant(config Config) string {
	var claims map[string]any
	if parts := strings.Split(config.Token, "."); len(parts) == 3 {
		// A gateway may use tokens of another format, which then name no tenant.
		payload, _ := base64.RawURLEncoding.DecodeString(strings.TrimRight(parts[1], "="))
		_ = json.Unmarshal(payload, &claims)
	}
	named := struct {
		Tenant string            `json:"tenant,omitempty"`
		Claims map[string]string `json:"claims"`
	}{config.Header.Get("X-Queen-Tenant"), map[string]string{}}
	collectUUIDs(named.Claims, "", claims)
	if named.Tenant == "" && len(named.Claims) == 0 {
		return ""
	}
	description, _ := json.Marshal(named) // Strings cannot fail.
	return string(description)
}

var uuidPattern = regexp.MustCompile(`^[[:xdigit:]]{8}(-[[:xdigit:]]{4}){3}-[[:xdigit:]]{12}$`)

// Only the broker's settings say which claim is the tenant. Claims that cannot be one stay out of the database's log.
func collectUUIDs(found map[string]string, prefix string, claims map[string]any) {
	for name, value := range claims {
		if inner, ok := value.(map[string]any); ok {
			collectUUIDs(found, prefix+name+".", inner)
		} else if text, ok := value.(string); ok && uuidPattern.MatchString(text) {
			found[prefix+name] = text
		}
	}
}
