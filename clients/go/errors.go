package regent

import (
	"errors"
	"fmt"
	"net/http"
	"strings"
	"time"
)

var (
	// ErrUnavailable means that retries did not succeed in time. The request may have taken effect.
	ErrUnavailable = errors.New("regent: broker unavailable")
	// ErrUnauthorized matches a [StatusError] with the status 401 or 403.
	ErrUnauthorized = errors.New("regent: unauthorized")
	// ErrTooLarge matches a [StatusError] with the status 413, 414 or 431.
	ErrTooLarge = errors.New("regent: request too large")
	// ErrClosed is returned after [Client.Close], also by the workers that it has stopped.
	ErrClosed = errors.New("regent: client closed")
	// ErrLeaseLost means that another worker may have the job.
	// It is the [context.Cause] of an interrupted handler, and matches the error of an ack that came too late.
	ErrLeaseLost = errors.New("regent: lease lost")
	// ErrDuplicate matches the error of [Job.AckAndPush] if the ID of one of its messages is already stored.
	ErrDuplicate = errors.New("regent: duplicate message")
	// ErrJobsPending ends a worker with [WorkOptions.UntilEmpty] if jobs are left that cannot run at present, such as delayed ones.
	ErrJobsPending = errors.New("regent: jobs are left that cannot run at present")
	// ErrShutdown is the [context.Cause] of a handler that has outlasted [WorkOptions.ShutdownTimeout].
	ErrShutdown = errors.New("regent: shutdown timeout passed")
)

// A StatusError is an HTTP response that refuses a request.
type StatusError struct {
	Request string // the method and the URL, without credentials and query
	Status  int
	Code    string // the broker's error code, if it sent one
	Message string
}

func (e *StatusError) Error() string {
	return fmt.Sprintf("%s: HTTP %d: %s", e.Request, e.Status, e.Message)
}

// Is matches [ErrUnauthorized] and [ErrTooLarge].
func (e *StatusError) Is(target error) bool {
	switch e.Status {
	case http.StatusUnauthorized, http.StatusForbidden:
		return target == ErrUnauthorized
	case http.StatusRequestEntityTooLarge, http.StatusRequestURITooLong, http.StatusRequestHeaderFieldsTooLarge:
		return target == ErrTooLarge
	}
	return false
}

// A MissingPermissionError reports that the token does not allow a request. It matches [ErrUnauthorized].
type MissingPermissionError struct {
	*StatusError
	Permission string // such as "push:orders"
}

func (e *MissingPermissionError) Unwrap() error { return e.StatusError }

// A FilterMismatchError reports that [WorkOptions.Where] differs from the filter of the group. [Queue.SetFilter] changes the latter.
type FilterMismatchError struct {
	*StatusError
	Where Filter // the group's filter
}

func (e *FilterMismatchError) Unwrap() error { return e.StatusError }

// A PushError reports a message that the broker could not store, or whose commit it could not confirm.
// Push it again with the same ID.
type PushError struct {
	ID     string
	Reason string
}

func (e *PushError) Error() string { return "regent: the push of " + e.ID + " failed: " + e.Reason }

// A TransactionError reports that [Job.AckAndPush] was rolled back. After a lost response, the cause can be that the first attempt committed.
type TransactionError struct {
	Reason  string // the broker's code, such as "duplicate" or "ack_rejected"
	Message string
}

func (e *TransactionError) Error() string {
	return "regent: TransactionError: " + e.Reason + ": " + e.Message
}

// Is matches [ErrDuplicate] and [ErrLeaseLost].
func (e *TransactionError) Is(target error) bool {
	return e.Reason == "duplicate" && target == ErrDuplicate || e.Reason == "ack_rejected" && target == ErrLeaseLost
}

// RetryLater returns an error with which a handler postpones its job, without using up a retry.
// The delay is clamped to between 0 and 30 days, and to at least 100 ms when it repeats.
func RetryLater(delay time.Duration) error { return &RetryLaterError{delay} }

// A RetryLaterError is the result of [RetryLater].
type RetryLaterError struct{ Delay time.Duration }

func (e *RetryLaterError) Error() string { return "retry in " + e.Delay.String() }

// DeadLetter returns an error with which a handler makes its job a dead letter immediately.
func DeadLetter(cause error) error { return &DeadLetterError{cause} }

// A DeadLetterError is the result of [DeadLetter].
type DeadLetterError struct{ Err error }

func (e *DeadLetterError) Error() string { return fmt.Sprint("DeadLetter: ", e.Err) }
func (e *DeadLetterError) Unwrap() error { return e.Err }

// A status is the outcome of a job. If errors are joined, the highest one applies.
type status int

const (
	completed status = iota
	retry
	dead
	failed
)

func (s status) String() string { return [...]string{"completed", "retry", "dlq", "failed"}[s] }

const (
	maxDelay      = 30 * 24 * time.Hour
	maxErrorBytes = 4000
)

// A failure is a handler's error in the broker's terms.
type failure struct {
	status status
	delay  time.Duration
	text   string
	stack  []byte // of a panic
}

func newFailure(err error) *failure {
	if err == nil {
		return nil
	}
	f := new(failure)
	f.classify(err)
	if _, ok := errors.AsType[*RetryLaterError](err); ok && f.status == dead {
		// The reason omits a postponement that does not happen.
		err, _ = errors.AsType[*DeadLetterError](err)
	}
	// Unlike err.Error, Sprint survives a nil pointer.
	text := fmt.Sprint(err)
	f.text = strings.ToValidUTF8(strings.ReplaceAll(text[:min(len(text), maxErrorBytes)], "\x00", ""), "\uFFFD")
	return f
}

// classify differs from errors.As in that an ordinary error outweighs a RetryLater or DeadLetter with which it is joined.
func (f *failure) classify(err error) {
	switch e := err.(type) {
	case *RetryLaterError:
		f.status, f.delay = max(f.status, retry), max(f.delay, min(e.Delay, maxDelay))
	case *DeadLetterError:
		f.status = max(f.status, dead)
	case interface{ Unwrap() error }:
		f.classify(e.Unwrap())
	case interface{ Unwrap() []error }:
		for _, inner := range e.Unwrap() {
			f.classify(inner)
		}
		if f.status == completed {
			f.status = failed
		}
	default:
		f.status = failed
	}
}
