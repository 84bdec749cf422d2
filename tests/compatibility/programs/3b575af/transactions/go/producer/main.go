// A producer for the Go client of release 0.8.0. Never change it.
package main

import (
	"context"
	"database/sql"
	"log"
	"os"
	"time"

	_ "github.com/lib/pq"
	"regent.example/regent"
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
	ctx := context.Background()
	db := must(sql.Open("postgres", os.Getenv("DATABASE_URL")))
	client := must(regent.NewClient(&regent.Config{URLs: []string{os.Getenv("REGENT_URL")}, Timeout: 2 * time.Minute}))
	credits := regent.NewQueue[int](client, os.Getenv("SHOP")+"-credits")
	check(credits.Declare(ctx, &regent.QueueOptions{RetryLimit: new(5)}))

	must(credits.Push(ctx, 1, &regent.PushOptions{Partition: "p1", ID: "1"}))
	must(must(credits.PushAsync(ctx, 2, &regent.PushOptions{Partition: "p0", ID: "2"})).Wait(ctx))
	must(credits.PushMany(ctx, []regent.Message[int]{
		{Data: 3, Options: regent.PushOptions{Partition: "p1", ID: "3"}},
		{Data: 4, Options: regent.PushOptions{Partition: "p0", ID: "4"}},
	}))

	tx := must(db.Begin())
	check(credits.PushTx(ctx, regent.SQL(tx), 5, &regent.PushOptions{Partition: "p1", ID: "5"}))
	check(tx.Commit())
	tx = must(db.Begin())
	check(credits.PushManyTx(ctx, regent.SQL(tx), []regent.Message[int]{{Data: 6, Options: regent.PushOptions{Partition: "p0"}}}))
	check(tx.Rollback())
	check(client.Close())
}
