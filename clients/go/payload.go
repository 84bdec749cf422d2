package regent

import (
	"encoding/json"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"
)

// A flatStruct lists the JSON names of a struct that has only plain strings, numbers and booleans, in the order of its fields.
// Events mostly have that shape, and encoding/json would spend a quarter of an application's CPU time on decoding them.
type flatStruct []string

var plainTag = regexp.MustCompile(`^(\w[\w-]*)?(,omitempty|,omitzero)*$`)

// flatStructOf returns nil for any type to which encoding/json might apply a special rule.
func flatStructOf(t reflect.Type) (names flatStruct) {
	// Any method could be one that decodes the value.
	if t.Kind() != reflect.Struct || reflect.PointerTo(t).NumMethod() > 0 {
		return nil
	}
	for field := range t.Fields() {
		tag := field.Tag.Get("json")
		name, _, _ := strings.Cut(tag, ",")
		if name == "" {
			name = field.Name
		}
		kind := field.Type.Kind()
		isPlain := kind == reflect.String || reflect.Bool <= kind && kind <= reflect.Float64
		if !isPlain || field.Type.PkgPath() != "" || field.Anonymous || !field.IsExported() || !plainTag.MatchString(tag) || slices.Contains(names, name) {
			return nil
		}
		names = append(names, name)
	}
	return names
}

// unmarshal equals json.Unmarshal for the valid JSON that a broker delivers, and leaves every unusual payload to it.
func unmarshal[T any](names flatStruct, data []byte, value *T) error {
	if names != nil && names.decode(data, reflect.ValueOf(value).Elem()) {
		return nil
	}
	*value = *new(T)
	return json.Unmarshal(data, value)
}

func (names flatStruct) decode(data []byte, target reflect.Value) bool {
	s := scanner{data: data}
	for key := range s.members() {
		i := slices.IndexFunc(names, func(name string) bool { return name == string(key) })
		if text := s.value(); i < 0 || s.bad || !setPlain(target.Field(i), text) {
			return false
		}
	}
	return s.ok()
}

func setPlain(field reflect.Value, text []byte) bool {
	switch {
	case field.Kind() == reflect.String:
		field.SetString(unquote(text))
		return text[0] == '"' && utf8.Valid(text)
	case field.Kind() == reflect.Bool:
		field.SetBool(string(text) == "true")
		return field.Bool() || string(text) == "false"
	case field.CanInt():
		n, err := strconv.ParseInt(string(text), 10, field.Type().Bits())
		field.SetInt(n)
		return err == nil
	case field.CanUint():
		n, err := strconv.ParseUint(string(text), 10, field.Type().Bits())
		field.SetUint(n)
		return err == nil
	}
	n, err := strconv.ParseFloat(string(text), field.Type().Bits())
	field.SetFloat(n)
	return err == nil
}
