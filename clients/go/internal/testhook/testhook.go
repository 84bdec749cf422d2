// Package testhook gives the package regenttest the access to the package regent that applications must not have.
package testhook

import (
	"time"
)

// A Run is what a handler has done with a test's job.
type Run struct {
	Err   error // the first one that it has passed to Job.Fail
	Acked bool
}

// The package regent sets these. Its types appear as any, because it imports this package.
var (
	// Record makes a new *Client record its pushes.
	Record func(client any)
	// Pushed returns the []Message[T] that the client of a *Queue[T] has recorded for it.
	Pushed func(queue any) (any, error)
	// Attach makes a *Job[T] report to run.
	Attach func(job any, run *Run)
	// Classify returns the status of the ack for a handler's error, and the delay of a postponement.
	Classify func(err error) (status string, delay time.Duration)
)
