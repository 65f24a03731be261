package quorate

import (
	"context"
	"slices"
	"strings"
	"sync"
)

// LocalCopy holds the entries that match a filter, and follows their changes like [Client.Watch].
// Reading it sends no request, and also works during an outage.
type LocalCopy struct {
	watcher *watcher
	stop    context.CancelCauseFunc
	// stopped is closed after the watch has ended, and err was set.
	stopped chan struct{}
	err     error

	mu sync.RWMutex
	// byGroup has each group's members by their id. The names are under the empty group. An entry
	// is replaced, but never modified.
	byGroup map[string]map[string]*Entry
	changed chan struct{}
}

// LocalCopy waits until it has read the entries that match a filter, even through an outage. The
// context applies only to this call. The copy then follows the registry until it is closed.
func (c *Client) LocalCopy(ctx context.Context, filter Filter) (*LocalCopy, error) {
	local := &LocalCopy{
		watcher: c.newWatcher(filter.query()),
		stopped: make(chan struct{}),
		byGroup: map[string]map[string]*Entry{},
		changed: make(chan struct{}),
	}
	local.watcher.report = local.apply
	hasState := local.changed

	var following context.Context
	following, local.stop = context.WithCancelCause(context.Background())
	go func() {
		local.err = local.watcher.run(following)
		close(local.stopped)
		local.mu.Lock()
		close(local.changed)
		local.mu.Unlock()

		if following.Err() == nil && c.open.Err() == nil && local.watcher.hasState {
			c.log.Error("quorate: a local copy no longer follows the registry", "error", local.err)
		}
	}()

	select {
	case <-hasState:
		if err := local.Err(); err != nil {
			return nil, err
		}
		return local, nil
	case <-ctx.Done():
		local.Close()
		err := local.watcher.failures.toError("watch", false).because(contextErrors(ctx)...)
		err.isUnavailable = ctx.Err() == context.DeadlineExceeded
		return nil, err
	}
}

func (local *LocalCopy) apply(update Update) bool {
	local.mu.Lock()
	defer local.mu.Unlock()
	for _, change := range update.Changes {
		entry := change.Entry
		group := local.byGroup[entry.Group]
		if group == nil {
			group = map[string]*Entry{}
			local.byGroup[entry.Group] = group
		}

		if change.Kind == Removed {
			delete(group, entry.id())
		} else {
			group[entry.id()] = &entry
		}
		if len(group) == 0 {
			delete(local.byGroup, entry.Group)
		}
	}

	close(local.changed)
	local.changed = make(chan struct{})
	return true
}

// id returns the name, or the member within its group.
func (e *Entry) id() string {
	if e.Name != "" {
		return e.Name
	}
	return e.Member
}

// Whereis returns the entry of a name, and whether the copy has one.
func (local *LocalCopy) Whereis(name string) (Entry, bool) {
	local.mu.RLock()
	defer local.mu.RUnlock()
	if entry := local.byGroup[""][name]; entry != nil {
		return *entry, true
	}
	return Entry{}, false
}

// Names returns the entries of all names, in order.
func (local *LocalCopy) Names() []Entry {
	return local.sorted("")
}

// Members returns the members of a group, in order.
func (local *LocalCopy) Members(group string) []Entry {
	if group == "" {
		return nil
	}
	return local.sorted(group)
}

func (local *LocalCopy) sorted(group string) []Entry {
	local.mu.RLock()
	found := make([]*Entry, 0, len(local.byGroup[group]))
	for _, entry := range local.byGroup[group] {
		found = append(found, entry)
	}
	local.mu.RUnlock()

	slices.SortFunc(found, func(a, b *Entry) int { return strings.Compare(a.id(), b.id()) })
	entries := make([]Entry, len(found))
	for i, entry := range found {
		entries[i] = *entry
	}
	return entries
}

// Changed returns a channel that is closed at the next change, or when the copy stops following the
// registry. Call it before you read, so that you miss no change in between.
func (local *LocalCopy) Changed() <-chan struct{} {
	local.mu.RLock()
	defer local.mu.RUnlock()
	return local.changed
}

// IsCurrent returns whether the copy is up to date: it is connected to a server that reaches a
// quorum (cp) or is sure (ap), and is less than 4 s behind that server.
func (local *LocalCopy) IsCurrent() bool {
	w := local.watcher
	return int64(w.client.clock.now()) < w.currentUntil.Load()
}

// Err returns why the copy no longer follows the registry, or nil while it does. The copy keeps its
// last entries.
func (local *LocalCopy) Err() error {
	select {
	case <-local.stopped:
		return local.err
	default:
		return nil
	}
}

// Close stops following the registry.
func (local *LocalCopy) Close() {
	local.stop(ErrClosed)
	<-local.stopped
}
