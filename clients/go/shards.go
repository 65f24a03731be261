package quorate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"strconv"
	"time"
)

const (
	// stepPeriod is the longest time between two steps of a worker.
	stepPeriod = 100 * time.Millisecond
	// noticeMin is the least grace period that the end of a lease leaves to a handler.
	noticeMin = time.Second
	// claimsMax is the number of shards that a worker requests at a time.
	claimsMax = 8
	// failurePause follows a failed request or handler, and takenPause a race for a shard.
	failurePause = time.Second
	takenPause   = failurePause / 4
)

var errShardMoves = fmt.Errorf("%w the shard, which another worker should have", ErrYielded)

// Pool describes one worker of a pool that divides a fixed number of shards evenly.
type Pool struct {
	// Name is the prefix of the pool's entries, which are NAME/workers and NAME/shards/INDEX.
	Name string
	// Shards is the number of shards. A worker stands by while the pool uses another number.
	Shards int
	// Worker labels this worker for operators. It does not have to be unique.
	Worker string

	// TTL is the time after which the shards of a dead worker move. The default is 10 s.
	TTL time.Duration
	// ReadyAfter is how long a worker has to live before it takes shards from others, so that a
	// crash loop moves none. The default is 5 s.
	ReadyAfter time.Duration
	// Grace is how long a handler may take to return once its context is cancelled. The default is
	// 5 s.
	Grace time.Duration
}

// Shard is a shard that this worker owns. The pool releases it when its handler has returned.
type Shard struct {
	// Index is at least 0, and less than the number of shards.
	Index int
	*Held
}

// RunShards makes this process a worker of a pool, and runs handle in a goroutine for each shard
// that it gets. It outlasts outages. When ctx ends, it stops the handlers, hands their shards over,
// and returns nil.
//
// A handler runs until its context is cancelled: when the shard is lost, has to move or is asked
// for, or the worker stops. It may then save a last checkpoint with [Held.Owned]. A handler that
// returns earlier has failed. Its shard is claimed again after a second, unless all handlers fail,
// which makes the worker leave its shards to others for a while.
//
// RunShards fails if a request is rejected, and with [ErrHandlerStuck] if a handler outlasts its
// grace period. That handler keeps its shard, so let the process exit.
func (c *Client) RunShards(
	ctx context.Context, pool Pool, handle func(ctx context.Context, shard *Shard) error,
) error {
	pool.TTL = cmp.Or(pool.TTL, defaultTTL)
	pool.ReadyAfter = cmp.Or(pool.ReadyAfter, 5*time.Second)
	pool.Grace = cmp.Or(pool.Grace, 5*time.Second)
	if err := pool.check(c.mode); err != nil {
		return notSent(fmt.Sprintf("run the pool %q", pool.Name), err)
	}

	w := &worker{
		client:   c,
		pool:     pool,
		handle:   handle,
		id:       fmt.Sprintf("%s/%016x", pool.Worker, rand.Uint64()),
		log:      c.log.With("pool", pool.Name),
		events:   make(chan func()),
		finished: make(chan error, 1),
		claims:   map[int]*claim{},
		retryAt:  map[int]time.Time{},
		health:   health{failedAt: map[int]time.Time{}},
	}
	w.running, w.stop = context.WithCancelCause(ctx)
	go w.run()
	return <-w.finished
}

func (pool *Pool) check(mode Mode) error {
	switch {
	case mode != CP:
		return ErrNeedsCP
	case pool.Shards < 1:
		return fmt.Errorf("%d shards are too few: set Shards to at least 1", pool.Shards)
	case pool.ReadyAfter < 0 || pool.Grace < stepPeriod:
		return errors.New("ReadyAfter or Grace is too short: try 5*time.Second")
	}
	return cmp.Or(checkIdentifier("Name", pool.Name), checkIdentifier("Worker", pool.Worker),
		checkTTL(pool.TTL))
}

func (pool *Pool) group() string {
	return pool.Name + "/workers"
}

func (pool *Pool) shardPrefix() string {
	return pool.Name + "/shards/"
}

// worker starts and stops claims to match its share (protocol H6).
//
//   - Only the goroutine of run uses the fields that change. It sends no request, so that an outage
//     cannot delay the stop of a handler. Other goroutines report to it through events.
//   - A claim stays until its handler has returned, so a shard never has two handlers. If one is
//     stuck, run therefore outlives RunShards.
type worker struct {
	client *Client
	pool   Pool
	handle func(context.Context, *Shard) error
	// id is the worker's member id, and the owner of its names.
	id  string
	log *slog.Logger

	// running is cancelled when the worker has to give up all its shards.
	running context.Context
	stop    context.CancelCauseFunc
	events  chan func()
	// finished gets the result of RunShards, which is err.
	finished chan error
	err      error

	// These fields show the latest state of the pool. conflict is the owner of a name with another
	// number of shards, or empty.
	assignment
	tokens   map[string]Token
	conflict string
	// lastShare is the share of the latest assignment in which the worker counted.
	lastShare int
	// listedAt is when the worker first saw its own member.
	listedAt time.Time
	// isStandby is kept while that member is missing, so that it rejoins in the same state.
	isStandby bool

	claims map[int]*claim
	// retryAt has the earliest time at which each shard may be claimed again.
	retryAt map[int]time.Time
	health  health
	// hasWarned is true once the current outage has been logged.
	hasWarned bool
}

// claim is one attempt to own a shard. It has a lease of its own, so that a late release cannot
// free the shard under a later claim.
type claim struct {
	index int
	name  string
	// wanted is cancelled when the worker gives the shard up.
	wanted context.Context
	giveUp context.CancelCauseFunc

	// held is nil until the name is registered.
	held *Held
	// startedAt is zero unless the handler is running.
	startedAt time.Time
	// overtime is how long the handler has been running since it was told to stop. It is counted in
	// ticks, so that a pause of the whole process does not make the handler look stuck.
	overtime time.Duration
	// hadNotice is true if the shard was still owned after noticeMin of overtime.
	hadNotice bool
	// isLate is true once the handler has outlasted its grace period, or its notice and its lease.
	isLate      bool
	isReleasing bool
}

func (w *worker) run() {
	local, _ := w.client.startCopy(Filter{
		NamePrefixes: []string{w.pool.shardPrefix()},
		Groups:       []string{w.pool.group()},
	})
	defer local.Close()
	member := w.startAnnouncer()
	ticker := time.NewTicker(stepPeriod)
	defer ticker.Stop()

	var changed <-chan struct{} = alreadyClosed
	stopping := w.running.Done()
	for stopping != nil || len(w.claims) > 0 {
		select {
		case event := <-w.events:
			event()
		case <-changed:
			changed = local.Changed()
			w.read(local)
			if err := local.Err(); err != nil {
				changed = nil
				w.fail(err)
			}
		case err := <-member.failed:
			w.fail(err)
		case <-stopping:
			stopping = nil
		case <-ticker.C:
			w.countOvertime()
		}

		w.rebalance()
		w.startHandlers()
		member.announce(w.state())

		// The caller must not wait forever for stuck handlers.
		if stopping == nil && w.areAllStuck() {
			break
		}
	}

	member.leave()
	w.finished <- w.err
	for len(w.claims) > 0 {
		(<-w.events)()
	}
}

// fail stops the worker with an error.
func (w *worker) fail(err error) {
	if w.running.Err() == nil {
		w.err = err
		w.stop(err)
	}
}

// read updates the worker's conclusions from the pool's entries.
func (w *worker) read(local *LocalCopy) {
	wasWaiting := w.conflict != "" && w.share > 0
	w.assignment = assign(local.Members(w.pool.group()), w.id, w.pool.Shards)
	if w.counts {
		w.lastShare = w.share
	}
	if w.standbyFor != "" && !w.isStandby {
		go w.log.Warn("quorate: a worker stands by, because another one has another number of "+
			"shards: stop that one, or use the same number", "other", w.standbyFor)
	}
	if w.listedAs != "" {
		w.listedAt = cmp.Or(w.listedAt, time.Now())
		w.isStandby = w.standbyFor != ""
	}

	w.conflict = ""
	w.tokens = map[string]Token{}
	for _, name := range local.Names() {
		w.tokens[name.Name] = name.Token
		if conflicts(name, w.pool.Shards) {
			w.conflict = name.Owner
		}
	}
	if w.conflict != "" && w.share > 0 && !wasWaiting {
		go w.log.Warn("quorate: a worker waits until another one has released its shards, "+
			"because they have another number", "other", w.conflict)
	}
}

// state returns what the worker should announce now.
func (w *worker) state() workerState {
	// A failing worker has a share only if no worker is ready. Without this recovery, the shares
	// would keep going to workers that really are broken.
	now := time.Now()
	if w.listedAs == stateFailing && w.share > 0 && now.Sub(w.oldestStart(now)) >= recoveryTime {
		w.health.failingUntil = time.Time{}
	}

	switch {
	case w.running.Err() != nil:
		return stateStopping
	case w.health.isFailing(now):
		return stateFailing
	case w.listedAt.IsZero() || now.Sub(w.listedAt) < w.pool.ReadyAfter:
		return stateStarting
	case w.isStandby:
		return stateStandby
	}
	return stateReady
}

// oldestStart returns when the oldest running handler has started, or now if there is none.
func (w *worker) oldestStart(now time.Time) time.Time {
	oldest := now
	for _, c := range w.claims {
		if c.isRunning() && c.startedAt.Before(oldest) {
			oldest = c.startedAt
		}
	}
	return oldest
}

func (c *claim) isRunning() bool {
	return !c.startedAt.IsZero()
}

func (c *claim) isWanted() bool {
	return c.wanted.Err() == nil && (c.held == nil || c.held.Context().Err() == nil)
}

// cost is higher for a claim that has got further, and so costs more to move.
func (c *claim) cost() int {
	switch {
	case c.isRunning():
		return 2
	case c.held != nil:
		return 1
	}
	return 0
}

// rebalance gives up or claims shards until the worker has its share.
func (w *worker) rebalance() {
	if !w.counts || w.running.Err() != nil {
		return
	}

	var wanted []*claim
	requests := 0
	for _, c := range w.claims {
		if c.isWanted() {
			wanted = append(wanted, c)
		}
		if c.held == nil {
			requests++
		}
	}
	if len(wanted) > w.share {
		slices.SortFunc(wanted, func(a, b *claim) int { return b.cost() - a.cost() })
		for _, c := range wanted[w.share:] {
			c.giveUp(errShardMoves)
		}
	}

	missing := min(w.share-len(wanted), claimsMax-requests)
	if missing <= 0 || w.conflict != "" {
		return
	}

	// A random order keeps the workers from competing for the same shards.
	now := time.Now()
	for _, index := range rand.Perm(w.pool.Shards) {
		name := w.pool.shardPrefix() + strconv.Itoa(index)
		_, isTaken := w.tokens[name]
		if isTaken || w.claims[index] != nil || now.Before(w.retryAt[index]) {
			continue
		}

		c := &claim{index: index, name: name}
		c.wanted, c.giveUp = context.WithCancelCause(w.running)
		w.claims[index] = c
		go func() {
			held, err := w.register(name)
			w.events <- func() { w.onRegistered(c, held, err) }
		}()
		if missing--; missing == 0 {
			return
		}
	}
}

// register tries once to get a shard's name. It is not cancelled when the worker stops, because the
// process may exit before an abandoned attempt has been cleaned up.
func (w *worker) register(name string) (*Held, error) {
	ctx := context.WithoutCancel(w.running)
	l, err := w.client.NewLease(ctx, w.pool.TTL)
	if err != nil {
		return nil, err
	}

	command := RegisterCommand(name, w.id, Meta(poolMeta{Shards: w.pool.Shards}))
	command.fields.Lease = l.ID()
	entry, err := w.client.execute(ctx, command, &l.epochs)
	if err != nil {
		err = l.noteRejection(err)
		l.revoke()
		return nil, err
	}
	return l.hold(entry, true), nil
}

func (w *worker) onRegistered(c *claim, held *Held, err error) {
	if err == nil {
		w.hasWarned = false
		c.held = held
		context.AfterFunc(c.wanted, func() { held.stop(context.Cause(c.wanted)) })
		return
	}

	c.giveUp(err)
	delete(w.claims, c.index)
	w.retryAt[c.index] = time.Now().Add(failurePause)
	switch {
	case errors.Is(err, ErrNameTaken):
		w.retryAt[c.index] = time.Now().Add(takenPause)
	case !mayPass(err):
		w.fail(err)
	case !w.hasWarned:
		w.hasWarned = true
		go w.log.Warn("quorate: a worker cannot claim a shard yet", "error", err)
	}
}

// mayPass returns whether a worker that has joined its pool should outlast an error. That includes
// an access token that is renewed late, because the worker's leases may outlast it too.
func mayPass(err error) bool {
	return errors.Is(err, ErrUnavailable) || errors.Is(err, ErrLost) ||
		errors.Is(err, ErrUnauthorized)
}

// startHandlers starts or releases the claims that have their name, but no handler yet.
func (w *worker) startHandlers() {
	for _, c := range w.claims {
		switch {
		case c.held == nil || c.isRunning() || c.isReleasing:
		case !c.isWanted():
			w.release(c)

		// A shard of another numbering may still be serving the same keys. Only a copy that has
		// this claim is sure to have all earlier ones.
		case w.conflict == "" && w.tokens[c.name] == c.held.Token():
			c.startedAt = time.Now()
			go w.runHandler(c, &Shard{c.index, c.held})
		}
	}
}

func (w *worker) runHandler(c *claim, shard *Shard) {
	isLost, err := shard.run(c.wanted, func(ctx context.Context, _ *Held) error {
		return w.handle(ctx, shard)
	})
	hasFailed := !isLost && c.wanted.Err() == nil && w.client.open.Err() == nil

	w.events <- func() {
		c.startedAt = time.Time{}
		if hasFailed {
			w.onFailure(c, cmp.Or(err, errors.New("it has returned before its context ended")))
		}
		w.release(c)
	}
}

func (w *worker) onFailure(c *claim, err error) {
	go w.log.Error("quorate: the handler of a shard has failed", "shard", c.index, "error", err)
	now := time.Now()
	w.retryAt[c.index] = now.Add(failurePause)
	if w.health.recordFailure(c.index, w.lastShare, now, w.oldestStart(now)) {
		go w.log.Error("quorate: all handlers fail, so the worker leaves its shards to others",
			"for", w.health.pause)
	}
}

// release waits for a claim's release for at most the client's timeout, and then forgets the claim.
func (w *worker) release(c *claim) {
	c.isReleasing = true
	c.giveUp(ErrReleased)
	go func() {
		err := c.held.Release(context.Background())
		if err != nil {
			go w.log.Warn("quorate: a shard may stay taken for a TTL", "name", c.name, "error", err)
		}
		w.events <- func() { delete(w.claims, c.index) }
	}()
}

// countOvertime stops the worker if a handler has outlasted its grace period.
func (w *worker) countOvertime() {
	for _, c := range w.claims {
		if !c.isRunning() || c.isWanted() || w.isStuck(c) {
			continue
		}
		c.overtime += stepPeriod

		// After a yield, the lease may end first, and another worker is about to get the shard.
		isOwned := c.held.Owned().Err() == nil
		c.hadNotice = c.hadNotice || (isOwned && c.overtime >= noticeMin)
		c.isLate = c.overtime > w.pool.Grace || (c.hadNotice && !isOwned)
		if w.isStuck(c) {
			stuck := fmt.Errorf("%w: that of shard %d has not returned within %v after its "+
				"context ended, or before its lease did, so let this process exit", ErrHandlerStuck, c.index, w.pool.Grace)
			w.err = errors.Join(w.err, stuck)
			w.stop(stuck)
		}
	}
}

func (w *worker) isStuck(c *claim) bool {
	return c.isRunning() && c.isLate
}

func (w *worker) areAllStuck() bool {
	for _, c := range w.claims {
		if !w.isStuck(c) {
			return false
		}
	}
	return true
}
