// A worker for the Go client of release 0.8.0. It acknowledges each batch in its own transaction. Never change it.
package main

import (
	"context"
	"database/sql"
	"log"
	"os"

	_ "github.com/lib/pq"
	"regent.example/regent"
)

func main() {
	shop, left := os.Getenv("SHOP"), 5
	db, err := sql.Open("postgres", os.Getenv("DATABASE_URL"))
	if err != nil {
		log.Fatal(err)
	}
	client, err := regent.NewClient(nil)
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	credit := func(ctx context.Context, jobs []*regent.Job[int]) error {
		tx, err := db.BeginTx(ctx, nil)
		if err != nil {
			return err
		}
		defer tx.Rollback()
		for _, job := range jobs {
			if _, err := tx.ExecContext(ctx, "INSERT INTO clicks VALUES ($1, $2)", shop, job.Data); err != nil {
				return regent.DeadLetter(err)
			}
		}
		if err := regent.AckBatch(ctx, regent.SQL(tx), jobs); err != nil {
			return err
		}
		if err := tx.Commit(); err != nil {
			return err
		}
		if left -= len(jobs); left == 0 {
			stop()
		}
		return nil
	}
	options := &regent.WorkOptions{Group: "ledger", BatchSize: 3}
	if err := regent.NewQueue[int](client, shop+"-credits").WorkBatch(ctx, credit, options); err != nil {
		log.Fatal(err)
	}
}
