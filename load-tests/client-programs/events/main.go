// Events is the application of load-tests/events in Go.
//
//	events PEER PORT
//
// The broker listens on 127.0.0.1:PORT. event_runs.py describes the commands that the program reads, and events.mjs is the same program
// for Node.js. It has no go.mod, because it is built in a GOPATH with Debian's packages of the other brokers' clients.
package main

import (
	"bufio"
	"encoding/json"
	"log"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func main() {
	if len(os.Args) != 3 || peers[os.Args[1]] == nil {
		log.Fatal("usage: events regent|nats-safe|rabbitmq-safe PORT")
	}
	app := newApplication()
	app.push = peers[os.Args[1]]("127.0.0.1:"+os.Args[2], app.handle)

	var delays []float64
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		response := map[string]float64{}
		switch words := strings.Split(lines.Text(), " "); words[0] {
		case "prepare":
			for range devices {
				app.callers.Go(func() { app.pushNext() })
			}
			app.drain()
		case "run":
			began, rate, seconds := time.Now(), must(strconv.ParseFloat(words[1], 64)), must(strconv.ParseFloat(words[2], 64))
			app.load(rate)
			time.Sleep(time.Duration(seconds * float64(time.Second)))
			delays = app.drain()
			response["handled"], response["seconds"] = float64(len(delays)), time.Since(began).Seconds()
		case "delays":
			slices.Sort(delays)
			response["p50_ms"], response["p99_ms"] = delays[len(delays)/2], delays[len(delays)*99/100]
		default:
			log.Fatalf("unknown command %q", words[0])
		}
		check(json.NewEncoder(os.Stdout).Encode(response))
	}
}
