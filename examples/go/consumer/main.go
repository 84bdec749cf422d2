// The consumer bills orders until it receives SIGINT or SIGTERM.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"

	"example.com/billing/regent"
)

const leaseTime = 30 * time.Second

// bill is the application's work. It must be idempotent, because a message can be delivered more than once.
// Its context ends when the lease is lost.
func bill(ctx context.Context, m regent.Message) error {
	var order struct {
		Total       float64
		WorkSeconds int
	}
	if err := json.Unmarshal(m.Data, &order); err != nil {
		return err
	}
	if order.Total <= 0 {
		return errors.New("the total must be positive")
	}
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(time.Duration(order.WorkSeconds) * time.Second):
	}
	fmt.Println("billed", m.TransactionID)
	return nil
}

func main() {
	stopping, cancel := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer cancel()
	client := regent.FromEnvironment()
	for stopping.Err() == nil {
		batch, err := client.Pop(stopping, "orders", "billing", leaseTime)
		if err != nil && stopping.Err() == nil {
			log.Fatal(err)
		}
		if err == nil && len(batch) > 0 {
			if err := process(stopping, client, batch); err != nil {
				log.Printf("batch abandoned: %v", err)
			}
		}
	}
}

// process handles a batch in order. The broker redelivers every message that is not completed here.
func process(stopping context.Context, client *regent.Client, batch []regent.Message) error {
	leased, endLease := context.WithCancel(context.Background())
	defer endLease()
	go func() {
		defer endLease()
		if err := keepLease(leased, client, batch[0].LeaseID); leased.Err() == nil {
			log.Printf("lease lost: %v", err)
		}
	}()
	ack := func(m regent.Message, status, reason string) error {
		ctx, cancel := context.WithTimeout(leased, leaseTime)
		defer cancel()
		return client.Ack(ctx, m, status, reason)
	}

	for _, m := range batch {
		if stopping.Err() != nil {
			// This releases the rest of the batch immediately, and does not count as a failure.
			return ack(m, "retry", "")
		}
		if err := bill(leased, m); err != nil {
			if leased.Err() != nil {
				return err
			}
			// A failure ends the lease. The broker redelivers this message and those after it.
			return ack(m, "failed", err.Error())
		}
		if err := ack(m, "completed", ""); err != nil {
			return err
		}
	}
	return nil
}

// keepLease extends the lease until the context ends or an extension fails.
func keepLease(leased context.Context, client *regent.Client, leaseID string) error {
	for {
		select {
		case <-leased.Done():
			return nil
		case <-time.After(leaseTime / 3):
		}
		// Retrying is pointless once the rest of the lease has run out.
		ctx, cancel := context.WithTimeout(leased, leaseTime*2/3)
		err := client.Extend(ctx, leaseID, leaseTime)
		cancel()
		if err != nil {
			return err
		}
	}
}
