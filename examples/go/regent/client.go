// Package regent is a small client for the Regent message broker.
package regent

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"math/rand"
	"net/http"
	"net/url"
	"os"
	"strconv"
	"strings"
	"time"
)

// Item is a message to push. TransactionID is its deduplication key, which makes retries safe.
type Item struct {
	Queue         string `json:"queue"`
	Partition     string `json:"partition"`
	TransactionID string `json:"transactionId"`
	Payload       any    `json:"payload"`
}

// Message is a popped message.
type Message struct {
	TransactionID string          `json:"transactionId"`
	PartitionID   string          `json:"partitionId"`
	LeaseID       string          `json:"leaseId"`
	ConsumerGroup string          `json:"consumerGroup"`
	Data          json.RawMessage `json:"data"`
}

// Client retries temporary failures until the context of the call ends.
// The context never interrupts a request in flight, because the response may carry a lease.
type Client struct {
	url, token string
	http       http.Client
}

// FromEnvironment returns a client for REGENT_URL, with the optional REGENT_TOKEN.
func FromEnvironment() *Client {
	address := strings.TrimRight(os.Getenv("REGENT_URL"), "/")
	if address == "" {
		address = "http://127.0.0.1:6632"
	}
	return &Client{url: address, token: os.Getenv("REGENT_TOKEN"), http: http.Client{Timeout: 20 * time.Second}}
}

// Push stores the items and returns the status of each: queued, duplicate or buffered.
func (c *Client) Push(ctx context.Context, items []Item) (statuses []string, err error) {
	err = retry(ctx, func() error {
		var results []struct{ Status, Error string }
		if err := c.send("POST", "/push", map[string]any{"items": items}, &results); err != nil {
			return err
		}
		statuses = nil
		for _, result := range results {
			// HTTP 201 does not mean stored. When the request is repeated, the stored items are duplicates.
			if result.Status == "failed" {
				return temporary{error: fmt.Errorf("push failed: %s", result.Error)}
			}
			statuses = append(statuses, result.Status)
		}
		return nil
	})
	return statuses, err
}

// Pop waits up to five seconds for messages. All of them come from one partition and share one lease.
func (c *Client) Pop(ctx context.Context, queue, group string, lease time.Duration) ([]Message, error) {
	path := fmt.Sprintf("/pop/queue/%s?consumerGroup=%s&subscriptionMode=all&batch=10&leaseSeconds=%.0f&wait=true&timeout=5000",
		url.PathEscape(queue), url.QueryEscape(group), lease.Seconds())
	var batch struct{ Messages []Message }
	err := retry(ctx, func() error { return c.send("GET", path, nil, &batch) })
	return batch.Messages, err
}

// Ack reports a message as completed, failed or retry. It returns an error if the broker rejects the ack.
func (c *Client) Ack(ctx context.Context, m Message, status, reason string) error {
	body := map[string]string{
		"consumerGroup": m.ConsumerGroup, "transactionId": m.TransactionID, "partitionId": m.PartitionID, "leaseId": m.LeaseID,
		"status": status, "error": reason,
	}
	return retry(ctx, func() error {
		var results [1]struct {
			Success bool
			Error   string
		}
		if err := c.send("POST", "/ack", body, &results); err != nil || results[0].Success {
			return err
		}
		err := fmt.Errorf("ack rejected: %s", results[0].Error)
		if results[0].Error == "pool" || strings.HasPrefix(results[0].Error, "ack flush failed") {
			return temporary{error: err}
		}
		return err
	})
}

// Extend renews a lease. It returns an error if the lease has already ended.
func (c *Client) Extend(ctx context.Context, leaseID string, lease time.Duration) error {
	var result struct{ Success bool }
	err := retry(ctx, func() error {
		return c.send("POST", "/lease/"+url.PathEscape(leaseID)+"/extend", map[string]any{"seconds": int(lease.Seconds())}, &result)
	})
	if err == nil && !result.Success {
		return errors.New("the lease has ended")
	}
	return err
}

// temporary marks an error after which the request can be sent again.
type temporary struct {
	error
	retryAfter time.Duration
}

func retry(ctx context.Context, attempt func() error) error {
	for backoff := 200 * time.Millisecond; ; {
		var failure temporary
		if err := attempt(); !errors.As(err, &failure) {
			return err
		}
		log.Printf("retrying: %v", failure)
		select {
		case <-ctx.Done():
			return fmt.Errorf("%w after: %v", ctx.Err(), failure)
		case <-time.After(failure.retryAfter + time.Duration(rand.Int63n(int64(backoff)))):
		}
		if backoff < 5*time.Second {
			backoff *= 2
		}
	}
}

func (c *Client) send(method, path string, body, result any) error {
	var encoded bytes.Buffer
	if body != nil {
		if err := json.NewEncoder(&encoded).Encode(body); err != nil {
			return err
		}
	}
	request, err := http.NewRequest(method, c.url+"/api/v1"+path, &encoded)
	if err != nil {
		return err
	}
	request.Header.Set("Content-Type", "application/json")
	if c.token != "" {
		request.Header.Set("Authorization", "Bearer "+c.token)
	}
	response, err := c.http.Do(request)
	if err != nil {
		return temporary{error: err}
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	switch status := response.StatusCode; {
	case err != nil:
		return temporary{error: err}
	case status == http.StatusTooManyRequests || status >= 500:
		seconds, _ := strconv.Atoi(response.Header.Get("Retry-After"))
		return temporary{fmt.Errorf("HTTP %d: %s", status, text), time.Duration(seconds) * time.Second}
	case status >= 300:
		return fmt.Errorf("HTTP %d: %s", status, text)
	case status == http.StatusNoContent:
		return nil
	}
	return json.Unmarshal(text, result)
}
