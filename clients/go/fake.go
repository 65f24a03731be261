package quorate

import (
	"context"
	"math"
	"strconv"
	"time"
)

// Fake is a name, permit or shard for a unit test, which needs no server. Pass its Held and its
// Context to the work, and wrap it in a [Shard] for a handler.
type Fake struct {
	*Held
}

// NewFake returns a name that is held with this fencing token, until it is released or lost.
func NewFake(name string, token uint64) *Fake {
	l := &Lease{client: &Client{clock: newClock(), timeout: time.Second}, entries: map[key]*Held{}}
	l.deadline.Store(math.MaxInt64)
	l.valid, l.end = context.WithCancelCause(context.Background())
	l.active, l.stop = context.WithCancelCause(l.valid)
	l.revoke = func() *task {
		l.end(ErrReleased)
		return &task{done: alreadyClosed}
	}

	text := strconv.FormatUint(token, 10)
	entry := Entry{Name: name, Owner: "fake", Meta: emptyMeta, Token: Token{text}}
	entry.Revision = Revision(text)
	return &Fake{l.hold(entry, true)}
}

// Lose cancels [Held.Context] and [Held.Owned] with [ErrLost], as after an outage.
func (f *Fake) Lose() {
	f.lease.end(errUnrenewed)
}

// Yield cancels only [Held.Context], with [ErrYielded], as at the beginning of a handover.
func (f *Fake) Yield() {
	f.lease.yield()
}
