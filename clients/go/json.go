package regent

import (
	"bytes"
	"cmp"
	"encoding"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync"
	"unicode/utf8"
)

// encoding/json silently changes some values. The functions of this file keep them, or refuse them.

// This bounds the search in a cycle that encoding/json has not followed.
const maxValueDepth = 10_000

var rawType = reflect.TypeFor[json.RawMessage]()

// encodeJSON encodes the value to which pointer points.
func encodeJSON(pointer any) ([]byte, error) {
	text, err := marshal(pointer)
	if err != nil {
		return nil, err
	}
	var found inspection
	value := reflect.ValueOf(pointer).Elem()
	if err := found.inspect(value, 0); err != nil {
		return nil, err
	}
	if found.spacedRaws > 0 {
		if text, err = marshalKeepingRaws(value, found.spacedRaws); err != nil {
			return nil, err
		}
	}
	if !utf8.Valid(text) {
		return nil, errors.New("a json.RawMessage or the result of a MarshalJSON is not valid UTF-8")
	}
	return text, nil
}

// marshal does not escape HTML, which would also change a json.RawMessage.
func marshal(value any) ([]byte, error) {
	var text bytes.Buffer
	encoder := json.NewEncoder(&text)
	encoder.SetEscapeHTML(false)
	err := encoder.Encode(value)
	return bytes.TrimSuffix(text.Bytes(), []byte("\n")), err
}

// An inspection searches a value for what encoding/json would change.
type inspection struct {
	spacedRaws int // values of json.RawMessage from which it could remove white space
}

func isSpacedRaw(v reflect.Value) bool {
	return v.Type() == rawType && bytes.ContainsAny(v.Bytes(), " \t\r\n")
}

func (in *inspection) inspect(v reflect.Value, depth int) (err error) {
	switch kind := v.Kind(); {
	case kind < reflect.Array: // Booleans, numbers and the content of a nil pointer
	case depth > maxValueDepth:
		return errors.New("the value is nested too deeply")
	case isSpacedRaw(v):
		if in.spacedRaws++; len(bytes.TrimSpace(v.Bytes())) < v.Len() {
			return errors.New("white space around a json.RawMessage would be lost; trim it, or use []byte to keep every byte")
		}
	case encodesItself(v):
	case kind == reflect.String && !utf8.ValidString(v.String()):
		return errors.New("a string is not valid UTF-8; use []byte for binary data")
	case kind == reflect.Pointer || kind == reflect.Interface:
		return in.inspect(v.Elem(), depth+1)
	case kind == reflect.Struct:
		return in.inspectStruct(v, depth)
	case kind == reflect.Map:
		for entry := v.MapRange(); err == nil && entry.Next(); {
			err = cmp.Or(in.inspect(entry.Key(), depth+1), in.inspect(entry.Value(), depth+1))
		}
	case (kind == reflect.Slice || kind == reflect.Array) && v.Type().Elem().Kind() >= reflect.Array:
		for i := 0; err == nil && i < v.Len(); i++ {
			err = in.inspect(v.Index(i), depth+1)
		}
	}
	return err
}

func (in *inspection) inspectStruct(v reflect.Value, depth int) error {
	shape := shapeOf(v.Type())
	// A field with the zero value loses nothing.
	if shape.isOpaque && (depth == 0 || !v.IsZero()) {
		return fmt.Errorf("%v has no exported field, so it would arrive empty", v.Type())
	}
	for _, path := range shape.fields {
		// The error means that an embedded pointer is nil.
		if field, err := v.FieldByIndexErr(path); err == nil {
			if err := in.inspect(field, depth+1); err != nil {
				return err
			}
		}
	}
	return nil
}

// marshalKeepingRaws encodes a copy of the value that has a marker for each json.RawMessage, and then replaces the markers.
func marshalKeepingRaws(value reflect.Value, count int) ([]byte, error) {
	prefix, replacements := newID(), []string{}
	masked := copyOf(value)
	rewrite(masked.Elem(), func(v reflect.Value) bool {
		if isSpacedRaw(v) {
			marker := fmt.Sprintf(`"%s/%d"`, prefix, len(replacements))
			replacements = append(replacements, marker, string(v.Bytes()))
			v.SetBytes([]byte(marker))
		}
		return !encodesItself(v)
	})
	if len(replacements) < 2*count {
		return nil, errors.New("a json.RawMessage behind an embedded pointer to an unexported type would lose its white space")
	}
	text, err := marshal(masked.Interface())
	return []byte(strings.NewReplacer(replacements...).Replace(string(text))), err
}

// decodeJSON is json.Unmarshal, but an integer that float64 would change arrives in an interface as a json.Number.
func decodeJSON(text []byte, pointer any) error {
	if !hasLongNumber(text) {
		return json.Unmarshal(text, pointer)
	}
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.UseNumber()
	if err := decoder.Decode(pointer); err != nil {
		return err
	}
	rewrite(reflect.ValueOf(pointer).Elem(), restoreFloat)
	return nil
}

// hasLongNumber looks for 16 digits in a row, because float64 holds every shorter integer.
func hasLongNumber(text []byte) bool {
	digits := 0
	for _, b := range text {
		if b < '0' || b > '9' {
			digits = 0
		} else if digits++; digits == 16 {
			return true
		}
	}
	return false
}

// restoreFloat undoes UseNumber where that has saved nothing. It leaves out the types that decode themselves.
func restoreFloat(v reflect.Value) (hasParts bool) {
	if v.Kind() != reflect.Interface {
		return !shapeOf(v.Type()).unmarshals
	}
	number, ok := v.Interface().(json.Number)
	if !ok {
		return true
	}
	f, err := number.Float64()
	// An integer must be exact, and must also keep its digits when it is encoded again.
	isKept := strconv.FormatFloat(f, 'f', 0, 64) == string(number) && strconv.FormatFloat(f, 'f', -1, 64) == string(number)
	if err == nil && (isKept || strings.ContainsAny(string(number), ".eE")) {
		v.Set(reflect.ValueOf(f))
	}
	return false
}

// copyOf returns a pointer to a shallow copy.
func copyOf(v reflect.Value) reflect.Value {
	pointer := reflect.New(v.Type())
	pointer.Elem().Set(v)
	return pointer
}

// rewrite calls change for v, and for its parts if change returns true. It first replaces pointers, slices and maps with copies,
// so that change affects nothing that v has shared.
func rewrite(v reflect.Value, change func(reflect.Value) bool) {
	if !v.CanSet() || v.IsZero() || !change(v) {
		return
	}
	switch kind := v.Kind(); {
	case kind == reflect.Pointer:
		v.Set(copyOf(v.Elem()))
		rewrite(v.Elem(), change)
	case kind == reflect.Interface:
		content := copyOf(v.Elem()).Elem()
		rewrite(content, change)
		v.Set(content)
	case kind == reflect.Struct:
		rewriteFields(v, change)
	case kind == reflect.Map:
		copied := reflect.MakeMapWithSize(v.Type(), v.Len())
		for key, value := range v.Seq2() {
			value = copyOf(value).Elem()
			rewrite(value, change)
			copied.SetMapIndex(key, value)
		}
		v.Set(copied)
	case (kind == reflect.Slice || kind == reflect.Array) && v.Type().Elem().Kind() >= reflect.Array:
		if kind == reflect.Slice {
			v.Set(reflect.AppendSlice(reflect.MakeSlice(v.Type(), 0, v.Len()), v))
		}
		for i := range v.Len() {
			rewrite(v.Index(i), change)
		}
	}
}

func rewriteFields(v reflect.Value, change func(reflect.Value) bool) {
	for field, value := range v.Fields() {
		switch {
		case field.Tag.Get("json") == "-":
		case field.IsExported():
			rewrite(value, change)
		case field.Anonymous && value.Kind() == reflect.Struct:
			rewriteFields(value, change)
		}
	}
}

// A shape is how encoding/json treats a type.
type shape struct {
	marshals, pointerMarshals bool
	unmarshals                bool
	fields                    [][]int // the paths of a struct's encoded fields
	isOpaque                  bool    // a struct has fields, but exports none
}

var shapes sync.Map

func shapeOf(t reflect.Type) *shape {
	if known, ok := shapes.Load(t); ok {
		return known.(*shape)
	}
	marshals := func(t reflect.Type) bool {
		// An interface is judged by its content, and json.RawMessage must be found behind a pointer.
		isIndirect := t.Kind() == reflect.Interface || t.Kind() == reflect.Pointer && t.Elem() == rawType
		return !isIndirect && (t.Implements(reflect.TypeFor[json.Marshaler]()) || t.Implements(reflect.TypeFor[encoding.TextMarshaler]()))
	}
	s := &shape{marshals: marshals(t), pointerMarshals: marshals(reflect.PointerTo(t))}
	s.unmarshals = reflect.PointerTo(t).Implements(reflect.TypeFor[json.Unmarshaler]())
	if t.Kind() == reflect.Struct {
		s.addFields(t, nil, []reflect.Type{t})
		s.isOpaque = s.isOpaque && len(s.fields) == 0
	}
	shapes.Store(t, s)
	return s
}

// addFields also adds the fields of embedded structs. Those in outer are skipped, because a struct can embed a pointer to itself.
func (s *shape) addFields(t reflect.Type, path []int, outer []reflect.Type) {
	for field := range t.Fields() {
		tag, inner, fieldPath := field.Tag.Get("json"), field.Type, slices.Concat(path, field.Index)
		if inner.Kind() == reflect.Pointer {
			inner = inner.Elem()
		}
		switch {
		case tag == "-":
		case field.Anonymous && inner.Kind() == reflect.Struct && (tag == "" || !field.IsExported()):
			if !slices.Contains(outer, inner) {
				s.addFields(inner, fieldPath, append(outer, inner))
			}
		case field.IsExported():
			s.fields = append(s.fields, fieldPath)
		default:
			s.isOpaque = true
		}
	}
}

func encodesItself(v reflect.Value) bool {
	s := shapeOf(v.Type())
	return s.marshals || s.pointerMarshals && v.CanAddr()
}
