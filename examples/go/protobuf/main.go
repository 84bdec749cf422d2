// This program sends a reading in protobuf's wire format through a queue, and prints it when it arrives.
package main

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"log"

	"regent.example/regent"
)

// A message has the methods that protobuf's generators gogo and vtprotobuf (with the suffix VT) add to a type.
// With google.golang.org/protobuf, embed proto.Message instead, and call proto.Marshal and proto.Unmarshal in protoCodec.
type message[M any] interface {
	*M
	Marshal() ([]byte, error)
	Unmarshal([]byte) error
}

// protoCodec serves every generated type.
func protoCodec[M any, P message[M]]() regent.Codec[P] {
	return regent.Codec[P]{
		Marshal: func(m P) ([]byte, error) { return m.Marshal() },
		Unmarshal: func(wire []byte) (P, error) {
			m := P(new(M))
			return m, m.Unmarshal(wire)
		},
	}
}

// Reading stands in for the code that is generated from `message Reading { uint64 watt_hours = 1; }`.
type Reading struct{ WattHours uint64 }

const wattHoursTag = 1 << 3

func (r *Reading) Marshal() ([]byte, error) {
	return binary.AppendUvarint([]byte{wattHoursTag}, r.WattHours), nil
}

func (r *Reading) Unmarshal(wire []byte) (err error) {
	value, ok := bytes.CutPrefix(wire, []byte{wattHoursTag})
	if !ok {
		return errors.New("the reading lacks its field")
	}
	r.WattHours, err = binary.ReadUvarint(bytes.NewReader(value))
	return err
}

func run(ctx context.Context) error {
	client, err := regent.NewClient(nil)
	if err != nil {
		return err
	}
	defer client.Close()

	readings := regent.NewQueue[*Reading](client, "meter-readings").WithCodec(protoCodec[Reading]())
	if _, err := readings.Push(ctx, &Reading{WattHours: 1999}, &regent.PushOptions{Partition: "meter-1"}); err != nil {
		return err
	}
	return readings.Work(ctx, func(_ context.Context, job *regent.Job[*Reading]) error {
		fmt.Println(job.Partition, "has used", job.Data.WattHours, "Wh")
		return nil
	}, &regent.WorkOptions{UntilEmpty: true})
}

func main() {
	if err := run(context.Background()); err != nil {
		log.Fatal(err)
	}
}
