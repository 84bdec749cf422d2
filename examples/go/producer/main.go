// The producer pushes a JSON array of orders from standard input. It is safe to run it again with the same orders.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"time"

	"example.com/billing/regent"
)

type order struct {
	ID          string  `json:"id"`
	Customer    string  `json:"customer"`
	Total       float64 `json:"total"`
	WorkSeconds int     `json:"workSeconds,omitempty"`
}

func main() {
	var orders []order
	if err := json.NewDecoder(os.Stdin).Decode(&orders); err != nil {
		log.Fatalf("cannot read the orders: %v", err)
	}
	items := make([]regent.Item, len(orders))
	for i, o := range orders {
		if o.ID == "" || o.Customer == "" {
			log.Fatal("every order needs an id and a customer")
		}
		// One partition per customer keeps each customer's orders in sequence.
		items[i] = regent.Item{Queue: "orders", Partition: o.Customer, TransactionID: o.ID, Payload: o}
	}

	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	statuses, err := regent.FromEnvironment().Push(ctx, items)
	if err != nil {
		log.Fatal(err)
	}
	for i, status := range statuses {
		fmt.Println(orders[i].ID, status)
	}
}
