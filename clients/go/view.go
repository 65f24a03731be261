package quorate

import (
	"bytes"
	"cmp"
	"maps"
	"slices"
	"sync"
)

// view holds the entries that a watcher has been given (protocol H4). It does no I/O.
//
// A fault of the registry must not look as if all members had left and joined again. When the state
// is read again, the view therefore reports only the differences. It also holds back the deletions
// that an unsure server may report merely because it is partitioned or has restarted.
//
//   - A watcher that applies the reported changes has exactly the entries, except for their
//     revisions.
//   - heldBack is a subset of the entries: those that the server does not list.
//   - Only the watcher's goroutine writes. It holds mu for a whole event, so that the readers of a
//     [LocalCopy] see no part of a transaction or of a new state.
type view struct {
	mu sync.RWMutex
	// byGroup has each group's members by their id. The names are under the empty group. An entry
	// is replaced, but never modified.
	byGroup  map[string]map[string]*Entry
	heldBack map[key]struct{}

	// changes has the changes since takeChanges, unless isCopy. hasChanged says if there were any.
	changes    []Change
	hasChanged bool
	isCopy     bool
}

func (v *view) get(k key) *Entry {
	return v.byGroup[k.group][cmp.Or(k.name, k.member)]
}

func (v *view) report(kind ChangeKind, entry, previous *Entry, reason string) {
	v.hasChanged = true
	if !v.isCopy {
		v.changes = append(v.changes, Change{kind, *entry, previous, reason})
	}
}

func (v *view) takeChanges() (changes []Change, hasChanged bool) {
	changes, hasChanged = v.changes, v.hasChanged
	v.changes, v.hasChanged = nil, false
	return changes, hasChanged
}

// put stores an entry, and reports its change unless the watcher has the same entry already.
func (v *view) put(entry *Entry) {
	group := v.byGroup[entry.Group]
	if group == nil {
		group = map[string]*Entry{}
		v.byGroup[entry.Group] = group
	}
	previous := group[entry.id()]
	group[entry.id()] = entry
	delete(v.heldBack, entry.key())

	switch {
	case previous == nil:
		v.report(Added, entry, nil, "")
	case previous.Token != entry.Token || previous.Lease != entry.Lease ||
		previous.Lingering != entry.Lingering || !bytes.Equal(previous.Meta, entry.Meta) ||
		(entry.MetaOmitted && previous.Revision != entry.Revision):
		v.report(Updated, entry, previous, "")
	}
}

// remove deletes an entry, and reports its change unless the deletion is in doubt.
func (v *view) remove(entry *Entry, reason string, isUnsure bool) {
	k := entry.key()
	if v.get(k) == nil {
		return
	}

	// The holder may be alive, and send its keep-alives to the other side of a partition. An
	// explicit deletion is real even at an unsure server.
	if isUnsure && reason == "lease_expired" {
		v.heldBack[k] = struct{}{}
		return
	}

	delete(v.byGroup[k.group], entry.id())
	if len(v.byGroup[k.group]) == 0 {
		delete(v.byGroup, k.group)
	}
	delete(v.heldBack, k)
	v.report(Removed, entry, nil, reason)
}

// compare stores the pages of a server's whole state, and holds back the deletion of the entries
// that they lack.
func (v *view) compare(state [][]Entry) {
	for _, group := range v.byGroup {
		for _, entry := range group {
			v.heldBack[entry.key()] = struct{}{}
		}
	}
	for _, page := range state {
		for i := range page {
			v.put(&page[i])
		}
	}
}

// release deletes the entries that were held back, because a sure server lacks them.
func (v *view) release() {
	for _, k := range slices.SortedFunc(maps.Keys(v.heldBack), compareKeys) {
		v.remove(v.get(k), "", false)
	}
	// A map keeps its memory after its keys are deleted.
	v.heldBack = map[key]struct{}{}
}

func compareKeys(a, b key) int {
	return cmp.Or(cmp.Compare(a.group, b.group), cmp.Compare(a.member, b.member),
		cmp.Compare(a.name, b.name))
}
