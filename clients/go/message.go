package regent

import (
	"encoding/binary"
	"encoding/hex"
	"errors"
	"maps"
	"math/rand/v2"
	"time"
	"unicode/utf8"
)

const originalIDHeader = "queen-original-transaction-id"

// PushOptions are the options of one message.
type PushOptions struct {
	// Partition names the customer, device or other key whose messages stay in order.
	Partition string
	// ID makes the push safe to repeat: a partition stores each ID once within the deduplication window. The default is a new UUID.
	ID string
	// Headers are delivered with the message. They are never encrypted.
	Headers map[string]string
	// Delay holds the message back. It joins its partition when it is due.
	Delay time.Duration
}

// A Message is a payload with its options.
type Message[T any] struct {
	Data    T
	Options PushOptions
}

// An item is a message as the push route accepts it.
type item[T any] struct {
	Queue     string `json:"queue"`
	Partition string `json:"partition"`
	ID        string `json:"transactionId"`
	Payload   T      `json:"payload"`
	itemOptions
}

// These are also the options of queen.push.
type itemOptions struct {
	Headers map[string]string `json:"headers,omitempty"`
	DelayMs int64             `json:"delayMs,omitzero"`
}

func newItems[T any](queue string, messages []Message[T]) ([]item[T], error) {
	items := make([]item[T], len(messages))
	for i := range messages {
		o := messages[i].Options
		// JSON would replace the invalid bytes, and different IDs would become duplicates.
		if !utf8.ValidString(o.ID) || !utf8.ValidString(o.Partition) {
			return nil, errors.New("regent: ID and Partition must be valid UTF-8")
		}
		if o.ID == "" {
			o.ID = newID()
		}
		headers := maps.Clone(o.Headers)
		// The broker adds these and refuses them in a push, so a handler could not pass its job's headers on.
		for _, name := range []string{originalIDHeader, "queen-only-group", "queen-send"} {
			delete(headers, name)
		}
		items[i] = item[T]{queue, o.Partition, o.ID, messages[i].Data, itemOptions{headers, milliseconds(max(o.Delay, 0))}}
	}
	return items, checkName(queue)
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
