package quorate

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"
)

// A release outlives its call, and is repeated until it has a result (protocol H12). Time alone
// proves nothing, because each new leader restores a lease's full TTL.

const (
	// revocationsMax keeps thousands of leases that end together from flooding a cluster.
	revocationsMax = 64
	// retryPause is the longest pause between two calls of a release or of a campaign.
	retryPause = 300 * time.Millisecond
)

// task is a release in the background. Its err is set before done is closed.
type task struct {
	done chan struct{}
	err  error
}

// taskSet holds the unfinished releases of a client.
type taskSet struct {
	mu      sync.Mutex
	running map[*task]struct{}
}

func (set *taskSet) start(run func() error) *task {
	t := &task{done: make(chan struct{})}
	set.mu.Lock()
	defer set.mu.Unlock()
	if set.running == nil {
		set.running = map[*task]struct{}{}
	}
	set.running[t] = struct{}{}

	go func() {
		t.err = run()
		set.mu.Lock()
		delete(set.running, t)
		set.mu.Unlock()
		close(t.done)
	}()
	return t
}

// wait returns once no task is left, or the context has ended. It returns how many are left.
func (set *taskSet) wait(ctx context.Context) int {
	for {
		set.mu.Lock()
		running := slices.Collect(maps.Keys(set.running))
		set.mu.Unlock()
		if len(running) == 0 || ctx.Err() != nil {
			return len(running)
		}

		for _, t := range running {
			select {
			case <-t.done:
			case <-ctx.Done():
			}
		}
	}
}

// await waits for a write in the background, for at most the client's timeout. If the write is
// unfinished then, its outcome is unknown, because the client keeps trying.
func (c *Client) await(ctx context.Context, call string, t *task) error {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	select {
	case <-t.done:
	case <-ctx.Done():
	}

	select {
	case <-t.done:
		return t.err
	default:
		return &Error{
			call:          call,
			outcome:       ErrUnknownOutcome,
			isUnavailable: ctx.Err() == context.DeadlineExceeded,
			causes:        contextErrors(ctx),
			advice:        "the client keeps trying until it is closed",
		}
	}
}

// persist repeats a write until it has a definite result, or the context ends. It also outlasts the
// rejection of an access token, whose file may be replaced.
func persist(ctx context.Context, write func() error) error {
	mayBeApplied := false
	for {
		err := write()
		mayBeApplied = mayBeApplied || errors.Is(err, ErrUnknownOutcome)
		isTransient := errors.Is(err, ErrUnavailable) || errors.Is(err, ErrUnauthorized)
		if isTransient && sleep(ctx, jitter(retryPause)) {
			continue
		}

		if last := (*Error)(nil); mayBeApplied && errors.As(err, &last) {
			last.outcome = ErrUnknownOutcome
		}
		return err
	}
}
