package regent_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"reflect"
	"strings"
	"sync"
	"testing"
	"time"

	"regent.example/regent"
	"regent.example/regent/regenttest"
)

// relay pushes data as an In, and returns it as an Out.
func relay[Out, In any](t *testing.T, data In) Out {
	t.Helper()
	client := regenttest.NewClient(t)
	if _, err := regent.NewQueue[In](client, "q").Push(t.Context(), data, nil); err != nil {
		t.Fatal(err)
	}
	return regenttest.Pushed(t, regent.NewQueue[Out](client, "q"))[0].Data
}

func expectSame[T any](t *testing.T, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got %#v, want %#v", got, want)
	}
}

func TestOnlyIntegersThatAFloatWouldChangeBecomeNumbers(t *testing.T) {
	type loose struct {
		Typed int64
		Exact json.Number
		Parts []map[string]any
		Inner *struct{ Value any }
	}
	const text = `{"Typed": 1234567890123456789, "Exact": 1.50, "Inner": {"Value": 2},
		"Parts": [{"id": 1234567890123456789, "round": -1234567890123456800, "fits": 9007199254740992, "list": [1, 0.5, 1e21]}]}`
	expectSame(t, relay[loose](t, json.RawMessage(text)), loose{1234567890123456789, "1.50", []map[string]any{{
		"id": json.Number("1234567890123456789"), "round": json.Number("-1234567890123456800"), "fits": 9007199254740992.0, "list": []any{1.0, 0.5, 1e21},
	}}, &struct{ Value any }{2.0}})
	expectSame[any](t, relay[any](t, uint64(math.MaxUint64)), json.Number("18446744073709551615"))
}

type signed struct{ Body json.RawMessage }

func TestARawMessageKeepsItsBytes(t *testing.T) {
	for _, text := range []string{`{"url":"/?a=1&b=<2>"}`, "{\n  \"id\": 1,\t\"line\": \"\u2028\"\n}"} {
		raw := json.RawMessage(text)
		expectSame(t, relay[json.RawMessage](t, raw), raw)
		expectSame(t, relay[json.RawMessage, any](t, &raw), raw)
		type hook struct {
			signed
			Copies map[string][]json.RawMessage
			Before *json.RawMessage
		}
		build := func() hook {
			return hook{signed{raw}, map[string][]json.RawMessage{"k": {raw, []byte("[1, 2]"), []byte("[1,2]")}}, new(raw)}
		}
		sent := build()
		expectSame(t, relay[hook](t, sent), build())
		expectSame(t, sent, build())
	}
}

func TestWhatJSONWouldChangeIsRefused(t *testing.T) {
	type hidden struct{ id int }
	type embedding struct{ *signed }
	for cause, payloads := range map[string][]any{
		"UTF-8": {
			"\xff", []string{"", "\xff"}, map[string]int{"\xff": 1}, &struct{ Any any }{map[int]string{1: "\xff"}}, json.RawMessage("\"\xff\""),
		},
		"no exported field": {hidden{1}, []any{&hidden{1}}, struct{ Err error }{errors.New("bad")}},
		"white space":       {json.RawMessage("{}\n"), signed{[]byte(" 1")}, embedding{&signed{[]byte("[1, 2]")}}},
	} {
		q := regent.NewQueue[any](regenttest.NewClient(t), "q")
		for _, data := range payloads {
			_, err := q.Push(t.Context(), data, nil)
			expectText(t, fmt.Sprintf("the push of %#v", data), err, cause)
			expectText(t, fmt.Sprintf("the push of %#v in SQL", data), q.PushTx(t.Context(), regent.Tx{}, data, nil), cause)
		}
	}
}

func TestWhatJSONKeepsOrIsToldToOmitIsAccepted(t *testing.T) {
	type node struct {
		sync.Mutex
		At     time.Time
		Set    map[string]struct{}
		Text   string
		Parent *node `json:"-"`
		note   string
	}
	sent := &node{At: time.Unix(1, 0).UTC(), Set: map[string]struct{}{"a": {}}, Text: "\ufffd", note: "\xff"}
	sent.Parent = sent
	expectSame(t, relay[*node](t, sent), &node{At: sent.At, Set: sent.Set, Text: sent.Text})
}

func TestBytesArriveAsBytes(t *testing.T) {
	type blob []byte
	content := []byte("\x00\xff\xfe")
	expectSame(t, relay[[]byte](t, content), content)
	expectSame(t, relay[any, any](t, content), any(content))
	expectSame(t, relay[any](t, blob(nil)), any([]byte{}))
	expectSame(t, relay[*blob](t, &content), new(blob(content)))
	// Earlier releases sent no header.
	expectSame(t, relay[[]byte](t, "AP/+"), content)
	scripted(t, regent.Config{}, func(t *testing.T, s *script, client *regent.Client, _ *regent.Queue[int]) {
		regent.NewQueue[[]byte](client, "q").Push(t.Context(), content[:2], nil)
		expectText(t, "the request", s.sent("push"), `"payload":"AP8="`, `"headers":{"payload-encoding":"base64"}`)
	})
}

func TestBytesThatCannotBeDecodedFailTheirJob(t *testing.T) {
	codec := regent.Codec[int]{Unmarshal: func(content []byte) (int, error) { return int(content[1]), nil }}
	for _, c := range []struct {
		encoding, payload string
		hasCodec          bool
		want              string
	}{
		{"base64", `"AAc="`, true, "7 map[]"}, {"base64", `"AAc="`, false, "the payload is bytes"}, {"", `"AAc="`, true, "needs bytes"},
		{"hex", `"0007"`, true, "payload-encoding"}, {"base64", `"AAc"`, true, "payload-encoding"}, {"base64", `"AA\nc="`, true, "payload-encoding"},
		{"base64", "null", true, "payload-encoding"}, {"base64", `""`, true, "panic"},
	} {
		scripted(t, regent.Config{}, func(t *testing.T, s *script, _ *regent.Client, q *regent.Queue[int]) {
			fields := `"data": ` + c.payload
			if c.encoding != "" {
				fields += `, "headers": {"payload-encoding": "` + c.encoding + `"}`
			}
			s.deliverOnce(strings.Replace(popped(1, ""), `"data": 1`, fields, 1))
			if c.hasCodec {
				q = q.WithCodec(codec)
			}
			q.Work(workFor(t, time.Second), func(_ context.Context, job *regent.Job[int]) error { return fmt.Errorf("%v %v", job.Data, job.Headers) }, nil)
			expectText(t, fmt.Sprintf("the nack for %+v", c), s.sent("ack"), `"status":"failed"`, c.want)
		})
	}
}
