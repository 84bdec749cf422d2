package main

import (
	"context"
	"encoding/json"
	"errors"
	"log"
	"sync"
	"sync/atomic"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nuid"
	amqp "github.com/rabbitmq/amqp091-go"

	"regent.example/regent"
)

const prefetch = 500

// A pushFunc returns when the broker has confirmed the event.
type pushFunc func(device string, e event) error

// Each of the peers starts its consumer.
var peers = map[string]func(address string, handle func(event)) pushFunc{
	"regent":        connectRegent,
	"nats-safe":     connectNATS,
	"rabbitmq-safe": connectRabbitMQ,
}

func decode(body []byte) (e event) {
	check(json.Unmarshal(body, &e))
	return e
}

func connectRegent(address string, handle func(event)) pushFunc {
	ctx := context.Background()
	queue := regent.NewQueue[event](must(regent.NewClient(&regent.Config{URLs: []string{"http://" + address}})), "events")
	check(queue.Declare(ctx, &regent.QueueOptions{Ordered: new(true)}))
	handler := func(_ context.Context, job *regent.Job[event]) error {
		handle(job.Data)
		return nil
	}
	go func() { check(queue.Work(ctx, handler, &regent.WorkOptions{Concurrency: 100})) }()
	return func(device string, e event) error {
		_, err := queue.Push(ctx, e, &regent.PushOptions{Partition: device})
		return err
	}
}

func connectNATS(address string, handle func(event)) pushFunc {
	client := must(must(nats.Connect("nats://" + address)).JetStream(nats.MaxWait(timeout)))
	must(client.AddStream(&nats.StreamConfig{Name: "events", Subjects: []string{"events.*"}}))
	// This is a push consumer. nats.go 1.22 cannot pull continuously, and its Fetch takes two requests whenever the stream is idle.
	must(client.QueueSubscribe("events.*", "workers", func(message *nats.Msg) {
		handle(decode(message.Data))
		check(message.Ack())
	}, nats.Durable("workers"), nats.AckExplicit(), nats.ManualAck()))
	return func(device string, e event) error {
		_, err := client.Publish("events."+device, must(json.Marshal(e)), nats.MsgId(nuid.Next()))
		return err
	}
}

func connectRabbitMQ(address string, handle func(event)) pushFunc {
	// With one connection, flow control of the publisher would also hold back the acks. Go sets TCP_NODELAY by default.
	open := func() *amqp.Channel { return must(must(amqp.Dial("amqp://" + address)).Channel()) }
	publisher, consumer := open(), open()
	must(publisher.QueueDeclare("events", true, false, false, false, amqp.Table{"x-queue-type": "quorum"}))
	consumeRabbitMQ(consumer, handle)
	return confirmedPublisher(publisher)
}

func consumeRabbitMQ(channel *amqp.Channel, handle func(event)) {
	check(channel.Qos(prefetch, 0, false))
	deliveries := must(channel.Consume("events", "", false, false, false, false, nil))
	var newest atomic.Uint64
	wake := make(chan struct{}, 1)
	go func() {
		for delivery := range deliveries {
			handle(decode(delivery.Body))
			newest.Store(delivery.DeliveryTag)
			select {
			case wake <- struct{}{}:
			default:
			}
		}
		log.Fatal("RabbitMQ has ended the consumer")
	}()
	// One ack covers all deliveries that were handled while the previous ack was sent.
	go func() {
		var acked uint64
		for range wake {
			if tag := newest.Load(); tag > acked {
				check(channel.Ack(tag, true))
				acked = tag
			}
		}
	}()
}

// confirmedPublisher matches confirmations itself. The deferred confirmations of amqp091-go 1.5 are registered after the message is sent,
// and so can miss a quick one.
func confirmedPublisher(channel *amqp.Channel) pushFunc {
	check(channel.Confirm(false))
	confirmations := channel.NotifyPublish(make(chan amqp.Confirmation, maxBacklog))
	// The library reports confirmations in the order of the messages.
	waiting := make(chan chan bool, maxBacklog)
	go func() {
		for confirmation := range confirmations {
			<-waiting <- confirmation.Ack
		}
		log.Fatal("RabbitMQ has closed the publisher's channel")
	}()
	var sending sync.Mutex
	return func(_ string, e event) error {
		message, isStored := amqp.Publishing{DeliveryMode: amqp.Persistent, Body: must(json.Marshal(e))}, make(chan bool, 1)
		sending.Lock()
		waiting <- isStored
		err := channel.PublishWithContext(context.Background(), "", "events", false, false, message)
		sending.Unlock()
		if err == nil && !<-isStored {
			return errors.New("RabbitMQ has refused an event")
		}
		return err
	}
}
