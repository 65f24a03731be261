package quorate

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// A watch begins with a stream of its own. If the client has many, the watch moves to the shared
// stream of its server once it has a position, and gets the same events there (protocol M4). A move
// is only an optimisation: if anything goes wrong, the watch keeps its own stream, or opens a new
// one at its position.

const (
	// ownStreamsMax is the number of watches at one server that keep their own streams.
	ownStreamsMax = 8
	// addedWatchesMax is the number of watches that one request may add to a shared stream.
	addedWatchesMax = 64
	// unreadBytesMax is the backlog at which a watch is dropped from a shared stream, whose reader
	// waits for nobody.
	unreadBytesMax = 1 << 20
)

var errDropped = errors.New("the shared stream has dropped the watch")

// sharedStream exists for as long as it has watches.
//
// A watch that has ended does not tell the server. Its next event, a heartbeat at the latest,
// reveals that, and does so again if the request to remove the watch is lost.
type sharedStream struct {
	server *server
	path   string
	// ctx ends with the stream, and no watch is added afterwards.
	ctx   context.Context
	close context.CancelFunc
	// hasChanges has a value if additions or unwanted may be non-empty.
	hasChanges chan struct{}

	// The other fields are guarded by the server's sharedMu.
	watches    map[uint64]*subscription
	lastNumber uint64
	additions  []*subscription
	unwanted   map[uint64]struct{}
}

// subscription has the events of one watch in a shared stream.
type subscription struct {
	Number uint64 `json:"watch"`
	After  string `json:"after"`
	filterBody

	stream  *sharedStream
	isAdded chan bool
	// hasNews has a value if unread or end may have changed.
	hasNews chan struct{}

	mu          sync.Mutex
	unread      []*event
	unreadBytes int
	// end is the failure that follows the unread events, or nil.
	end *failure
}

type filterBody struct {
	Names         []string `json:"names,omitempty"`
	NamePrefixes  []string `json:"name_prefixes,omitempty"`
	Groups        []string `json:"groups,omitempty"`
	GroupPrefixes []string `json:"group_prefixes,omitempty"`
}

// sharing is a server's part in shared streams.
type sharing struct {
	// watches counts the open watches at this server, shared or not.
	watches  atomic.Int64
	sharedMu sync.Mutex
	shared   *sharedStream
}

// subscribe adds a watch to the shared stream of a server. It returns nil if that fails. The caller
// has to cancel the subscription.
func (c *Client) subscribe(ctx context.Context, s *server, f Filter, after string) *subscription {
	s.sharedMu.Lock()
	if s.shared == nil || s.shared.ctx.Err() != nil {
		s.shared = &sharedStream{
			server:     s,
			path:       fmt.Sprintf("streams/%x", rand.Uint64()),
			hasChanges: make(chan struct{}, 1),
			watches:    map[uint64]*subscription{},
			unwanted:   map[uint64]struct{}{},
		}
		s.shared.ctx, s.shared.close = context.WithCancel(c.open)
		go s.shared.run(c.mode, c.timeout)
	}
	shared := s.shared
	shared.lastNumber++
	sub := &subscription{
		Number:     shared.lastNumber,
		After:      after,
		filterBody: filterBody(f),
		stream:     shared,
		isAdded:    make(chan bool, 1),
		hasNews:    make(chan struct{}, 1),
	}
	shared.watches[sub.Number] = sub
	shared.additions = append(shared.additions, sub)
	s.sharedMu.Unlock()
	signal(shared.hasChanges)

	select {
	case isAdded := <-sub.isAdded:
		if isAdded {
			return sub
		}
	case <-shared.ctx.Done():
	case <-ctx.Done():
	}
	sub.cancel()
	return nil
}

func (sub *subscription) cancel() {
	shared := sub.stream
	shared.server.sharedMu.Lock()
	defer shared.server.sharedMu.Unlock()
	delete(shared.watches, sub.Number)
	if len(shared.watches) == 0 {
		shared.close()
	}
}

// next returns the next event. A failure ends the subscription.
func (sub *subscription) next(ctx context.Context) (*event, *failure) {
	for ctx.Err() == nil {
		sub.mu.Lock()
		if len(sub.unread) > 0 {
			defer sub.mu.Unlock()
			e := sub.unread[0]
			sub.unread[0] = nil
			sub.unread = sub.unread[1:]
			sub.unreadBytes -= len(e.data)
			return e, nil
		}
		end := sub.end
		sub.mu.Unlock()
		if end != nil {
			return nil, end
		}

		select {
		case <-sub.hasNews:
		case <-ctx.Done():
		}
	}
	return nil, &failure{server: sub.stream.server, err: context.Canceled}
}

// deliver queues an event, and returns false if the watch has ended or is too slow.
func (sub *subscription) deliver(e *event) bool {
	defer signal(sub.hasNews)
	sub.mu.Lock()
	defer sub.mu.Unlock()
	if sub.end == nil && sub.unreadBytes >= unreadBytesMax {
		sub.end = &failure{server: sub.stream.server, err: errDropped}
	}
	if sub.end == nil {
		sub.unread = append(sub.unread, e)
		sub.unreadBytes += len(e.data)
	}
	return sub.end == nil
}

func (sub *subscription) endWith(err error) {
	defer signal(sub.hasNews)
	sub.mu.Lock()
	defer sub.mu.Unlock()
	if sub.end == nil {
		sub.end = &failure{server: sub.stream.server, err: err}
	}
}

// run opens the stream, and passes its events on until it breaks or has no watches.
func (shared *sharedStream) run(mode Mode, timeout time.Duration) {
	r := &request{method: http.MethodGet, path: shared.path, decode: decodeNoStream}
	st, f := shared.server.openStream(shared.ctx, mode, r, timeout)
	if f != nil {
		shared.close()
		return
	}
	go shared.sendChanges(mode, timeout)
	f = shared.route(st)

	shared.server.sharedMu.Lock()
	defer shared.server.sharedMu.Unlock()
	shared.close()
	for _, sub := range shared.watches {
		sub.endWith(f.err)
	}
}

func (shared *sharedStream) route(st *stream) *failure {
	var addressed struct {
		Watches []uint64 `json:"watches"`
	}
	for {
		e, f := st.next()
		if f != nil {
			return f
		}
		if e.name == "watches" || e.name == "ended" {
			if err := json.Unmarshal(e.data, &addressed); err != nil {
				return st.fail(fmt.Errorf("the event %s is invalid: %w", e.name, err))
			}
		}
		if e.name == "watches" {
			continue
		}

		shared.server.sharedMu.Lock()
		for _, number := range addressed.Watches {
			sub := shared.watches[number]
			if e.name == "ended" {
				if sub != nil {
					sub.endWith(errDropped)
				}
			} else if sub == nil || !sub.deliver(e) {
				shared.unwanted[number] = struct{}{}
				signal(shared.hasChanges)
			}
		}
		shared.server.sharedMu.Unlock()
	}
}

// sendChanges sends one request at a time, so that all changes need only one more connection.
func (shared *sharedStream) sendChanges(mode Mode, timeout time.Duration) {
	for shared.ctx.Err() == nil {
		var body struct {
			Add    []*subscription `json:"add,omitempty"`
			Remove []uint64        `json:"remove,omitempty"`
		}
		shared.server.sharedMu.Lock()
		count := min(len(shared.additions), addedWatchesMax)
		body.Add = slices.Clone(shared.additions[:count])
		shared.additions = slices.Delete(shared.additions, 0, count)
		body.Remove = slices.Collect(maps.Keys(shared.unwanted))
		clear(shared.unwanted)
		shared.server.sharedMu.Unlock()

		if len(body.Add)+len(body.Remove) == 0 {
			select {
			case <-shared.hasChanges:
			case <-shared.ctx.Done():
			}
			continue
		}

		ctx, cancel := context.WithTimeout(shared.ctx, timeout)
		r := &request{method: http.MethodPost, path: shared.path, body: encode(body)}
		head, err := shared.server.send(ctx, mode, r, "", timeout)
		if err == nil {
			head.Body.Close()
		}
		cancel()
		for _, sub := range body.Add {
			sub.isAdded <- err == nil && head.StatusCode == http.StatusNoContent
		}
	}
}

// signal gives a channel with room for one value that value, unless it has one.
func signal(channel chan<- struct{}) {
	select {
	case channel <- struct{}{}:
	default:
	}
}
