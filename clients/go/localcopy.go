package quorate

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
)

// LocalCopy holds the entries that match a filter, and follows their changes like [Client.Watch].
// Reading it sends no request, and also works during an outage.
//
// In the mode cp, each read shows one revision, and so no part of a transaction. The copy looks up
// metadata above 16 KiB, which stays omitted only until a later change of its entry has arrived.
// It keeps trying until it is closed, even if its access token is rejected, so check
// [LocalCopy.IsCurrent] before you act on it.
type LocalCopy struct {
	watcher *watcher
	stop    context.CancelCauseFunc
	// stopped is closed after the watch has ended, and err was set.
	stopped chan struct{}
	err     error

	mu      sync.RWMutex
	changed chan struct{}
}

// LocalCopy waits until it has read the entries that match a filter, even through an outage. The
// context applies only to this call. The copy then follows the registry until it is closed.
func (c *Client) LocalCopy(ctx context.Context, filter Filter) (*LocalCopy, error) {
	local, hasState := c.startCopy(filter)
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

// startCopy returns an empty copy, and a channel that is closed at its first state or failure.
func (c *Client) startCopy(filter Filter) (local *LocalCopy, hasState <-chan struct{}) {
	local = &LocalCopy{
		watcher: c.newWatcher(filter.clone()),
		stopped: make(chan struct{}),
		changed: make(chan struct{}),
	}
	local.watcher.view.isCopy = true
	local.watcher.report = local.notify
	hasState = local.changed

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
	return local, hasState
}

func (local *LocalCopy) notify(Update) bool {
	local.mu.Lock()
	defer local.mu.Unlock()
	close(local.changed)
	local.changed = make(chan struct{})
	return true
}

// Whereis returns the entry of a name, and whether the copy has one.
func (local *LocalCopy) Whereis(name string) (Entry, bool) {
	v := &local.watcher.view
	v.mu.RLock()
	defer v.mu.RUnlock()
	if entry := v.get(key{name: name}); entry != nil {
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
	v := &local.watcher.view
	v.mu.RLock()
	found := make([]*Entry, 0, len(v.byGroup[group]))
	for _, entry := range v.byGroup[group] {
		found = append(found, entry)
	}
	v.mu.RUnlock()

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
// quorum (cp) or is sure (ap), is less than 4 s behind that server, and waits for no failed lookup.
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

// fetchOmitted looks up an entry's omitted metadata for a local copy, and keeps trying until the
// context ends. If the entry has changed since, its value stays omitted, because a newer one would
// not fit the other entries.
func (w *watcher) fetchOmitted(ctx context.Context, entry *Entry) error {
	entry.dropPlaceholder()
	if !entry.MetaOmitted || !w.view.isCopy {
		return nil
	}
	known := w.view.get(entry.key())
	if known != nil && known.Revision == entry.Revision && !known.MetaOmitted {
		entry.Meta, entry.MetaOmitted = known.Meta, false
		return nil
	}

	c := w.client
	for hasWarned := false; ; hasWarned = true {
		found, err := c.readEntry(ctx, readRequest(entry.key().path(), decodeAs[Entry], nil))
		if err == nil && found.Revision == entry.Revision {
			*entry = found
		}
		if err == nil || errors.Is(err, ErrNotFound) {
			return nil
		}

		w.currentUntil.Store(0)
		if !hasWarned && ctx.Err() == nil {
			go c.log.Warn("quorate: a local copy is waiting for a large value", "error", err)
		}
		if !sleep(ctx, jitter(retryPause)) {
			return err
		}
	}
}
