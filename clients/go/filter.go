package regent

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
)

// A Filter selects messages by their headers. Each named header must have one of its values, and a final * matches any rest.
type Filter map[string][]string

// UnmarshalJSON also accepts a single value in place of a list, as the broker does.
func (f *Filter) UnmarshalJSON(text []byte) error {
	var fields map[string]json.RawMessage
	if err := json.Unmarshal(text, &fields); err != nil || fields == nil {
		return err
	}
	*f = Filter{}
	for name, field := range fields {
		values := make([]string, 1)
		if json.Unmarshal(field, &values[0]) != nil {
			if err := json.Unmarshal(field, &values); err != nil {
				return err
			}
		}
		(*f)[name] = values
	}
	return nil
}

// encode returns "" for no filter. The broker checks the names and values.
func (f Filter) encode() (string, error) {
	if len(f) == 0 {
		return "", nil
	}
	text, err := encodeJSON(&f)
	if err != nil {
		return "", fmt.Errorf("regent: encoding the filter: %w", err)
	}
	return string(text), nil
}

// SetFilter changes the filter of a group from now on, or removes it with nil. Running workers with another [WorkOptions.Where]
// then take no more jobs. It reports whether the filter has changed, and false if the group does not exist yet.
func (q *Queue[T]) SetFilter(ctx context.Context, group string, where Filter) (changed bool, err error) {
	path, pathErr := q.groupPath(group)
	text, err := where.encode()
	if err := cmp.Or(pathErr, err); err != nil || q.client.recorder != nil {
		return false, err
	}
	var reply struct{ Changed *bool }
	err = q.client.do(ctx, request{
		method: http.MethodPut, path: path + "/filter", value: map[string]any{"where": json.RawMessage(cmp.Or(text, "null"))},
		parse: func(data []byte) error {
			return fromBroker(json.Unmarshal(data, &reply) == nil && reply.Changed != nil)
		},
	})
	if refused, ok := errors.AsType[*StatusError](err); ok && refused.Code == "no_such_group" {
		return false, nil
	}
	return orZero(reply.Changed), err
}
