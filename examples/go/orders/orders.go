// Package orders holds what the producer and the consumer share.
package orders

import "regent.example/regent"

// An Order is the payload of a message.
type Order struct {
	ID          string  `json:"id"`
	Customer    string  `json:"customer"`
	Total       float64 `json:"total"`
	WorkSeconds int     `json:"workSeconds,omitzero"`
}

// Queue returns the queue of orders.
func Queue(client *regent.Client) *regent.Queue[Order] {
	return regent.NewQueue[Order](client, "orders")
}
