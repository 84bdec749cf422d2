// Events pushes one event per call for 1,000 devices through the Go client, and handles them in the same process.
//
//	events PEER PORT RATE
//
// The broker listens on 127.0.0.1:PORT. A PEER that contains "jobs" selects an unordered queue. RATE is events per second, and 0 means
// full load from 256 callers. The program prints "ready", and then one line of JSON for each line of its input: the events handled
// and its CPU microseconds so far, and the median and 99th percentile of the delays since the previous line, in milliseconds.
// It ends with its input. If $CPU_PROFILE names a file, it writes a profile there.
package main

import (
	"bufio"
	"context"
	"crypto/rand"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"log"
	random "math/rand/v2"
	"os"
	"runtime/pprof"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"regent.example/regent"
)

const devices, callers, maxBacklog = 1000, 256, 5000

type event struct {
	At   float64 `json:"at"`
	Text string  `json:"text"`
}

var (
	began         = time.Now()
	sent, handled atomic.Int64
	mu            sync.Mutex
	delays        []float64
)

func now() float64 { return float64(time.Since(began)) / float64(time.Millisecond) }

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func handle(_ context.Context, job *regent.Job[event]) error {
	handled.Add(1)
	mu.Lock()
	defer mu.Unlock()
	delays = append(delays, now()-job.Data.At)
	return nil
}

func main() {
	if len(os.Args) != 4 {
		log.Fatal("usage: events PEER PORT RATE")
	}
	rate, err := strconv.ParseFloat(os.Args[3], 64)
	check(err)
	client, err := regent.NewClient(&regent.Config{URLs: []string{"http://127.0.0.1:" + os.Args[2]}})
	check(err)
	ctx, queue := context.Background(), regent.NewQueue[event](client, "events")
	check(queue.Declare(ctx, &regent.QueueOptions{Ordered: new(!strings.Contains(os.Args[1], "jobs"))}))
	go func() { check(queue.Work(ctx, handle, &regent.WorkOptions{Group: "g", Concurrency: 100})) }()

	texts := make([]string, 4096)
	for i := range texts {
		data := make([]byte, 168)
		rand.Read(data)
		texts[i] = base64.StdEncoding.EncodeToString(data)
	}
	send := func() {
		n := int(sent.Add(1))
		_, err := queue.Push(ctx, event{now(), texts[n%len(texts)]}, &regent.PushOptions{Partition: "d" + strconv.Itoa(n%devices)})
		check(err)
	}
	var first sync.WaitGroup
	for range devices {
		first.Go(send)
	}
	first.Wait()
	if path := os.Getenv("CPU_PROFILE"); path != "" {
		file, err := os.Create(path)
		check(err)
		check(pprof.StartCPUProfile(file))
		defer pprof.StopCPUProfile()
	}
	fmt.Println("ready")
	go load(rate, send)
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		report()
	}
}

func load(rate float64, send func()) {
	for due := time.Now(); rate > 0; time.Sleep(max(time.Until(due), time.Millisecond)) {
		for ; time.Until(due) <= 0; due = due.Add(time.Duration(random.ExpFloat64() / rate * float64(time.Second))) {
			go send()
		}
	}
	for range callers {
		go func() {
			for {
				if sent.Load()-handled.Load() > maxBacklog {
					time.Sleep(2 * time.Millisecond)
				} else {
					send()
				}
			}
		}()
	}
}

func report() {
	var usage syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	line := map[string]any{"handled": handled.Load(), "app": (usage.Utime.Nano() + usage.Stime.Nano()) / 1000}
	mu.Lock()
	sorted := delays
	delays = nil
	mu.Unlock()
	if slices.Sort(sorted); len(sorted) > 0 {
		line["p50"], line["p99"] = sorted[len(sorted)/2], sorted[len(sorted)*99/100]
	}
	check(json.NewEncoder(os.Stdout).Encode(line))
}
