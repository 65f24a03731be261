package quorate

import (
	"context"
	"errors"
	"net/http"
	"net/url"
	"time"
)

const (
	// sureReadTimeout is the longest time by which the search for a sure server delays a read.
	sureReadTimeout = 300 * time.Millisecond
	// searchPause is the time between two searches for a sure server, or for the leader.
	searchPause = 2 * time.Second
)

// ReadOption changes the consistency of a read, or what a list includes.
type ReadOption struct {
	query        string
	omitsMeta    bool
	hasLargeMeta bool
}

// Stale lets a server in the mode cp respond from its own copy, even without a quorum.
func Stale() ReadOption {
	return ReadOption{query: "&consistency=stale"}
}

// MinRevision makes a server wait until it has applied this revision.
func MinRevision(revision Revision) ReadOption {
	return ReadOption{query: "&min_revision=" + url.QueryEscape(string(revision))}
}

// WithoutMeta makes a list omit all metadata; see [Entry.MetaOmitted]. A lookup ignores it.
func WithoutMeta() ReadOption {
	return ReadOption{omitsMeta: true}
}

// WithLargeMeta makes a list include the values of [LargeMeta]. A lookup always does.
func WithLargeMeta() ReadOption {
	return ReadOption{hasLargeMeta: true}
}

// Whereis returns the entry of a name. It fails with [ErrNotFound] if the name is free.
func (c *Client) Whereis(ctx context.Context, name string, options ...ReadOption) (Entry, error) {
	if err := checkIdentifier("name", name); err != nil {
		return Entry{}, &Error{call: "a lookup", causes: []error{err}}
	}
	r := readRequest(key{name: name}.path(), decodeEntry, options)
	r.header = asRows
	r.name = name
	r.isShareable = true
	return c.readEntry(ctx, r)
}

// Member returns the entry of one member of a group. It fails with [ErrNotFound] if there is none.
func (c *Client) Member(
	ctx context.Context, group, member string, options ...ReadOption,
) (Entry, error) {
	err := errors.Join(checkIdentifier("group", group), checkIdentifier("member", member))
	if err != nil {
		return Entry{}, &Error{call: "a lookup", causes: []error{err}}
	}
	path := key{group: group, member: member}.path()
	return c.readEntry(ctx, readRequest(path, decodeAs[Entry], options))
}

// History says who holds a name, and who has held it under a lease.
type History struct {
	// Past has up to 32 grants that have ended, oldest first.
	Past []PastGrant `json:"past"`
	// Current is nil if the name is free, or only lingers.
	Current *Entry `json:"current"`
	// Lingering is the entry while the name only lingers, and otherwise nil.
	Lingering *Entry `json:"lingering"`
}

// PastGrant is a grant of a name that has ended. Its times are by the clocks of the servers.
type PastGrant struct {
	Owner        string    `json:"owner"`
	Token        Token     `json:"token"`
	RegisteredAt time.Time `json:"registered_at"`
	EndedAt      time.Time `json:"ended_at"`
	// Cause is "release" if the holder gave the name up, "expiry" if it could not renew its lease,
	// and "intervention" if another client ended the grant, or asked the holder to yield.
	Cause string `json:"cause"`
	// Reason is the way in which the grant ended, such as "lease_revoked".
	Reason string `json:"reason"`
	// Credential is the name of the credential that ended the grant, or empty.
	Credential string `json:"credential"`
}

// History returns the history of a name in the mode cp.
func (c *Client) History(ctx context.Context, name string, options ...ReadOption) (History, error) {
	if err := checkIdentifier("name", name); err != nil {
		return History{}, &Error{call: "a history", causes: []error{err}}
	}
	path := key{name: name}.path() + "/history"
	response, err := c.read(ctx, readRequest(path, decodeAs[History], options))
	if err != nil {
		return History{}, err
	}

	history := response.value.(*History)
	history.Current.dropPlaceholder()
	history.Lingering.dropPlaceholder()
	return *history, nil
}

func readRequest(path string, decode func([]byte) (any, error), options []ReadOption) *request {
	r := &request{method: http.MethodGet, path: path, decode: decode, resend: resendHedged}
	for _, option := range options {
		r.query += option.query
		r.isStale = r.isStale || option == Stale()
	}
	return r
}

func (c *Client) readEntry(ctx context.Context, r *request) (Entry, error) {
	response, err := c.read(ctx, r)
	if err != nil {
		return Entry{}, err
	}
	return *response.value.(*Entry), nil
}

// read works like call, but prefers the response of a sure server in the mode ap (protocol H4).
func (c *Client) read(ctx context.Context, r *request) (*response, error) {
	began := time.Now()
	response, err := c.call(ctx, r)
	if c.mode == CP || response == nil {
		return response, err
	}

	// While no server is sure, only an occasional read pays for the search.
	now := int64(c.clock.now())
	if response.isUnsure && now >= c.nextSureSearch.Load() {
		timeout := min(sureReadTimeout, c.timeout-time.Since(began))
		if sure := c.askOthers(ctx, response.server, r, timeout, isSure); sure != nil {
			c.servers.move(response.server, sure.server, "the server is unsure")
			response = sure
			err = sure.errorOf(r)
		} else {
			c.nextSureSearch.Store(now + int64(searchPause))
		}
	}

	if wasUnsure := c.wasUnsure.Swap(response.isUnsure); response.isUnsure && !wasUnsure {
		go c.log.Warn("quorate: no server is sure, so reads may miss live entries")
	}
	return response, err
}

func isSure(response *response) bool {
	return !response.isUnsure && (response.failure == nil || response.failure.Code == ErrNotFound)
}

// cheapRead returns a read that every credential may make.
func cheapRead(query string) *request {
	r := readRequest("groups", decodeAs[struct{}], nil)
	r.query = "&limit=1" + query
	return r
}

// askOthers sends a read to all servers but one concurrently, so that a silent server delays no
// other. It returns the first wanted response, or nil.
func (c *Client) askOthers(
	ctx context.Context, except *server, r *request, timeout time.Duration,
	isWanted func(*response) bool,
) *response {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	ring := c.servers.ring()
	deadline := time.Now().Add(timeout)
	responses := make(chan *response, len(ring))
	asked := 0
	for _, s := range ring {
		if s != except {
			asked++
			go func() { responses <- s.exchange(ctx, c.mode, r, "", deadline) }()
		}
	}

	for range asked {
		if response := <-responses; isWanted(response) {
			return response
		}
	}
	return nil
}
