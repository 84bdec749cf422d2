// The consumer bills orders until it receives SIGINT or SIGTERM.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"

	"example.com/billing/orders"
	"regent.example/regent"
)

// bill must be idempotent, because a job runs again if its worker dies.
func bill(ctx context.Context, job *regent.Job[orders.Order]) error {
	if job.Data.Total <= 0 {
		return regent.DeadLetter(errors.New("the total must be positive"))
	}
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(time.Duration(job.Data.WorkSeconds) * time.Second):
	}
	fmt.Println("billed", job.Data.ID)
	return nil
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	client, err := regent.NewClient(nil)
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	if err := orders.Queue(client).Work(ctx, bill, &regent.WorkOptions{Group: "billing", Concurrency: 10}); err != nil {
		log.Fatal(err)
	}
}
