package quorate

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"time"
)

// Acquire waits for a permit of a semaphore, which at most limit holders have at a time. Release
// the permit when its work has ended. It waits and fails like [Client.Campaign], and its only
// option is [TTL].
//
// With a limit of 1, the permit holds the name itself, so it has a [Held.Guard], and excludes the
// leader of an election with that name. With a higher limit, such a leader makes Acquire fail with
// [ErrNameTaken], and ends the permits that are held.
func (c *Client) Acquire(
	ctx context.Context, name, owner string, limit int, options ...Option,
) (*Held, error) {
	command := RegisterCommand(name, owner, options...)
	if limit < 1 {
		command.fail(fmt.Errorf("a limit of %d is invalid: choose at least 1", limit))
	}
	if command.fields.Meta != nil {
		command.fail(errors.New("a permit has no metadata: remove the option Meta"))
	}

	held, _, err := c.campaign(ctx, &waiter{client: c, command: command, limit: limit})
	if rejection := (*Error)(nil); errors.As(err, &rejection) && rejection.Code == codeNoSuchRoute {
		rejection.advice = "semaphores need a newer server: upgrade the servers to 0.8.0 or later"
	}
	return held, err
}

// permitRequest returns the request that takes a place in a semaphore, and waits for its turn.
func permitRequest(command *Command, limit int) *request {
	fields := &command.fields
	body := map[string]any{"owner": fields.Owner, "limit": limit, "lease": fields.Lease}
	return &request{
		method:  http.MethodPut,
		path:    "semaphores/" + escapeSegment(fields.Name),
		body:    encode(body),
		decode:  decodePermit,
		isWrite: true,
	}
}

// permit is the body of a response that grants a permit.
type permit struct {
	IsPermit bool `json:"permit"`
	// Place is the member of the semaphore's group.
	Place Entry `json:"place"`
	// Name is nil unless the limit is 1.
	Name *Entry `json:"name"`
}

func decodePermit(body []byte) (any, error) {
	granted := new(permit)
	if err := json.Unmarshal(body, granted); err != nil {
		return nil, err
	}
	if !granted.IsPermit {
		return nil, errors.New("no permit")
	}
	return granted, nil
}

// holdPermit records the entries of a permit, which is lost with either of them (protocol H5).
func (l *Lease) holdPermit(name string, granted *permit) *Held {
	place := l.hold(granted.Place, true)
	if granted.Name == nil {
		go l.client.loseIfLocked(place, name)
		return place
	}

	lock := l.hold(*granted.Name, true)
	context.AfterFunc(place.valid, func() { lock.end(context.Cause(place.valid)) })
	return lock
}

// loseIfLocked ends a permit with a limit above 1 once the semaphore's name is registered, because
// the holder of a plain lock expects to work alone.
func (c *Client) loseIfLocked(place *Held, name string) {
	local, release := c.lockWatches.open(c, name)
	// A process that takes one permit after the other keeps its stream.
	defer time.AfterFunc(idleMax, release)

	for place.valid.Err() == nil {
		changed := local.Changed()
		if err := local.Err(); err != nil {
			place.end(fmt.Errorf("%w the permit, because its watch has failed: %w", ErrLost, err))
		}

		// The copy may be older than the permit, and show a lock that has ended since.
		if lock, ok := local.Whereis(name); ok {
			if _, err := c.Whereis(place.valid, name); !errors.Is(err, ErrNotFound) {
				place.end(fmt.Errorf("%w the permit, because %q holds %q as a plain lock: "+
					"give the semaphore a name of its own", ErrLost, lock.Owner, name))
			}
		}

		select {
		case <-changed:
		case <-place.valid.Done():
		}
	}
}

// lockWatches has one local copy of each semaphore's name, which all its permits share.
type lockWatches struct {
	mu     sync.Mutex
	byName map[string]*lockWatch
}

type lockWatch struct {
	local *LocalCopy
	users int
}

func (all *lockWatches) open(c *Client, name string) (local *LocalCopy, release func()) {
	all.mu.Lock()
	defer all.mu.Unlock()
	if all.byName == nil {
		all.byName = map[string]*lockWatch{}
	}

	// A copy that has failed never recovers.
	watch := all.byName[name]
	if watch == nil || watch.local.Err() != nil {
		watch = new(lockWatch)
		watch.local, _ = c.startCopy(Filter{Names: []string{name}})
		all.byName[name] = watch
	}
	watch.users++

	return watch.local, func() {
		all.mu.Lock()
		defer all.mu.Unlock()
		if watch.users--; watch.users > 0 {
			return
		}
		watch.local.stop(ErrClosed)
		if all.byName[name] == watch {
			delete(all.byName, name)
		}
	}
}
