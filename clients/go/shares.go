package quorate

import (
	"cmp"
	"maps"
	"slices"
	"time"
)

// Workers in all languages have to reach the same conclusions, so docs/internals/recipes.md has the
// rules of this file. It does no I/O.

// workerState is what a worker announces in the metadata of its member.
type workerState string

const (
	stateReady    workerState = "ready"
	stateStandby  workerState = "standby"
	stateFailing  workerState = "failing"
	stateStarting workerState = "starting"
	stateStopping workerState = "stopping"
)

// decidingStates is the order in which workers decide the number of shards. A starting worker comes
// last, because it may be dead already.
var decidingStates = []workerState{stateReady, stateStandby, stateFailing, stateStarting}

// poolMeta is the metadata of a worker, or of a shard's name, which has no state.
type poolMeta struct {
	Shards int         `json:"shards"`
	State  workerState `json:"state,omitempty"`
}

// assignment is what one worker concludes from the members of its pool.
type assignment struct {
	// listedAs is empty while the worker's own member is missing.
	listedAs workerState
	// counts is false if the worker keeps its shards, and claims none.
	counts bool
	share  int
	// standbyFor is the member whose other number of shards makes the share 0, or empty.
	standbyFor string
}

// assign returns the assignment of the member own, which is configured with so many shards.
func assign(members []Entry, own string, shards int) (a assignment) {
	type peer struct {
		poolMeta
		*Entry
	}
	var peers []peer
	for i := range members {
		p := peer{Entry: &members[i]}
		isValid := p.DecodeMeta(&p.poolMeta) == nil && p.Shards > 0
		if isValid && slices.Contains(decidingStates, p.State) {
			peers = append(peers, p)
		}
	}
	slices.SortFunc(peers, func(a, b peer) int {
		return cmp.Compare(a.Token.Number(), b.Token.Number())
	})

	isOwn := func(p peer) bool { return p.Member == own }
	i := slices.IndexFunc(peers, isOwn)
	if i < 0 {
		return a
	}
	a.listedAs = peers[i].State

	// MinFunc returns the first of equal elements, which is the oldest worker in the best state.
	decider := slices.MinFunc(peers, func(a, b peer) int {
		return slices.Index(decidingStates, a.State) - slices.Index(decidingStates, b.State)
	})
	if decider.Shards != shards {
		a.counts, a.standbyFor = true, decider.Member
		return a
	}

	peers = slices.DeleteFunc(peers, func(p peer) bool {
		return p.Shards != shards || (decider.State == stateReady && p.State != stateReady)
	})
	if i = slices.IndexFunc(peers, isOwn); i < 0 {
		return a
	}
	a.counts, a.share = true, shards/len(peers)
	if i < shards%len(peers) {
		a.share++
	}
	return a
}

// conflicts returns whether a shard's name was claimed for another number of shards, or might be.
func conflicts(name Entry, shards int) bool {
	var meta map[string]any
	err := name.DecodeMeta(&meta)
	claimed, hasNumber := meta["shards"]
	return err != nil || (hasNumber && claimed != float64(shards))
}

const (
	// failureWindow is the time for which the failure of a handler counts.
	failureWindow = time.Minute
	// A worker is failing for failingMin, which doubles up to failingMax if it soon fails again.
	failingMin = 30 * time.Second
	failingMax = 5 * time.Minute
	// recoveryTime is the age of a handler which shows that a failure of the whole pool is over.
	recoveryTime = 5 * time.Second
)

// health tells a broken worker from one with a few shards that would fail at any worker.
type health struct {
	// failedAt has the last failure of each shard.
	failedAt map[int]time.Time
	// pause is the length of the latest period of failing, which ends at failingUntil.
	pause        time.Duration
	failingUntil time.Time
}

func (h *health) isFailing(now time.Time) bool {
	return now.Before(h.failingUntil)
}

// recordFailure returns true if the worker begins to fail. oldestStart is when the oldest running
// handler has started, or now if there is none.
func (h *health) recordFailure(index, share int, now, oldestStart time.Time) bool {
	h.failedAt[index] = now
	needed := max(share, 1)
	if len(h.failedAt) < needed {
		return false
	}

	// A handler that has outlived all those failures shows that the worker itself is fine.
	times := slices.SortedFunc(maps.Values(h.failedAt), time.Time.Compare)
	since := times[len(times)-needed]
	if now.Sub(since) > failureWindow || oldestStart.Before(since) {
		return false
	}

	clear(h.failedAt)
	begins := !h.isFailing(now)
	if begins && now.Sub(h.failingUntil) < failingMax {
		h.pause = min(2*h.pause, failingMax)
	} else if begins {
		h.pause = failingMin
	}
	h.failingUntil = now.Add(h.pause)
	return begins
}
