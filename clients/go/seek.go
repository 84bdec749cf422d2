package regent

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"
	"unicode/utf8"
)

// A Position is the target of [Queue.Seek].
type Position struct {
	field string
	value any
}

// AtStart is the oldest stored message.
func AtStart() Position { return AtTime(time.Unix(0, 0)) }

// AtTime is the first message that was stored at or after t.
func AtTime(t time.Time) Position { return Position{"timestamp", t.UTC()} }

// AtOffset is the message with this [Job.Offset]. It needs [SeekOptions.Partition].
func AtOffset(offset int64) Position { return Position{"offset", offset} }

// AtEnd lies after all existing messages, so it skips those that the group has not finished.
func AtEnd() Position { return Position{"toEnd", true} }

// SeekOptions are the options of [Queue.Seek].
type SeekOptions struct {
	// Group is the consumer group to move. The default is that of workers without a group.
	Group string
	// Partition restricts the seek to one partition.
	Partition string
	// AllowSkip also moves the group forwards, past unfinished messages, and creates a missing group. [AtEnd] implies it.
	AllowSkip bool
	// DryRun moves nothing, and only reports the effect.
	DryRun bool
}

// A SeekResult is the effect of a seek.
type SeekResult struct {
	PartitionsUpdated  int64
	Skipped            int64 // unfinished messages that the group no longer receives
	ReadAgain          int64 // finished messages that it receives again; only a dry run counts them
	DeadLettersRemoved int64 // those of the group whose messages it receives again
}

// Seek moves a consumer group back, so that it receives the messages from a position on again. It ends the group's leases on those.
// If the broker's response is lost, Seek returns [ErrUnavailable], because a second seek could repeat jobs once more.
func (q *Queue[T]) Seek(ctx context.Context, to Position, options *SeekOptions) (result SeekResult, err error) {
	o := orZero(options)
	switch {
	case to.field == "":
		return result, errors.New("regent: Seek needs a position, such as AtStart()")
	case to.field == "offset" && o.Partition == "":
		return result, errors.New("regent: AtOffset needs a Partition, because each has its own offsets")
	}
	path, err := q.groupPath(o.Group)
	if err := cmp.Or(err, checkSegment(o.Partition)); err != nil {
		return result, err
	}
	if o.Partition != "" {
		path += "/partitions/" + url.PathEscape(o.Partition)
	}
	body := map[string]any{to.field: to.value, "rewindOnly": !o.AllowSkip && to.field != "toEnd", "dryRun": o.DryRun}
	var reply struct {
		Success bool
		SeekResult
	}
	err = q.client.do(ctx, request{
		method: http.MethodPost, path: path + "/seek", value: body, unrepeatable: !o.DryRun, timeout: q.client.config.Timeout,
		parse: func(data []byte) error { return fromBroker(json.Unmarshal(data, &reply) == nil && reply.Success) },
	})
	return reply.SeekResult, err
}

// groupPath is the start of the routes for one of the queue's groups.
func (q *Queue[T]) groupPath(group string) (string, error) {
	path := "/api/v1/consumer-groups/" + url.PathEscape(cmp.Or(group, defaultGroup)) + "/queues/" + url.PathEscape(q.name)
	return path, cmp.Or(checkName(q.name), checkSegment(q.name), checkSegment(group))
}

// checkSegment refuses a name with which a proxy that normalises paths would send the request to a whole queue, or to another.
func checkSegment(name string) error {
	parts := strings.Split(name, "/")
	if slices.Contains(parts, ".") || slices.Contains(parts, "..") || !utf8.ValidString(name) {
		return fmt.Errorf("regent: %q cannot be part of a URL's path", name)
	}
	return nil
}
