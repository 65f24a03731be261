package quorate

import (
	"context"
	"errors"
	"fmt"
	"sync"
)

// Held is a name, member or permit that this process holds under a lease. Release it once its work
// has ended, even if it was lost.
type Held struct {
	lease *Lease
	entry Entry
	// ownsLease is true if the lease has no other purpose, and so is revoked with the entry.
	ownsLease bool

	// active is a child of valid, and is also cancelled when the holder is asked to yield.
	active context.Context
	stop   context.CancelCauseFunc
	// valid is a child of the lease's context of that name.
	valid context.Context
	end   context.CancelCauseFunc
	// forgotten is closed when the entry is removed from the lease's entries.
	forgotten chan struct{}
	// release starts the release once, and returns it.
	release func() *task
}

// Context returns a context that is cancelled when the work has to stop. That is when
// [Lease.Context] is cancelled, or at the next keep-alive after another client has deleted the
// entry or taken it over. Its [context.Cause] then matches [ErrLost].
func (h *Held) Context() context.Context {
	return &checkedContext{h.active, h.lease.checkDeadline}
}

// Owned returns the context for the last checkpoint of work that is stopping. Unlike
// [Held.Context], it outlasts a request to yield, and is cancelled only when the entry is really
// lost or released. After a yield, that is at most one TTL later.
func (h *Held) Owned() context.Context {
	return &checkedContext{h.valid, h.lease.checkDeadline}
}

// Entry returns the entry as it was granted.
func (h *Held) Entry() Entry {
	return h.entry
}

// Token returns the fencing token. Record it in your storage before you read from there, and let
// the storage reject writes with lower ones.
func (h *Held) Token() Token {
	return h.entry.Token
}

// Guard returns the guard that lets a write succeed only while this grant of the name exists.
func (h *Held) Guard() Guard {
	if h.entry.Name == "" {
		return Guard{err: errors.New("a member, or a permit with a limit above 1, cannot guard a " +
			"write: use the guard of a name")}
	}
	return HasToken(h.entry.Name, h.entry.Token)
}

// Release cancels the entry's context, and deletes the entry, so that the next candidate gets it
// immediately. If that has no result in time, the client keeps trying in the background.
func (h *Held) Release(ctx context.Context) error {
	return h.lease.client.await(ctx, "release "+h.entry.key().String(), h.release())
}

func (h *Held) startRelease() *task {
	l := h.lease
	if h.ownsLease {
		return l.revoke()
	}

	// The turn is queued before anybody can learn of the release. A later registration would
	// otherwise inherit this fencing token, and the deletion would hit it (protocol H12).
	turn := l.queueTurn(h.entry.key())
	isOverdue := l.isOverdue()
	h.end(ErrReleased)

	return l.client.tasks.start(func() error {
		defer turn.finish()
		<-turn.ready
		select {
		case <-h.forgotten:
			return nil
		default:
			defer h.forget()
			return l.delete(&h.entry, isOverdue)
		}
	})
}

// delete deletes a grant, and keeps trying until the lease is closed. The caller has its turn.
func (l *Lease) delete(entry *Entry, isOverdue bool) error {
	command := deleteCommand(entry)
	command.isOverdue = isOverdue

	// The epoch shuts out the abandoned attempts that could bring the entry back.
	err := persist(l.open, func() error {
		_, err := l.client.execute(l.open, command, &l.epochs)
		return err
	})
	switch {
	case lacksLease(err):
		return nil
	case err != nil && context.Cause(l.open) == ErrReleased:
		revocation := l.revoke()
		<-revocation.done
		return revocation.err
	}
	return err
}

// lose ends an entry that the registry no longer has under this lease.
func (h *Held) lose() {
	h.end(fmt.Errorf("%w %v, because another client has deleted it or taken it over: "+
		"stop the work, and acquire it again", ErrLost, h.entry.key()))
	h.forget()
}

func (h *Held) forget() {
	l := h.lease
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.entries[h.entry.key()] == h {
		delete(l.entries, h.entry.key())
		l.client.heldNames.remove(h)
		close(h.forgotten)
	}
}

// Register holds a name until it is released or lost, or fails with [ErrNameTaken].
//
// Registering the name again with the same owner replaces its metadata, and returns the same Held.
// Register therefore does not exclude the goroutines that share a lease, whereas [Lease.Campaign]
// does. After an unknown outcome, the lease may have the name: repeat the call, or close the lease.
func (l *Lease) Register(
	ctx context.Context, name, owner string, options ...Option,
) (*Held, error) {
	return l.bind(ctx, RegisterCommand(name, owner, options...))
}

// Join keeps a member in a group until it is released or lost. Joining again replaces its metadata,
// and returns the same Held. Unlike one of [Client.KeepJoined], the member does not rejoin.
func (l *Lease) Join(ctx context.Context, group, member string, options ...Option) (*Held, error) {
	return l.bind(ctx, JoinCommand(group, member, options...))
}

// bind sends a registration or join under this lease.
func (l *Lease) bind(ctx context.Context, command Command) (*Held, error) {
	if err := command.check(); err != nil {
		return nil, err
	}

	turn := l.queueTurn(command.key())
	defer turn.finish()
	if !turn.isReady() {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, l.client.timeout)
		defer cancel()
		if !turn.wait(ctx) {
			err := notSent(command.String(), contextErrors(ctx)...)
			err.isUnavailable = ctx.Err() == context.DeadlineExceeded
			err.advice = "an earlier call for this entry is still in progress, so try again"
			return nil, err
		}
	}
	if !l.isValid() {
		return nil, notSent(command.String(), context.Cause(l.valid))
	}

	command.fields.Lease = l.ID()
	entry, err := l.client.execute(ctx, command, &l.epochs)
	if err != nil {
		return nil, l.noteRejection(err)
	}
	return l.hold(entry, false), nil
}

// hold records a grant, so that the keep-alives check it. The caller has its turn.
func (l *Lease) hold(entry Entry, ownsLease bool) *Held {
	if old := l.held(entry.key()); old != nil {
		if old.entry.Token == entry.Token {
			l.client.heldNames.put(old, entry.Revision)
			return old
		}
		old.lose()
	}

	h := &Held{lease: l, entry: entry, ownsLease: ownsLease, forgotten: make(chan struct{})}
	h.valid, h.end = context.WithCancelCause(l.valid)
	h.active, h.stop = context.WithCancelCause(h.valid)
	h.release = sync.OnceValue(h.startRelease)

	l.mu.Lock()
	defer l.mu.Unlock()
	if context.Cause(l.active) == errLeaseYielded {
		h.stop(errLeaseYielded)
	}
	l.entries[entry.key()] = h
	l.client.heldNames.put(h, entry.Revision)
	return h
}

// held returns the lease's entry with a key, or nil.
func (l *Lease) held(k key) *Held {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.entries[k]
}

// heldNames finds the epochs of a guarded write, because a guard alone fences only other holders,
// and not this holder's abandoned attempts (protocol C6). A name stays here until it is known to be
// gone, because its guard may still hold after the lease's deadline.
type heldNames struct {
	byName sync.Map
}

type heldName struct {
	held *Held
	// revision is that of the last write of the name.
	revision Revision
}

func (names *heldNames) put(h *Held, revision Revision) {
	if h.entry.Name != "" {
		names.byName.Store(h.entry.Name, heldName{h, revision})
	}
}

func (names *heldNames) remove(h *Held) {
	if found, ok := names.byName.Load(h.entry.Name); ok && found.(heldName).held == h {
		names.byName.CompareAndDelete(h.entry.Name, found)
	}
}

// epochsFor returns the epochs of the first guard that names a grant of this client, or nil.
func (names *heldNames) epochsFor(guards []guardFields) *epochs {
	for _, guard := range guards {
		if found, ok := names.byName.Load(guard.Name); ok {
			name := found.(heldName)
			if guard.Token == name.held.entry.Token.text || guard.Revision == string(name.revision) {
				return &name.held.lease.epochs
			}
		}
	}
	return nil
}

// turn is the right to write one entry of a lease. Turns come in the order in which they were
// queued, so that no release overtakes a newer write of its entry, or is overtaken by one.
type turn struct {
	lease *Lease
	key   key
	// ready is closed when all earlier turns have finished.
	ready <-chan struct{}
	// done is closed when this turn has finished too.
	done chan struct{}
}

var alreadyClosed = func() chan struct{} {
	closed := make(chan struct{})
	close(closed)
	return closed
}()

// queueTurn returns a turn that the caller has to finish, whether or not it has waited for it.
func (l *Lease) queueTurn(k key) *turn {
	t := &turn{lease: l, key: k, ready: alreadyClosed, done: make(chan struct{})}
	l.mu.Lock()
	defer l.mu.Unlock()
	if last := l.lastTurns[k]; last != nil {
		t.ready = last.done
	}
	l.lastTurns[k] = t
	return t
}

func (t *turn) isReady() bool {
	select {
	case <-t.ready:
		return true
	default:
		return false
	}
}

// wait returns false if the context ends before the turn has come.
func (t *turn) wait(ctx context.Context) bool {
	select {
	case <-t.ready:
		return true
	case <-ctx.Done():
		return false
	}
}

func (t *turn) finish() {
	if !t.isReady() {
		go func() {
			<-t.ready
			t.finish()
		}()
		return
	}

	t.lease.mu.Lock()
	defer t.lease.mu.Unlock()
	if t.lease.lastTurns[t.key] == t {
		delete(t.lease.lastTurns, t.key)
	}
	close(t.done)
}
