package main

import (
	"crypto/rand"
	"encoding/base64"
	"log"
	random "math/rand/v2"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
)

const (
	devices         = 1000
	fullLoadCallers = 256
	maxBacklog      = 5000
	timeout         = time.Minute
)

type event struct {
	ID int `json:"id"`
	// At is the time of the push, in milliseconds since the program started.
	At   float64 `json:"at"`
	Text string  `json:"text"`
}

// An application pushes events, and keeps track of each until it is handled.
type application struct {
	push      pushFunc
	started   time.Time
	texts     []string
	callers   sync.WaitGroup
	isLoading atomic.Bool

	mu        sync.Mutex
	lastID    int
	unhandled map[int]struct{}
	delays    []float64
}

func newApplication() *application {
	app := &application{started: time.Now(), unhandled: map[int]struct{}{}}
	// With its id and time, an event has about 256 bytes.
	data := make([]byte, 159)
	for range 4096 {
		rand.Read(data)
		app.texts = append(app.texts, base64.StdEncoding.EncodeToString(data))
	}
	return app
}

func (a *application) now() float64 {
	return float64(time.Since(a.started)) / float64(time.Millisecond)
}

func (a *application) handle(e event) {
	delay := a.now() - e.At
	a.mu.Lock()
	defer a.mu.Unlock()
	// A redelivery does not count again.
	if _, isNew := a.unhandled[e.ID]; isNew {
		a.delays = append(a.delays, delay)
	}
	delete(a.unhandled, e.ID)
}

// pushNext pushes an event and waits for its confirmation. It returns false if the backlog is full.
func (a *application) pushNext() bool {
	a.mu.Lock()
	if len(a.unhandled) >= maxBacklog {
		a.mu.Unlock()
		return false
	}
	a.lastID++
	id := a.lastID
	a.unhandled[id] = struct{}{}
	a.mu.Unlock()
	check(a.push("device-"+strconv.Itoa(id%devices), event{id, a.now(), a.texts[id%len(a.texts)]}))
	return true
}

// load pushes until drain is called. A rate of 0 means full load.
func (a *application) load(rate float64) {
	a.isLoading.Store(true)
	if rate > 0 {
		a.callers.Go(func() { a.offer(rate) })
		return
	}
	for range fullLoadCallers {
		a.callers.Go(func() {
			for a.isLoading.Load() {
				if !a.pushNext() {
					time.Sleep(2 * time.Millisecond)
				}
			}
		})
	}
}

// offer drops arrivals while the backlog is full, so a broker that cannot keep up shows a lower rate.
func (a *application) offer(rate float64) {
	for due := time.Now(); a.isLoading.Load(); {
		for time.Until(due) <= 0 {
			a.callers.Go(func() { a.pushNext() })
			due = due.Add(time.Duration(random.ExpFloat64() / rate * float64(time.Second)))
		}
		// The timers of Node.js are no finer, and both programs must offer the same traffic.
		time.Sleep(max(time.Until(due), time.Millisecond))
	}
}

func (a *application) backlog() int {
	a.mu.Lock()
	defer a.mu.Unlock()
	return len(a.unhandled)
}

// drain stops the load, and ends the program unless every event is confirmed and handled in time.
// It returns the delays of the events since its previous call.
func (a *application) drain() []float64 {
	deadline := time.AfterFunc(timeout, func() { log.Fatalf("the drain timed out, and %d events were not handled", a.backlog()) })
	defer deadline.Stop()
	a.isLoading.Store(false)
	a.callers.Wait()
	for a.backlog() > 0 {
		time.Sleep(2 * time.Millisecond)
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	delays := a.delays
	a.delays = nil
	return delays
}
