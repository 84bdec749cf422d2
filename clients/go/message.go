package regent

import (
	"context"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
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

// An item is an encoded message.
type item struct {
	Queue     string `json:"queue"`
	Partition string `json:"partition,omitempty"` // a transaction would take "" for a name
	ID        string `json:"transactionId"`
	itemOptions

	payload []byte // JSON, which must not pass through encoding/json again
}

// These are also the options of queen.push.
type itemOptions struct {
	Headers map[string]string `json:"headers,omitempty"`
	DelayMs int64             `json:"delayMs,omitzero"`
}

// encode prepares messages for every kind of push.
func (q *Queue[T]) encode(ctx context.Context, messages []Message[T]) ([]item, error) {
	if err := checkName(q.name); err != nil {
		return nil, err
	}
	var common map[string]string
	if headersOf := q.client.config.MessageHeaders; headersOf != nil {
		common = headersOf(ctx)
	}
	items := make([]item, len(messages))
	for i := range messages {
		var err error
		if items[i], err = q.encodeOne(&messages[i], common); err != nil {
			return nil, fmt.Errorf("regent: encoding the message: %w", err)
		}
	}
	return items, nil
}

func (q *Queue[T]) encodeOne(m *Message[T], common map[string]string) (item, error) {
	o := m.Options
	// JSON would replace the invalid bytes, and different IDs would become duplicates.
	if !utf8.ValidString(o.ID) || !utf8.ValidString(o.Partition) {
		return item{}, errors.New("ID and Partition must be valid UTF-8")
	}
	if o.ID == "" {
		o.ID = newID()
	}
	payload, isBytes, err := q.encodePayload(&m.Data)
	if err != nil {
		return item{}, err
	}
	headers, err := mergeHeaders(common, o.Headers, isBytes)
	return item{q.name, o.Partition, o.ID, itemOptions{headers, milliseconds(max(o.Delay, 0))}, payload}, err
}

// mergeHeaders prefers a message's own header to a common one, whatever the case of their names.
func mergeHeaders(common, own map[string]string, isBytes bool) (map[string]string, error) {
	if len(common)+len(own) == 0 && !isBytes {
		return nil, nil
	}
	headers := make(map[string]string, len(common)+len(own)+1)
	maps.Copy(headers, own)
	for name, value := range common {
		if _, _, isOwn := findHeader(own, name); !isOwn {
			headers[name] = value
		}
	}
	// The broker adds these and refuses them in a push, so a handler could not pass its job's headers on.
	for _, name := range []string{originalIDHeader, "queen-only-group", "queen-send"} {
		delete(headers, name)
	}
	for name, value := range headers {
		if strings.EqualFold(name, encodingHeader) {
			return nil, fmt.Errorf("the header %s is reserved; the client sets it for a payload of bytes", encodingHeader)
		} else if !utf8.ValidString(name) || !utf8.ValidString(value) {
			return nil, fmt.Errorf("the header %q is not valid UTF-8", name)
		}
	}
	if isBytes {
		headers[encodingHeader] = base64Encoding
	}
	return headers, nil
}

// findHeader ignores case, as the broker does when it compares names.
func findHeader(headers map[string]string, wanted string) (name, value string, found bool) {
	for name, value := range headers {
		if strings.EqualFold(name, wanted) {
			return name, value, true
		}
	}
	return "", "", false
}

// object returns the item as the push route accepts it, with the fields in extra, each of which ends with a comma.
func (it *item) object(extra string) []byte {
	fields, _ := json.Marshal(it) // Strings and numbers cannot fail.
	return slices.Concat([]byte("{"+extra+`"payload":`), it.payload, []byte(","), fields[1:])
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
