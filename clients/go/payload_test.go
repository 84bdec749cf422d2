package regent

import (
	"encoding/json"
	"fmt"
	"reflect"
	"testing"
	"time"
)

type flat struct {
	Text  string `json:"s,omitempty"`
	Other string `json:"S"`
	B     bool
	I     int8
	U     uint16
	F     float32 `json:",omitzero"`
	D     float64
}

func FuzzFlatStructsDecodeAsWithEncodingJSON(f *testing.F) {
	for _, seed := range []string{
		`{"s": "é", "S": "a\"\ud800", "B": true, "I": -128, "U": 7, "F": 1e-3, "D": -0}`, `{}`, `null`, `[]`, `7`, "{\"s\": \"\xff\"}",
		`{"s": "a", "s": null}`, `{"b": true}`, `{"I": 128}`, `{"I": 1.0}`, `{"U": -0}`, `{"F": 1e39}`, `{"B": 1}`, `{"D": "1"}`, `{"\u0049": 1}`,
	} {
		f.Add(seed)
	}
	names := flatStructOf(reflect.TypeFor[flat]())
	if !names.decode([]byte(`{"s": "a", "D": 1}`), reflect.ValueOf(new(flat)).Elem()) {
		f.Fatal("a usual payload took the slow path")
	}
	f.Fuzz(func(t *testing.T, payload string) {
		var got, want flat
		gotErr, wantErr := unmarshal(names, []byte(payload), &got), json.Unmarshal([]byte(payload), &want)
		if json.Valid([]byte(payload)) && fmt.Sprintf("%#v %v", got, gotErr) != fmt.Sprintf("%#v %v", want, wantErr) {
			t.Fatalf("got %#v and %v, want %#v and %v", got, gotErr, want, wantErr)
		}
	})
}

type custom struct{ A int }

func (*custom) UnmarshalJSON([]byte) error { return nil }

func TestSpecialTypesAreLeftToEncodingJSON(t *testing.T) {
	type quoted struct {
		A int `json:"a,string"`
	}
	type omitted struct {
		A int `json:"-"`
	}
	type shadowed struct {
		A int `json:"B"`
		B int
	}
	for _, value := range []any{
		custom{}, quoted{}, omitted{}, shadowed{}, struct{ flat }{}, struct{ a int }{}, struct{ A json.Number }{}, struct{ A time.Time }{}, &flat{}, 7,
	} {
		if flatStructOf(reflect.TypeOf(value)) != nil {
			t.Errorf("%T counts as flat", value)
		}
	}
}
