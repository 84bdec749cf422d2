// A pipeline for the readings of electricity meters. docs/guides/telemetry.md explains it.
package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net/http"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"time"

	_ "github.com/lib/pq"
	"regent.example/regent"
)

type Reading struct {
	Device    string `json:"device"`
	Seq       int64  `json:"seq"`
	WattHours int64  `json:"wattHours"`
}

var (
	readings *regent.Queue[Reading]
	db       *sql.DB
)

func receive(w http.ResponseWriter, r *http.Request) {
	var reading Reading
	if err := json.NewDecoder(http.MaxBytesReader(w, r.Body, 1000)).Decode(&reading); err != nil || reading.Device == "" {
		http.Error(w, "invalid reading", http.StatusBadRequest)
		return
	}
	options := &regent.PushOptions{Partition: reading.Device, ID: fmt.Sprint(reading.Seq)}
	if _, err := readings.Push(r.Context(), reading, options); err != nil {
		log.Print(err)
		http.Error(w, "try again", http.StatusServiceUnavailable)
		return
	}
	w.WriteHeader(http.StatusNoContent)
}

const add = `INSERT INTO devices AS d
  SELECT device, max(seq), sum("wattHours") FROM json_to_recordset($1) AS r (device text, seq bigint, "wattHours" bigint) GROUP BY 1
  ON CONFLICT (id) DO UPDATE SET last_seq = excluded.last_seq, watt_hours = d.watt_hours + excluded.watt_hours`

func total(ctx context.Context, jobs []*regent.Job[Reading]) error {
	var batch []Reading
	for _, job := range jobs {
		batch = append(batch, job.Data)
	}
	rows, err := json.Marshal(batch)
	if err != nil {
		return err
	}
	tx, err := db.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	defer tx.Rollback()
	if _, err := tx.ExecContext(ctx, add, string(rows)); err != nil {
		return err
	}
	if err := regent.AckBatch(ctx, regent.SQL(tx), jobs); err != nil {
		return err
	}
	return tx.Commit()
}

// archive returns only when the file is safely on disk. The rename keeps readers from seeing half a file.
func archive(ctx context.Context, jobs []*regent.Job[Reading]) error {
	file, err := os.CreateTemp("readings", "*")
	if err != nil {
		return err
	}
	defer os.Remove(file.Name())
	defer file.Close()
	lines := json.NewEncoder(file)
	for _, job := range jobs {
		if err := lines.Encode(job.Data); err != nil {
			return err
		}
	}
	if err := file.Sync(); err != nil {
		return err
	}
	if err := os.Rename(file.Name(), fmt.Sprintf("readings/%d.jsonl", time.Now().UnixNano())); err != nil {
		return err
	}
	folder, err := os.Open("readings")
	if err != nil {
		return err
	}
	defer folder.Close()
	return folder.Sync()
}

// run stops all three parts together.
func run(signals context.Context) error {
	client, err := regent.NewClient(nil)
	if err != nil {
		return err
	}
	defer client.Close()
	if db, err = sql.Open("postgres", os.Getenv("DATABASE_URL")); err != nil {
		return err
	}
	readings = regent.NewQueue[Reading](client, "readings")
	options := &regent.QueueOptions{CompletedRetention: 24 * time.Hour}
	if err := errors.Join(readings.Declare(signals, options), os.MkdirAll("readings", 0o755)); err != nil {
		return err
	}

	ctx, stop := context.WithCancelCause(signals)
	http.HandleFunc("POST /readings", receive)
	server := &http.Server{Addr: os.Getenv("LISTEN"), ReadTimeout: 10 * time.Second}
	var parts sync.WaitGroup
	parts.Go(func() { stop(server.ListenAndServe()) })
	parts.Go(func() {
		options := &regent.WorkOptions{Group: "totals", Start: regent.StartAll, Concurrency: 4, BatchSize: 500}
		stop(readings.WorkBatch(ctx, total, options))
	})
	parts.Go(func() {
		options := &regent.WorkOptions{Group: "files", Start: regent.StartAll, BatchSize: 10000, BatchWait: 5 * time.Second}
		stop(readings.WorkBatch(ctx, archive, options))
	})
	<-ctx.Done()
	err = server.Shutdown(context.Background())
	if parts.Wait(); signals.Err() == nil {
		return context.Cause(ctx) // A part has failed.
	}
	return err
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx); err != nil {
		log.Fatal(err)
	}
}
