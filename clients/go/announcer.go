package quorate

import (
	"context"
	"time"
)

// announcer keeps a worker in its pool's group with its latest state. It writes in a goroutine of
// its own, because the worker must never wait for a server.
type announcer struct {
	// last is the state that the worker has announced last.
	last workerState
	// states has the newest state that the goroutine has not seen yet.
	states chan workerState
	// failed gets the rejection after which the goroutine has given up.
	failed chan error
	// leave ends the goroutine, and waits until the member has left, or the client's timeout.
	leave func()
}

func (w *worker) startAnnouncer() *announcer {
	ctx, cancel := context.WithCancel(context.Background())
	stopped := make(chan *Membership)
	a := &announcer{states: make(chan workerState, 1), failed: make(chan error, 1)}
	a.leave = func() {
		cancel()
		// If this fails, the member expires. It is stopping, so the others ignore it anyway.
		if member := <-stopped; member != nil {
			member.Leave(context.Background())
		}
	}

	go func() {
		member, err := a.run(ctx, w.client, w.pool, w.id)
		a.failed <- err
		stopped <- member
	}()
	return a
}

func (a *announcer) announce(state workerState) {
	if state == a.last {
		return
	}
	a.last = state
	select {
	case <-a.states:
	default:
	}
	a.states <- state
}

// run writes each new state until ctx ends, or a write is rejected. It returns the member, if the
// worker has one.
func (a *announcer) run(ctx context.Context, c *Client, pool Pool, id string) (*Membership, error) {
	var member *Membership
	var state, written workerState
	var retry <-chan time.Time
	for {
		select {
		case state = <-a.states:
		case <-retry:
		case <-ctx.Done():
			return member, nil
		}

		// The oldest workers take the remainder of the shards, so a failing one moves to the back.
		// It has to be gone first, or the join would keep its fencing token.
		if member != nil && state == stateFailing && written != stateFailing {
			select {
			case <-member.leave().done:
				member = nil
			case <-ctx.Done():
				return member, nil
			}
		}

		var err error
		meta := poolMeta{pool.Shards, state}
		if member == nil {
			member, err = c.KeepJoined(ctx, pool.group(), id, Meta(meta), TTL(pool.TTL))
		} else {
			err = member.SetMeta(ctx, meta)
		}

		retry = nil
		switch {
		case err == nil:
			written = state
		case written != "" && mayPass(err):
			retry = time.After(jitter(failurePause))
		default:
			return member, err
		}
	}
}
