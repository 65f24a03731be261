package quorate

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"math"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"time"
)

// behindAge is the age of a possibly missing change from which a watch is behind. It is below the
// 5 s for which a service drains by default.
const behindAge = 4 * time.Second

// Filter selects the entries that match any of its fields. An empty filter selects all entries.
type Filter struct {
	Names         []string
	NamePrefixes  []string
	Groups        []string
	GroupPrefixes []string
}

func (f Filter) clone() Filter {
	return Filter{
		Names:         slices.Clone(f.Names),
		NamePrefixes:  slices.Clone(f.NamePrefixes),
		Groups:        slices.Clone(f.Groups),
		GroupPrefixes: slices.Clone(f.GroupPrefixes),
	}
}

func (f Filter) query() string {
	values := url.Values{
		"name":         f.Names,
		"name_prefix":  f.NamePrefixes,
		"group":        f.Groups,
		"group_prefix": f.GroupPrefixes,
	}
	if query := values.Encode(); query != "" {
		return "&" + query
	}
	return ""
}

// ChangeKind says what has happened to an entry.
type ChangeKind string

const (
	// Added means that a free name was registered, or that a member has joined.
	Added ChangeKind = "added"
	// Updated means that an entry has new metadata, a new lease, or a new owner and fencing token,
	// or that it has begun to linger.
	Updated ChangeKind = "updated"
	// Removed means that a name is free, or that a member has left.
	Removed ChangeKind = "removed"
)

// Change is the change of one entry.
type Change struct {
	Kind ChangeKind
	// Entry is the new entry, or the one that was removed.
	Entry Entry
	// Previous is the entry before it was updated, and otherwise nil. Do not modify it.
	Previous *Entry
	// Reason says why an entry was removed, in the words of the HTTP API, such as "lease_expired".
	// It is empty if the watch has missed the removal itself.
	Reason string
}

// Update is what a watch has learned in one step.
type Update struct {
	// Changes has the changes of one revision or transaction, unless IsState is true.
	Changes []Change
	// IsState is true if Changes has the differences between the whole state and what the watch has
	// reported so far. That is so in the first update, and after the watch has missed changes.
	IsState bool
}

// Watch reports the entries that match a filter, and then each of their changes, once and in order.
// The first update has the current entries as [Added], and is sent even if there are none.
//
// A watch outlasts outages, and resumes at another server. If no server has the changes since then,
// or after any failover in the mode ap, it reads the state again, and reports the differences. It
// reports an entry that is missing at an unsure server only once a sure server lacks it too.
//
// Metadata above 16 KiB is omitted; see [Entry.MetaOmitted]. Many watches of one client share a
// connection, and a slow one delays no other.
//
// The sequence ends with one error: that of the context, or a rejection that waiting cannot fix.
func (c *Client) Watch(ctx context.Context, filter Filter) iter.Seq2[Update, error] {
	filter = filter.clone()
	return func(yield func(Update, error) bool) {
		w := c.newWatcher(filter)
		w.report = func(update Update) bool { return yield(update, nil) }
		if err := w.run(ctx); err != nil {
			yield(Update{}, err)
		}
	}
}

// watcher follows a filter through any number of streams.
type watcher struct {
	client *Client
	filter Filter
	// report passes on an update, and returns false to end the watch.
	report func(Update) bool

	cursor
	// working is the server at which a stream last worked.
	working *server
	// failures has those since a stream was last open.
	failures failures
	// hasWarned is true once the current outage has been logged.
	hasWarned bool
	// wasDropped is true once a shared stream has dropped the watch, which then keeps its own.
	wasDropped bool

	// position is where the next stream continues. It is empty if the state has to be read.
	position string
	// state has the pages so far while the state is being read. The view is not touched until they
	// are complete, so a stream that breaks halfway leaves it consistent.
	state    [][]Entry
	view     view
	hasState bool

	isUnsure  bool
	isStalled bool
	lag       lagMeter
	// currentUntil is the time on the client's clock until which the view counts as up to date.
	currentUntil atomic.Int64
}

func (c *Client) newWatcher(filter Filter) *watcher {
	first := c.servers.preferred.Load()
	return &watcher{
		client:  c,
		filter:  filter,
		cursor:  cursor{servers: c.servers, current: first},
		working: first,
		view:    view{byGroup: map[string]map[string]*Entry{}, heldBack: map[key]struct{}{}},
	}
}

// sureServerFound is the cause with which a stream at an unsure server is cancelled.
type sureServerFound struct {
	server *server
}

func (sureServerFound) Error() string {
	return "the server is unsure, and another one is sure"
}

var (
	errStopped = errors.New("the watcher has stopped")
	errResync  = errors.New("the server no longer has the changes")
)

// run opens one stream after another. It returns nil only if report has ended the watch.
func (w *watcher) run(ctx context.Context) error {
	c := w.client
	ctx, cancel := cancelledWith(ctx, c.open)
	defer cancel()

	for ctx.Err() == nil && c.open.Err() == nil {
		streamCtx, closeStream := context.WithCancelCause(ctx)
		f := w.follow(streamCtx, closeStream)
		closeStream(nil)
		w.currentUntil.Store(0)
		if f.err == errStopped {
			return nil
		}
		if ctx.Err() != nil {
			break
		}

		if f.err == errDropped {
			w.wasDropped = true
			continue
		}

		// In ap, only the process that has issued a position can resume from it.
		if c.mode == AP || f.err == errResync {
			w.position = ""
		}
		if sure, ok := context.Cause(streamCtx).(sureServerFound); ok {
			w.current = sure.server
			continue
		}
		if f.err == errResync {
			continue
		}

		w.failures.record(f)
		count := len(c.servers.ring())
		// A lease outlasts an access token that is renewed late, so a local copy has to as well.
		isRejected := w.failures.areUnanimous(count) && !(w.view.isCopy && w.hasState)
		if (f.isFinal() && !f.isTemporary()) || isRejected {
			return w.failures.toError("watch", false)
		}

		// A failover that succeeds within the first round is not worth a warning.
		pause := w.advance(f.Code == codeOverloaded)
		if w.tried >= count && !w.hasWarned {
			w.hasWarned = true
			err := w.failures.toError("watch", false)
			go c.log.Warn("quorate: a watch is waiting for a server", "error", err)
		}
		if sleep(ctx, pause) && f.err == errTimedOut && w.failures.asked == 0 {
			w.skipSilent(ctx, c.timeout/2)
		}
	}

	<-ctx.Done()
	err := w.failures.toError("watch", false).because(contextErrors(ctx)...)
	err.isUnavailable = err.isUnavailable && ctx.Err() == context.DeadlineExceeded
	return err
}

// follow opens a stream at the current server, and handles its events until it fails.
func (w *watcher) follow(ctx context.Context, closeStream context.CancelCauseFunc) *failure {
	c := w.client
	s := w.current
	if w.failures.asked > 0 {
		if f := s.probe(ctx, min(c.timeout, confirmTimeout)); f != nil {
			return f
		}
	}

	r := &request{method: http.MethodGet, path: "watch", query: w.filter.query()}
	r.decode = decodeNoStream
	r.header = http.Header{"Quorate-Heartbeats": {"true"}, "Quorate-Rows": {"true"}}
	if w.position == "" {
		r.query += "&initial=true"
	} else {
		r.header.Set("Last-Event-ID", w.position)
	}
	st, f := s.openStream(ctx, c.mode, r, c.timeout)
	if f != nil {
		return f
	}

	mayMove := s.watches.Add(1) > ownStreamsMax && !w.wasDropped
	defer s.watches.Add(-1)
	next := st.next

	w.failures = failures{}
	w.state = nil
	w.lag = lagMeter{}
	stopSearch := func() {}
	defer func() { stopSearch() }()
	for {
		e, f := next()
		if f != nil {
			return f
		}

		if e.name == "sure" || e.name == "unsure" {
			stopSearch()
			w.isUnsure = e.name == "unsure"
			if w.isUnsure {
				stopSearch = c.searchSureServer(ctx, s, closeStream)
			}
		}
		if err := w.handle(ctx, e); err != nil {
			return st.fail(err)
		}
		changes, hasChanged := w.view.takeChanges()
		update := Update{Changes: changes, IsState: e.name != "change"}

		// A reader of the first state sees that it is current, but old entries never count as such.
		isFirst := e.name == "synced" && !w.hasState
		if isFirst {
			w.hasState = true
			w.publishCurrency()
		}
		if (isFirst || hasChanged) && !w.report(update) {
			return st.fail(errStopped)
		}
		w.publishCurrency()

		// These two positions are recent, so that the history still has what follows them.
		if mayMove && w.position != "" && (e.name == "synced" || e.name == "progress") {
			mayMove = false
			if sub := c.subscribe(ctx, s, w.filter, w.position); sub != nil {
				defer sub.cancel()
				st.close()
				next = func() (*event, *failure) { return sub.next(ctx) }
				w.lag = lagMeter{}
			}
		}
	}
}

func (w *watcher) publishCurrency() {
	if w.position != "" && !w.isUnsure && !w.isStalled {
		w.currentUntil.Store(int64(w.lag.currentUntil()))
	} else {
		w.currentUntil.Store(0)
	}
}

// eventBody has the fields of all kinds of events.
type eventBody struct {
	Entries []Entry `json:"entries"`
	Changes []struct {
		Kind   string `json:"kind"`
		Entry  Entry  `json:"entry"`
		Reason string `json:"reason"`
	} `json:"changes"`
	Quorum *bool `json:"quorum"`
	heartbeat
}

// parse decodes an event once for all of its watches. Each gets its own copy of the changes. A
// state is never shared.
func (e *event) parse() (eventBody, error) {
	e.parseOnce.Do(func() {
		switch e.name {
		case "rows":
			text := string(e.data)
			e.body.Entries, e.parseErr = appendRows(make([]Entry, 0, strings.Count(text, "\n")), text)
		case "state", "change", "progress", "heartbeat":
			e.parseErr = json.Unmarshal(e.data, &e.body)
		}
	})
	body := e.body
	body.Changes = slices.Clone(body.Changes)
	return body, e.parseErr
}

// handle applies one event to the view. An error ends the stream.
func (w *watcher) handle(ctx context.Context, e *event) error {
	body, err := e.parse()
	if err != nil {
		return fmt.Errorf("the event %s is invalid: %w", e.name, err)
	}

	for i := range body.Entries {
		if err := w.fetchOmitted(ctx, &body.Entries[i]); err != nil {
			return err
		}
	}
	for i := range body.Changes {
		change := &body.Changes[i]
		if change.Kind == "ended" || change.Kind == "left" {
			change.Entry.dropPlaceholder()
		} else if err := w.fetchOmitted(ctx, &change.Entry); err != nil {
			return err
		}
	}

	// Until the state is complete, there is nothing that a later stream could continue.
	if e.id != "" && (w.position != "" || e.name == "synced") {
		w.position = e.id
	}

	switch e.name {
	case "heartbeat":
		w.lag.record(body.heartbeat, w.client.clock.now())
	case "rows", "state":
		w.state = append(w.state, body.Entries)
	case "synced":
		w.noteProgress()
		w.view.mu.Lock()
		defer w.view.mu.Unlock()
		w.view.compare(w.state)
		w.state = nil
		if !w.isUnsure {
			w.view.release()
		}
	case "change":
		w.noteProgress()
		w.view.mu.Lock()
		defer w.view.mu.Unlock()
		for _, change := range body.Changes {
			switch change.Kind {
			case "registered", "updated", "joined":
				w.view.put(&change.Entry)
			case "ended", "left":
				w.view.remove(&change.Entry, change.Reason, w.isUnsure)
			}
		}
	case "sure":
		// Before the state is complete, this server may still list what the previous one lacked.
		if w.position != "" {
			w.view.mu.Lock()
			defer w.view.mu.Unlock()
			w.view.release()
		}
	case "progress":
		if body.Quorum == nil || *body.Quorum {
			w.noteProgress()
		} else {
			w.isStalled = true
		}
	case "stalled":
		// Perhaps only this server is partitioned from the leader.
		w.isStalled = true
		if len(w.servers.ring()) > 1 {
			return errors.New("the server has lost contact with the leader")
		}
	case "resync":
		return errResync
	case "overflow":
		return errors.New("the watcher has read the state too slowly")
	}
	return nil
}

// noteProgress records that the current server works. The client's calls follow the watch there.
func (w *watcher) noteProgress() {
	w.tried = 0
	w.isStalled = false
	w.servers.move(w.working, w.current, "a watch has moved")
	w.working = w.current
	if w.hasWarned {
		w.hasWarned = false
		go w.client.log.Info("quorate: a watch has a server again")
	}
}

// searchSureServer closes the stream at an unsure server as soon as another one is sure.
func (c *Client) searchSureServer(
	ctx context.Context, unsure *server, closeStream context.CancelCauseFunc,
) (stop func()) {
	ctx, stop = context.WithCancel(ctx)
	go func() {
		// An endpoint may be a load balancer that routes the search to a sure server, but the
		// stream to an unsure one. The first pause keeps that from becoming a busy loop.
		for pause := sureReadTimeout; sleep(ctx, pause); pause = jitter(searchPause) {
			if sure := c.askOthers(ctx, unsure, cheapRead(""), probeTimeout, isSure); sure != nil {
				closeStream(sureServerFound{sure.server})
			}
		}
	}()
	return stop
}

// heartbeat has the time since the stream began, and the age of the oldest unsent change.
type heartbeat struct {
	ElapsedMillis int64 `json:"elapsed_ms"`
	LagMillis     int64 `json:"lag_ms"`
}

// lagMeter measures how far a stream is behind its server (protocol M4). The server cannot see what
// is queued in proxies and sockets. That delay shows in heartbeats that arrive further apart than
// they were sent, so the two clocks need not agree.
type lagMeter struct {
	hasHeartbeat bool
	last         heartbeat
	arrived      time.Duration
	// delay is the time by which the last heartbeat has travelled longer than the fastest one.
	delay time.Duration
}

func (m *lagMeter) record(h heartbeat, now time.Duration) {
	if m.hasHeartbeat {
		// Without the allowance, a slow server clock would add up to a large delay over time.
		sentApart := time.Duration(h.ElapsedMillis-m.last.ElapsedMillis) * time.Millisecond
		m.delay = max(m.delay+now-m.arrived-sentApart-sentApart/100, 0)
	}
	m.hasHeartbeat = true
	m.last = h
	m.arrived = now
}

// currentUntil returns when the stream is behind, unless another heartbeat arrives first.
func (m *lagMeter) currentUntil() time.Duration {
	if !m.hasHeartbeat {
		return math.MaxInt64
	}
	return m.arrived + behindAge - m.delay - time.Duration(m.last.LagMillis)*time.Millisecond
}
