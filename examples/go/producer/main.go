// The producer pushes a JSON array of orders from standard input. It is safe to run it again with the same orders.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"

	"example.com/billing/orders"
	"regent.example/regent"
)

func main() {
	var input []orders.Order
	if err := json.NewDecoder(os.Stdin).Decode(&input); err != nil {
		log.Fatalf("cannot read the orders: %v", err)
	}
	client, err := regent.NewClient(nil)
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	messages := make([]regent.Message[orders.Order], len(input))
	for i, order := range input {
		// One partition per customer keeps each customer's orders in sequence.
		messages[i].Data, messages[i].Options = order, regent.PushOptions{ID: order.ID, Partition: order.Customer}
	}
	results, err := orders.Queue(client).PushMany(context.Background(), messages)
	if err != nil {
		log.Fatal(err)
	}
	for _, result := range results {
		fmt.Println(result.ID, result.Status)
	}
}
