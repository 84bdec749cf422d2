package regent

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
)

// An Outgoing is a message for [Job.AckAndPush]. Create it with [Queue.Prepare].
type Outgoing struct {
	client *Client
	encode func(context.Context) ([]item, error)
}

// Prepare returns a message to this queue for [Job.AckAndPush]. It sends nothing.
func (q *Queue[T]) Prepare(data T, options *PushOptions) Outgoing {
	messages := []Message[T]{{data, orZero(options)}}
	return Outgoing{q.client, func(ctx context.Context) ([]item, error) { return q.encode(ctx, messages) }}
}

// AckAndPush completes the job and pushes the messages, all in one commit. In a batch of an ordered queue, call it for each job in order.
//
// A rollback is a [TransactionError]. The job then fails even if the handler returns nil, unless the error matches [ErrDuplicate].
func (j *Job[T]) AckAndPush(ctx context.Context, messages ...Outgoing) error {
	if j.call == nil && j.test == nil {
		return errNotDelivered
	}
	var items []item
	for _, m := range messages {
		encoded, err := j.encodeOutgoing(ctx, m)
		if err != nil {
			j.Fail(err)
			return err
		}
		items = append(items, encoded...)
	}
	if j.test != nil {
		for i, m := range messages {
			m.client.recorder.add(items[i : i+1])
		}
		j.test.Acked = true
		return nil
	}
	return j.call.acknowledge([]*delivery{j.delivery}, func() (ownAck, error) { return j.call.worker.ackAndPush(ctx, j.delivery, items) })
}

func (j *Job[T]) encodeOutgoing(ctx context.Context, m Outgoing) ([]item, error) {
	// The message would be stored with the worker's credentials, and so perhaps for another tenant.
	if m.client == nil || j.test == nil && m.client != j.call.worker.client || j.test != nil && m.client.recorder == nil {
		return nil, errors.New("regent: AckAndPush needs messages that a queue of the job's own client has prepared")
	}
	return m.encode(ctx)
}

func (w *worker) ackAndPush(ctx context.Context, d *delivery, items []item) (ownAck, error) {
	operation, _ := json.Marshal(struct { // Strings and numbers cannot fail.
		Type  string `json:"type"`
		Group string `json:"consumerGroup"`
		ack
	}{"ack", w.Group, newAck(d)})
	body := append([]byte(`{"operations":[`), operation...)
	for i := range items {
		body = append(append(body, ','), items[i].object(`"type":"push",`)...)
	}
	body = append(body, "]}"...)
	var reply struct {
		Success       *bool
		Reason, Error string
	}
	err := w.client.do(ctx, request{
		method: http.MethodPost, path: "/api/v1/transaction", purpose: forWork, body: func() []byte { return body },
		parse: func(data []byte) error {
			return fromBroker(json.Unmarshal(data, &reply) == nil && reply.Success != nil)
		},
	})
	switch {
	case err != nil:
		return ackSent, err
	case *reply.Success:
		return ackCommitted, nil
	}
	if err = (&TransactionError{reply.Reason, reply.Error}); errors.Is(err, ErrDuplicate) {
		return ackDuplicate, err
	}
	return ackSent, err
}
