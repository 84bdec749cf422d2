package regent

import (
	"cmp"
	"encoding/json"
	"slices"
	"time"
)

// A leaseHead is the part of a pop's response that precedes the messages. The tags spare encoding/json a search that ignores case.
type leaseHead struct {
	LeaseID      string `json:"leaseId"`
	LeaseSeconds int    `json:"leaseSeconds"`
}

// popped is the response to a pop.
type popped struct {
	leaseHead
	Messages    []*delivery `json:"messages"`
	RetryLimit  limitField  `json:"retryLimit"`
	Ordered     bool        `json:"ordered"`
	AcksMayWait bool        `json:"acksMayWait"`
	Truncated   bool        `json:"truncated"`
	Conflation  bool        `json:"conflation"`
	Filtered    bool        `json:"filtered"`
	Unfinished  string      `json:"unfinished"`
}

// A limitField tells a missing retry limit from null, which means no limit.
type limitField struct {
	isPresent bool
	value     int
}

func (f *limitField) UnmarshalJSON(text []byte) error {
	f.isPresent, f.value = true, Unlimited
	return json.Unmarshal(text, &f.value)
}

// A delivery is a message as a pop returns it. Its last group of fields belongs to the worker's state.
type delivery struct {
	ID                string            `json:"transactionId"`
	Partition         string            `json:"partition"`
	PartitionID       string            `json:"partitionId"`
	Offset            int64             `json:"offset"`
	Payload           json.RawMessage   `json:"data"`
	Headers           map[string]string `json:"headers"`
	CreatedAt         time.Time         `json:"createdAt"`
	ProducerSub       string            `json:"producerSub"`
	Attempt           int               `json:"attempt"`
	Failures          int               `json:"failures"`
	OwnRetryLimit     limitField        `json:"retryLimit"`
	DeadLettersBefore *int              `json:"deadLettersBefore"` // only for a job that waits for earlier ones
	Suspect           bool              `json:"suspect"`

	retryLimit int
	lane       *lane
	index      int // in lane.jobs

	own    ownAck
	ackErr *failure // of the handler's latest ack
}

func (d *delivery) isLastAttempt() bool { return d.Failures >= d.retryLimit }
func (d *delivery) isSuspect() bool     { return d.Suspect && d.Attempt > d.Failures+1 }

// parsePopped also accepts the empty body of a pop without jobs.
func parsePopped(body []byte) (response popped, err error) {
	if len(body) > 0 && (json.Unmarshal(body, &response) != nil || response.Messages == nil || slices.Contains(response.Messages, nil)) {
		return popped{}, errForeign
	}
	if len(response.Messages) > 0 && response.LeaseID == "" {
		return popped{}, errForeign
	}
	for _, d := range response.Messages {
		d.retryLimit = cmp.Or(d.OwnRetryLimit, response.RetryLimit).value
	}
	return response, nil
}

func (leased *lease) split(messages []*delivery) []*lane {
	lanes := make([]*lane, 0, len(messages))
	byKey := make(map[laneKey]*lane, len(messages))
	for _, d := range messages {
		key := laneKey{partition: d.Partition}
		if !leased.ordered {
			key.offset = d.Offset
		}
		l := byKey[key]
		if l == nil || !leased.ordered {
			l = &lane{key: key, lease: leased, readyAt: leased.receivedAt}
			byKey[key], lanes = l, append(lanes, l)
		}
		d.lane, d.index = l, len(l.jobs)
		l.jobs, l.end = append(l.jobs, d), l.end+1
	}
	return lanes
}
