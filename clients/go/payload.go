package regent

import (
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"strings"
)

// A payload of bytes is a JSON string in base64, on a message with this header.
const (
	encodingHeader = "payload-encoding"
	base64Encoding = "base64"
)

// A Codec turns payloads into bytes and back, for a format such as protobuf. The other clients receive those bytes.
type Codec[T any] struct {
	Marshal   func(T) ([]byte, error)
	Unmarshal func([]byte) (T, error)
}

// WithCodec returns the same queue with a codec instead of JSON. A queue that only pushes or only works needs only one of its functions.
func (q *Queue[T]) WithCodec(codec Codec[T]) *Queue[T] {
	return &Queue[T]{client: q.client, name: q.name, codec: &codec}
}

// encodePayload takes a pointer, with which encoding/json also finds a MarshalJSON that has a pointer receiver.
func (q *Queue[T]) encodePayload(data *T) (payload []byte, isBytes bool, err error) {
	var content []byte
	switch {
	case q.codec == nil:
		if content, isBytes = bytesIn(reflect.ValueOf(data)); !isBytes {
			payload, err = encodeJSON(data)
			return payload, false, err
		}
	case q.codec.Marshal == nil:
		return nil, false, errors.New("the queue's codec has no Marshal")
	default:
		if content, err = q.codec.Marshal(*data); err != nil {
			return nil, false, err
		}
	}
	payload = append(make([]byte, 0, base64.StdEncoding.EncodedLen(len(content))+2), '"')
	return append(base64.StdEncoding.AppendEncode(payload, content), '"'), true, nil
}

// bytesIn finds a slice of bytes behind pointers and interfaces, unless it has an encoding of its own.
func bytesIn(v reflect.Value) ([]byte, bool) {
	// The limit ends a cycle of pointers, which encodeJSON then refuses.
	for range 8 {
		if !v.IsValid() || encodesItself(v) {
			break
		} else if isByteSlice(v.Type()) {
			return v.Bytes(), true
		} else if v.Kind() != reflect.Pointer && v.Kind() != reflect.Interface {
			break
		}
		v = v.Elem()
	}
	return nil, false
}

func isByteSlice(t reflect.Type) bool {
	return t.Kind() == reflect.Slice && t.Elem() == reflect.TypeFor[byte]()
}

// decodePayload is the reverse of encodePayload. It also removes the encoding from the headers.
func (q *Queue[T]) decodePayload(payload []byte, headers map[string]string) (data T, err error) {
	name, encoding, isBytes := findHeader(headers, encodingHeader)
	delete(headers, name)
	switch {
	case !isBytes && q.codec == nil:
		err = decodeJSON(payload, &data)
		return data, err
	case !isBytes:
		return data, fmt.Errorf("the queue's codec needs bytes, but the message has no header %s", encodingHeader)
	case encoding != base64Encoding:
		return data, fmt.Errorf("the %s %q is unknown", encodingHeader, encoding)
	}
	content, err := decodeBase64(payload)
	switch {
	case err != nil:
		return data, fmt.Errorf("the payload does not fit its %s: %w", encodingHeader, err)
	case q.codec == nil:
		err = setBytes(reflect.ValueOf(&data).Elem(), content)
		return data, err
	case q.codec.Unmarshal == nil:
		return data, errors.New("the queue's codec has no Unmarshal")
	}
	return q.codec.Unmarshal(content)
}

func decodeBase64(payload []byte) ([]byte, error) {
	var text *string
	// The decoder would skip line breaks, which the other clients refuse.
	if json.Unmarshal(payload, &text) != nil || text == nil || strings.ContainsAny(*text, "\r\n") {
		return nil, errors.New("it is not a string in base64")
	}
	return base64.StdEncoding.DecodeString(*text)
}

func setBytes(target reflect.Value, content []byte) error {
	if target.Kind() == reflect.Pointer {
		target.Set(reflect.New(target.Type().Elem()))
		target = target.Elem()
	}
	switch t := target.Type(); {
	case t.Kind() == reflect.Interface && t.NumMethod() == 0:
		target.Set(reflect.ValueOf(content))
	case isByteSlice(t) && !encodesItself(target):
		target.SetBytes(content)
	default:
		return fmt.Errorf("the payload is bytes, which need []byte, any or a codec instead of %v", t)
	}
	return nil
}
