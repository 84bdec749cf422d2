package regent

import (
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"time"
	"unicode/utf8"
)

const (
	originalIDHeader = "queen-original-transaction-id"
	waitHeader       = "queen-wait"
)

// PushOptions are the options of one message.
type PushOptions struct {
	// Partition names the customer, device or other key whose messages stay in order.
	Partition string
	// ID makes the push safe to repeat: a partition stores each ID once within the deduplication window. The default is a new UUID.
	ID string
	// Headers are delivered with the message. They are never encrypted.
	Headers map[string]string
	// Delay or RunAt holds the message back. It joins its partition when it is due.
	Delay time.Duration
	RunAt time.Time
	// WaitForEarlier runs the job only when its group has finished all earlier jobs of its partition.
	WaitForEarlier bool
}

// A Message is a payload with its options.
type Message[T any] struct {
	Data    T
	Options PushOptions
}

// An item is a checked message with an ID.
type item struct {
	id, partition string
	payload       []byte
	options       []byte // a JSON object that both the push route and queen.push accept, or nil
}

func newItem(data any, o PushOptions) (item, error) {
	// JSON would replace the invalid bytes, and different IDs would become duplicates.
	if !utf8.ValidString(o.ID) || !utf8.ValidString(o.Partition) {
		return item{}, errors.New("regent: ID and Partition must be valid UTF-8")
	}
	if o.Delay != 0 && !o.RunAt.IsZero() {
		return item{}, errors.New("regent: set either Delay or RunAt")
	}
	payload, err := json.Marshal(data)
	it := item{id: o.ID, partition: o.Partition, payload: payload}
	if it.id == "" {
		it.id = newID()
	}
	if err == nil && (len(o.Headers) > 0 || o.WaitForEarlier || o.Delay > 0 || !o.RunAt.IsZero()) {
		it.options, err = json.Marshal(struct {
			Headers   map[string]string `json:"headers,omitempty"`
			DelayMs   int64             `json:"delayMs,omitzero"`
			DeliverAt time.Time         `json:"deliverAt,omitzero"`
		}{o.headers(), milliseconds(max(o.Delay, 0)), o.RunAt.UTC()})
	}
	if err != nil {
		return item{}, fmt.Errorf("regent: encoding the message: %w", err)
	}
	return it, nil
}

func newItems[T any](messages []Message[T]) (items []item, err error) {
	items = make([]item, len(messages))
	for i := range messages {
		if items[i], err = newItem(&messages[i].Data, messages[i].Options); err != nil {
			return nil, fmt.Errorf("%w (message %d)", err, i)
		}
	}
	return items, nil
}

func (o PushOptions) headers() map[string]string {
	headers := map[string]string{}
	maps.Copy(headers, o.Headers)
	// The broker adds these and refuses them in a push, so a handler could not pass its job's headers on.
	for _, name := range []string{originalIDHeader, "queen-only-group", "queen-send"} {
		delete(headers, name)
	}
	if o.WaitForEarlier {
		headers[waitHeader] = "earlier"
	}
	return headers
}

func (it item) size() int {
	return len(it.id) + len(it.partition) + len(it.payload) + len(it.options) + 64
}

func (it item) appendTo(b []byte, queue string) []byte {
	b = appendText(b, `{"queue":`, queue)
	b = appendText(b, `,"partition":`, it.partition)
	b = appendText(b, `,"transactionId":`, it.id)
	b = append(append(b, `,"payload":`...), it.payload...)
	if len(it.options) > len("{}") {
		return append(append(b, ','), it.options[1:]...)
	}
	return append(b, '}')
}

// newID returns a UUID of version 7, because the broker deduplicates IDs most cheaply if they contain their creation time.
func newID() string {
	var id [16]byte
	binary.BigEndian.PutUint64(id[:], uint64(time.Now().UnixMilli())<<16|0x7000|rand.Uint64N(0x1000))
	binary.BigEndian.PutUint64(id[8:], rand.Uint64()>>2|1<<63)
	text := make([]byte, 0, 37)
	for _, part := range [...][]byte{id[:4], id[4:6], id[6:8], id[8:10], id[10:]} {
		text = append(hex.AppendEncode(text, part), '-')
	}
	return string(text[:36])
}
