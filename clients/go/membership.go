package quorate

import (
	"context"
	"encoding/json"
	"errors"
	"sync"
	"time"
)

// errLaterTwin means that another process has joined as the same member since this one did.
var errLaterTwin = errors.New("another process has joined as the same member, " +
	"so this one waits until that one leaves: give each process its own member id")

// Membership keeps a member in a group until [Membership.Leave], also through outages that are
// longer than its TTL. A member that is removed rejoins. If two processes use the same member id,
// the entry belongs to the one that joined later.
type Membership struct {
	client *Client
	// call describes the member for errors.
	call string
	ttl  time.Duration

	// joined is cancelled when the member leaves.
	joined context.Context
	end    context.CancelCauseFunc
	// leave starts leaving once, and returns that task.
	leave func() *task
	// stopped is closed when the goroutine that restores the member has ended.
	stopped chan struct{}

	// setting has one element while a call of SetMeta waits, so that those calls take turns.
	setting chan struct{}
	// updates has the newest metadata that the goroutine has not seen yet.
	updates chan *metaUpdate

	// Only that goroutine uses these fields until it has ended, so no write overtakes another.

	// command has the last metadata that a server has accepted.
	command Command
	held    *Held
	lease   *Lease
	// previous has the lost leases that may still list the member. They are revoked only after it
	// has rejoined, or an outage would take a service away (protocol H12).
	previous []*Lease
}

type metaUpdate struct {
	meta json.RawMessage
	task
}

// KeepJoined joins a group in the mode cp, under a lease of its own. The options are [Meta] and
// [TTL]. It waits until the member is listed, even through an outage, and fails only if ctx ends or
// waiting cannot help. ctx does not limit how long the member stays.
func (c *Client) KeepJoined(
	ctx context.Context, group, member string, options ...Option,
) (*Membership, error) {
	command := JoinCommand(group, member, options...)
	ttl := command.takeTTL()
	if len(command.guards) > 0 {
		command.fail(errors.New("a member that rejoins cannot have guards: use Lease.Join"))
	}
	if err := command.check(); err != nil {
		return nil, err
	}

	held, err := c.firstJoin(ctx, command, ttl)
	if err != nil {
		return nil, err
	}

	m := &Membership{
		client:  c,
		call:    command.key().String(),
		ttl:     ttl,
		stopped: make(chan struct{}),
		setting: make(chan struct{}, 1),
		updates: make(chan *metaUpdate, 1),
		command: command,
		held:    held,
		lease:   held.lease,
	}
	m.joined, m.end = context.WithCancelCause(c.open)
	m.leave = sync.OnceValue(m.startLeaving)
	go m.run()
	return m, nil
}

// firstJoin repeats a join until it succeeds, under one lease for as long as that is valid.
func (c *Client) firstJoin(ctx context.Context, command Command, ttl time.Duration) (*Held, error) {
	var lease *Lease
	// An unknown outcome of a lease's creation does not count, because it lists no member.
	outcome := ErrNotApplied
	for hasWarned := false; ; hasWarned = true {
		var err error
		if lease == nil {
			lease, err = c.NewLease(ctx, ttl)
		}
		if err == nil {
			var held *Held
			if held, err = lease.bind(ctx, command); err == nil {
				return held, nil
			}
			if errors.Is(err, ErrUnknownOutcome) {
				outcome = ErrUnknownOutcome
			}
		}

		isTransient := errors.Is(err, ErrUnavailable) || errors.Is(err, ErrLost)
		if isTransient && !hasWarned && ctx.Err() == nil {
			c.log.Warn("quorate: a member is waiting for a server", "error", err)
		}
		isRepeated := isTransient && sleep(ctx, jitter(retryPause))

		// The join may still be applied.
		if lease != nil && !(isRepeated && lease.isActive()) {
			lease.revoke()
			lease = nil
		}
		if isRepeated {
			continue
		}

		if failed := (*Error)(nil); errors.As(err, &failed) {
			failed.call = command.String()
			failed.outcome = outcome
			if ctx.Err() != nil {
				failed.because(contextErrors(ctx)...)
			}
		}
		return nil, err
	}
}

// SetMeta replaces the member's metadata with the JSON object that v encodes to. If that has no
// result in time, the client keeps trying in the background, until a later call replaces it.
func (m *Membership) SetMeta(ctx context.Context, v any) error {
	call := "set the metadata of " + m.call
	meta, err := encodeMeta(v)
	if err != nil {
		return notSent(call, err)
	}
	if m.joined.Err() != nil {
		return notSent(call, context.Cause(m.joined))
	}

	ctx, cancel := context.WithTimeout(ctx, m.client.timeout)
	defer cancel()
	select {
	case m.setting <- struct{}{}:
		defer func() { <-m.setting }()
	case <-ctx.Done():
		return notSent(call, contextErrors(ctx)...)
	}

	// An update that is still here belongs to a call that has returned.
	select {
	case <-m.updates:
	default:
	}
	update := &metaUpdate{meta: meta, task: task{done: make(chan struct{})}}
	m.updates <- update
	return m.client.await(ctx, call, &update.task)
}

// Leave removes the member from its group. If that has no result in time, the client keeps trying
// in the background.
func (m *Membership) Leave(ctx context.Context) error {
	return m.client.await(ctx, "remove "+m.call, m.leave())
}

// startLeaving revokes the leases instead of deleting the entry, which may belong to a twin.
func (m *Membership) startLeaving() *task {
	m.end(ErrReleased)
	return m.client.tasks.start(func() error {
		<-m.stopped
		var first error
		for _, lease := range append(m.previous, m.lease) {
			revocation := lease.revoke()
			<-revocation.done
			if first == nil {
				first = revocation.err
			}
		}
		return first
	})
}

// run restores the member whenever it is lost, and writes new metadata, until the member leaves.
func (m *Membership) run() {
	defer close(m.stopped)
	log := m.client.log.With("group", m.command.fields.Group, "member", m.command.fields.Member)

	var update *metaUpdate
	// err is the result of the last join, and mayBeApplied is about all attempts of the update.
	var err error
	mayBeApplied := false
	for {
		var retry <-chan time.Time
		lost := m.held.active.Done()
		if err != nil {
			lost = nil
			retry = time.After(m.retryPause(err))
		}
		select {
		case <-m.joined.Done():
			return
		case update = <-m.updates:
			mayBeApplied = false
		case <-lost:
		case <-retry:
		}

		wasFailing := err != nil
		wasLost := m.held.active.Err() != nil
		err = m.join(update)
		mayBeApplied = mayBeApplied || errors.Is(err, ErrUnknownOutcome)
		if m.joined.Err() != nil {
			return
		}

		// A rejected update is dropped, and the member keeps its previous metadata.
		if update != nil && !errors.Is(err, ErrUnavailable) && !errors.Is(err, ErrLost) {
			if rejection := (*Error)(nil); mayBeApplied && errors.As(err, &rejection) {
				rejection.outcome = ErrUnknownOutcome
			}
			update.err = err
			close(update.done)
			update = nil
			if !wasLost && !wasFailing && !mayBeApplied {
				err = nil
			}
		}

		if err != nil && !wasFailing {
			go log.Warn("quorate: cannot restore or update a member yet", "error", err)
		} else if err == nil && wasLost {
			go log.Info("quorate: a member has rejoined")
		}
	}
}

func (m *Membership) retryPause(err error) time.Duration {
	if errors.Is(err, ErrUnavailable) || errors.Is(err, ErrLost) {
		return jitter(retryPause)
	}
	return m.lease.keepAlivePeriod()
}

// join writes the member once, with the metadata of an update unless that is nil.
func (m *Membership) join(update *metaUpdate) error {
	c := m.client
	if !m.lease.isActive() {
		lease, err := c.NewLease(m.joined, m.ttl)
		if errors.Is(err, codeRegistryFull) {
			// The lost lease may have survived an outage, and then lists the member until there is
			// room (protocol H2).
			c.call(m.joined, m.held.lease.keepAliveRequest())
		}
		if err != nil {
			return err
		}
		m.previous = append(m.previous, m.lease)
		m.lease = lease
	}

	command := m.command
	if update != nil {
		command.fields.Meta = update.meta
	} else if err := m.checkForTwin(); err != nil {
		return err
	}

	held, err := m.lease.bind(m.joined, command)
	if err != nil {
		return err
	}
	m.held = held
	m.command = command
	m.revokePrevious()
	return nil
}

// checkForTwin fails if another process has joined as this member more recently. Such a twin
// inherits the fencing token, so a tie counts, and the displaced process waits (protocol H2).
func (m *Membership) checkForTwin() error {
	listed, err := m.client.Member(m.joined, m.command.fields.Group, m.command.fields.Member)
	if errors.Is(err, ErrNotFound) {
		return nil
	}
	if err != nil {
		return err
	}

	isOwn := listed.Lease == m.lease.ID()
	for _, lease := range m.previous {
		isOwn = isOwn || listed.Lease == lease.ID()
	}
	if isOwn || listed.Lease == "" || listed.Token.Number() < m.held.Token().Number() {
		return nil
	}
	m.revokePrevious()
	return errLaterTwin
}

func (m *Membership) revokePrevious() {
	for _, lease := range m.previous {
		lease.revoke()
	}
	m.previous = nil
}
