package quorate

import (
	"bytes"
	"cmp"
	"maps"
	"slices"
)

// view holds the entries that a watcher has been given (protocol H4). It does no I/O.
//
// A fault of the registry must not look as if all members had left and joined again. When the state
// is read again, the view therefore reports only the differences. It also holds back the deletions
// that an unsure server may report merely because it is partitioned or has restarted.
//
//   - A watcher that applies the returned changes has exactly entries, except for their revisions.
//   - heldBack is a subset of entries: those that the server does not list.
type view struct {
	entries  map[key]*Entry
	heldBack map[key]struct{}
}

func newView() view {
	return view{entries: map[key]*Entry{}, heldBack: map[key]struct{}{}}
}

// put stores an entry, and appends its change unless the watcher has the same entry already.
func (v *view) put(changes []Change, entry Entry) []Change {
	k := entry.key()
	previous := v.entries[k]
	v.entries[k] = &entry
	delete(v.heldBack, k)

	switch {
	case previous == nil:
		return append(changes, Change{Kind: Added, Entry: entry})
	case previous.Token == entry.Token && previous.Lease == entry.Lease &&
		bytes.Equal(previous.Meta, entry.Meta):
		return changes
	}
	return append(changes, Change{Kind: Updated, Entry: entry, Previous: previous})
}

// remove deletes an entry, and appends its change unless the deletion is in doubt.
func (v *view) remove(changes []Change, entry Entry, reason string, isUnsure bool) []Change {
	k := entry.key()
	if v.entries[k] == nil {
		return changes
	}

	// The holder may be alive, and send its keep-alives to the other side of a partition. An
	// explicit deletion is real even at an unsure server.
	if isUnsure && reason == "lease_expired" {
		v.heldBack[k] = struct{}{}
		return changes
	}

	delete(v.entries, k)
	delete(v.heldBack, k)
	return append(changes, Change{Kind: Removed, Entry: entry, Reason: reason})
}

// compare returns the new and changed entries of a server's whole state, and holds back the
// deletion of the absent ones.
func (v *view) compare(state []Entry) []Change {
	for k := range v.entries {
		v.heldBack[k] = struct{}{}
	}

	var changes []Change
	for _, entry := range state {
		changes = v.put(changes, entry)
	}
	return changes
}

// release deletes the entries that were held back, because a sure server lacks them.
func (v *view) release(changes []Change) []Change {
	for _, k := range slices.SortedFunc(maps.Keys(v.heldBack), compareKeys) {
		changes = v.remove(changes, *v.entries[k], "", false)
	}
	return changes
}

func compareKeys(a, b key) int {
	return cmp.Or(cmp.Compare(a.group, b.group), cmp.Compare(a.member, b.member),
		cmp.Compare(a.name, b.name))
}
