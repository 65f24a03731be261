package quorate

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	defaultTTL = 10 * time.Second
	// keepAlivePeriodMax bounds how long a holder takes to notice a deleted entry.
	keepAlivePeriodMax = 5 * time.Second
	// keepAliveTimeout is the time that a keep-alive may take even if the client's timeout is less.
	keepAliveTimeout = 5 * time.Second
	// keepAliveTokensMax is the number of fencing tokens that a server checks in one request.
	keepAliveTokensMax = 1_000

	// A cleanup has this header if its lease is overdue.
	causeHeader = "Quorate-Cause"
	causeExpiry = "expiry"
)

var (
	errOutdated = errors.New("quorate: the cluster is too old for this client: " +
		"run `quorate cluster upgrade` on 0.7.0 or later")
	errUnrenewed = fmt.Errorf("%w the lease, because no keep-alive has succeeded in time: "+
		"stop the work, and acquire it again", ErrLost)
	errLeaseEnded = fmt.Errorf("%w the lease, because it has expired or was revoked: "+
		"stop the work, and acquire it again", ErrLost)
	errLeaseYielded = fmt.Errorf("%w the lease: stop the work, close the lease, "+
		"and acquire it again", ErrYielded)
)

// Lease keeps itself alive, and holds names and members that end with it. Close it once the work
// that depends on it has ended, even if it was lost.
type Lease struct {
	// Invariants (protocol C5, H1):
	//
	//   - The deadline counts from the sending of an acknowledged request, and never from the
	//     arrival of its response, which may have been delayed for any length of time.
	//   - The deadline is extended only after the entries were checked. Otherwise the owner of a
	//     deleted name would keep working for as long as its lease lives.
	//   - A loss is final, because the holder may have acted on it.
	//   - A yield cancels only active. The deadline stays in force, and is never extended again.

	client *Client
	ttl    time.Duration
	epochs epochs
	// deadline is the time on the client's clock from which the lease cannot be relied on.
	deadline atomic.Int64
	// expiry ends the lease at the deadline, whatever the keep-alives are waiting for.
	expiry *time.Timer
	// resumed requests a keep-alive after the machine was suspended.
	resumed chan struct{}

	// active is a child of valid, and is also cancelled when the lease is asked to yield.
	active context.Context
	stop   context.CancelCauseFunc
	// valid is cancelled when the lease is lost or closed.
	valid context.Context
	end   context.CancelCauseFunc
	// open is the parent of valid, and is cancelled only when the lease or the client is closed.
	open      context.Context
	closeOpen context.CancelCauseFunc
	// revoke starts the revocation once, and returns it.
	revoke func() *task

	mu      sync.Mutex
	entries map[key]*Held
	// lastTurns has, for each entry that is being written, the last of its queued turns.
	lastTurns map[key]*turn
}

// NewLease creates a lease in the mode cp. Its entries are deleted about ttl after this process has
// died. The context applies only to this call.
func (c *Client) NewLease(ctx context.Context, ttl time.Duration) (*Lease, error) {
	const call = "create a lease"
	if c.mode != CP {
		return nil, notSent(call, ErrNeedsCP)
	}
	if err := checkTTL(ttl); err != nil {
		return nil, notSent(call, err)
	}

	// The server chooses the id, so a late duplicate can leave only an empty lease.
	type created struct {
		Lease string `json:"lease"`
	}
	ttl = ttl.Truncate(time.Millisecond)
	sent := c.clock.now()
	response, err := c.call(ctx, &request{
		method:  http.MethodPost,
		path:    "leases",
		body:    fmt.Appendf(nil, `{"ttl_ms":%d}`, ttl.Milliseconds()),
		decode:  decodeAs[created],
		resend:  resendHedged,
		isWrite: true,
	})
	if err != nil {
		return nil, err
	}
	// Such a cluster would ignore the lease's epochs, so a late attempt could undo a later write.
	if response.incarnation == 0 {
		return nil, errOutdated
	}

	l := &Lease{
		client:    c,
		ttl:       ttl,
		resumed:   make(chan struct{}, 1),
		entries:   map[key]*Held{},
		lastTurns: map[key]*turn{},
	}
	l.epochs.id = response.value.(*created).Lease
	l.epochs.incarnation = response.incarnation
	l.open, l.closeOpen = context.WithCancelCause(c.open)
	l.valid, l.end = context.WithCancelCause(l.open)
	l.active, l.stop = context.WithCancelCause(l.valid)
	l.revoke = sync.OnceValue(l.startRevocation)
	l.extend(sent, ttl)

	// The timer must be assigned before it can fire.
	l.expiry = time.AfterFunc(ttl+time.Hour, l.onExpiryTimer)
	stopNotifying := c.clock.notifyOfResume(l)
	l.onExpiryTimer()
	go func() {
		defer l.expiry.Stop()
		defer stopNotifying()
		l.keepAlive(sent)
		// After a yield, the timer still has to end the lease at its deadline.
		<-l.valid.Done()
	}()
	return l, nil
}

func checkTTL(ttl time.Duration) error {
	if ttl < time.Second || ttl > 24*time.Hour {
		return fmt.Errorf("a TTL of %v is invalid: choose one from 1 s to a day, "+
			"such as 10*time.Second", ttl)
	}
	return nil
}

// ID returns the id that the entries of the lease show.
func (l *Lease) ID() string {
	return l.epochs.id
}

// Context returns a context that is cancelled before the lease can expire: once nine tenths of the
// TTL have passed since the last successful keep-alive was sent. Its [context.Cause] then matches
// [ErrLost]. It is also cancelled, with [ErrYielded], when `quorate yield` asks for one of the
// lease's names. Close the lease then, once all its work has stopped.
//
// Its methods read the clock, so they are right even immediately after the process was paused or
// the machine was suspended. Check Err before each step that needs the lease.
func (l *Lease) Context() context.Context {
	return &checkedContext{l.active, l.checkDeadline}
}

// Close cancels the contexts of the lease and of its entries, and revokes the lease, which deletes
// those entries. If that has no result in time, the client keeps trying in the background.
func (l *Lease) Close(ctx context.Context) error {
	return l.client.await(ctx, "revoke the lease "+l.ID(), l.revoke())
}

func (l *Lease) startRevocation() *task {
	header := http.Header{}
	if l.isOverdue() {
		header.Set(causeHeader, causeExpiry)
	}
	l.closeOpen(ErrReleased)

	c := l.client
	r := &request{
		method:  http.MethodDelete,
		path:    l.path(),
		header:  header,
		decode:  decodeAs[deletion],
		resend:  resendInTurn,
		lease:   &l.epochs,
		isWrite: true,
	}
	return c.tasks.start(func() error {
		c.revocations <- struct{}{}
		defer func() { <-c.revocations }()

		err := persist(c.open, func() error {
			_, err := c.call(c.open, r)
			return err
		})

		l.mu.Lock()
		defer l.mu.Unlock()
		for _, h := range l.entries {
			c.heldNames.remove(h)
		}
		if lacksLease(err) {
			return nil
		}
		return err
	})
}

func (l *Lease) path() string {
	return "leases/" + escapeSegment(l.ID())
}

// lacksLease returns whether the servers have rejected a request because its lease has ended.
func lacksLease(err error) bool {
	return errors.Is(err, codeLeaseExpired) || errors.Is(err, codeLeaseUnknown)
}

// extend sets the deadline that a request guarantees. The margin of a tenth allows this machine's
// clock to run that much slower than the leader's.
func (l *Lease) extend(sent, expiresIn time.Duration) {
	raise(&l.deadline, int64(sent+expiresIn-expiresIn/10))
}

func (l *Lease) remaining() time.Duration {
	return time.Duration(l.deadline.Load()) - l.client.clock.now()
}

// checkDeadline ends the lease if its deadline has passed. No timer may have fired since a pause.
func (l *Lease) checkDeadline() {
	if l.remaining() <= 0 {
		l.end(errUnrenewed)
	}
}

func (l *Lease) isValid() bool {
	l.checkDeadline()
	return l.valid.Err() == nil
}

// isActive returns whether the lease is valid, and has not been asked to yield.
func (l *Lease) isActive() bool {
	return l.isValid() && l.active.Err() == nil
}

// isOverdue returns whether the lease was lost because it could not be renewed. A cleanup that
// begins then tells the servers so, or their history would call it a release (protocol C23).
func (l *Lease) isOverdue() bool {
	l.checkDeadline()
	cause := context.Cause(l.valid)
	return cause == errUnrenewed || cause == errLeaseEnded
}

// yield asks all work under the lease to stop. The entries and their guards stay valid.
func (l *Lease) yield() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.stop(errLeaseYielded)
	for _, h := range l.entries {
		h.stop(errLeaseYielded)
	}
}

// noteRejection ends or yields the lease if an error says so, and returns that error.
func (l *Lease) noteRejection(err error) error {
	var rejection *Error
	if !lacksLease(err) || !errors.As(err, &rejection) {
		return err
	}

	if rejection.isYielded {
		l.yield()
	} else {
		l.end(errLeaseEnded)
	}
	return rejection.because(context.Cause(l.active))
}

func (l *Lease) onExpiryTimer() {
	if l.isValid() {
		l.expiry.Reset(l.remaining())
	}
}

// resume makes up for the time for which the lease's timers have stood still.
func (l *Lease) resume() {
	l.onExpiryTimer()
	signal(l.resumed)
}

// keepAlivePeriod allows for one or two lost keep-alives in each TTL.
func (l *Lease) keepAlivePeriod() time.Duration {
	return min(l.ttl/3, keepAlivePeriodMax)
}

// keepAlive renews the lease until it is lost, closed or asked to yield.
func (l *Lease) keepAlive(renewedAt time.Duration) {
	clock := l.client.clock
	log := l.client.log
	// The jitter spreads the keep-alives of many clients over the last fifth of the period.
	period := l.keepAlivePeriod()
	pause := func() time.Duration { return renewedAt + period - rand.N(period/5) - clock.now() }

	timer := time.NewTimer(pause())
	defer timer.Stop()
	isFailing := false
	for {
		select {
		case <-timer.C:
		case <-l.resumed:
		case <-l.active.Done():
		}
		if !l.isActive() {
			if cause := context.Cause(l.active); cause == errLeaseYielded {
				go log.Info("quorate: a lease was asked to yield", "lease", l.ID())
			} else if errors.Is(cause, ErrLost) {
				log.Warn("quorate: a lease was lost", "lease", l.ID(), "cause", cause)
			}
			return
		}

		sent := clock.now()
		err := l.renew(l.valid, sent)
		if err == nil {
			renewedAt = sent
			timer.Reset(pause())
		} else {
			// Even a rejection may be withdrawn before the deadline (protocol H9).
			timer.Reset(jitter(min(l.ttl/20, time.Second)))
		}

		if err != nil && !isFailing && l.isActive() {
			go log.Warn("quorate: a keep-alive has failed, and is repeated", "error", err)
		}
		isFailing = err != nil
	}
}

// renewal is the body of a successful keep-alive.
type renewal struct {
	ExpiresInMillis int64   `json:"expires_in_ms"`
	Digest          string  `json:"digest"`
	Ended           []Token `json:"ended"`
}

// renew sends a keep-alive, and extends the deadline once the status of every entry is known.
func (l *Lease) renew(ctx context.Context, sent time.Duration) error {
	l.mu.Lock()
	held := make(map[Token]*Held, len(l.entries))
	tokens := make([]Token, 0, len(l.entries))
	for _, h := range l.entries {
		held[h.entry.Token] = h
		tokens = append(tokens, h.entry.Token)
	}
	l.mu.Unlock()

	renewed, err := l.sendKeepAlive(ctx, nil)
	if err != nil {
		return err
	}

	// An entry may be gone although the lease is alive, and only its fencing token tells which.
	if renewed.Digest != digestOf(tokens) {
		for chunk := range slices.Chunk(tokens, keepAliveTokensMax) {
			checked, err := l.sendKeepAlive(ctx, chunk)
			if err != nil {
				return err
			}
			for _, token := range checked.Ended {
				if h := held[token]; h != nil {
					h.lose()
				}
			}
		}
	}

	l.extend(sent, time.Duration(renewed.ExpiresInMillis)*time.Millisecond)
	return nil
}

func (l *Lease) sendKeepAlive(ctx context.Context, tokens []Token) (*renewal, error) {
	r := l.keepAliveRequest()
	if len(tokens) > 0 {
		r.body = encode(map[string]any{"tokens": tokens})
	}
	r.timeout = max(min(max(l.client.timeout, keepAliveTimeout), l.remaining()), time.Millisecond)

	response, err := l.client.call(ctx, r)
	if err != nil {
		return nil, l.noteRejection(err)
	}
	return response.value.(*renewal), nil
}

func (l *Lease) keepAliveRequest() *request {
	return &request{
		method: http.MethodPost,
		path:   l.path() + "/keepalive",
		decode: decodeAs[renewal],
		resend: resendPromptly,
	}
}

// digestOf computes what a keep-alive returns if its lease has exactly these fencing tokens.
func digestOf(tokens []Token) string {
	var digest uint64
	for _, token := range tokens {
		hash := sha256.Sum256([]byte(token.text))
		digest ^= binary.BigEndian.Uint64(hash[:])
	}
	return fmt.Sprintf("%016x", digest)
}

// epochs keeps the abandoned attempts of a lease's writes from undoing its later writes (protocol
// C6). The epoch only grows, and is higher than that of every abandoned attempt.
type epochs struct {
	id          string
	incarnation int64
	epoch       atomic.Int64
}

// current returns the epoch for a new attempt, and its header.
func (e *epochs) current() (epoch int64, header string) {
	epoch = e.epoch.Load()
	return epoch, fmt.Sprintf("%s %d %d", e.id, e.incarnation, epoch)
}

func (e *epochs) raiseTo(epoch int64) {
	raise(&e.epoch, epoch)
}

// raise sets a number to least, unless it is higher already.
func raise(number *atomic.Int64, least int64) {
	for old := number.Load(); old < least && !number.CompareAndSwap(old, least); {
		old = number.Load()
	}
}

// checkedContext is a context that brings itself up to date whenever it is asked.
type checkedContext struct {
	context.Context
	// check cancels the context if that is overdue.
	check func()
}

func (c *checkedContext) Done() <-chan struct{} {
	c.check()
	return c.Context.Done()
}

func (c *checkedContext) Err() error {
	c.check()
	return c.Context.Err()
}

// Value is how [context.Cause] finds the cause.
func (c *checkedContext) Value(key any) any {
	c.check()
	return c.Context.Value(key)
}
