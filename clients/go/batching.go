package quorate

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// Concurrent attempts at one server share requests (protocol H13). An attempt gets the response
// that it would have got alone, so failover, retries and epochs know nothing of batches.

const (
	// singleRequestsMax is the number of requests in a queue from which attempts are batched. With
	// only one, two callers would take turns.
	singleRequestsMax = 2
	// batchWaitMax is the longest wait of a batch for the requests before it, which may be lost.
	batchWaitMax = 5 * time.Millisecond
	// batchLenMax and batchBytesMax keep a batch below what a server treats as bulk work.
	batchLenMax   = 32
	batchBytesMax = 1_920
	// sharedBytesMax is the size above which a request is sent alone.
	sharedBytesMax = 1_024
	// sharedMetaMax is the size of metadata above which parsing it out of a batch's JSON costs more
	// than a request.
	sharedMetaMax = 4_096
	// sharedTimeoutMin is the time below which an attempt cannot afford to wait for a batch.
	sharedTimeoutMin = 100 * time.Millisecond
	// timeoutStep is the precision to which the timeouts in one batch are equal.
	timeoutStep = 10 * time.Millisecond

	// busyCallsMin is the number of concurrent calls from which a client prefers the leader.
	busyCallsMin = 8
	// leaderHintLifetime is short, because calls begin at a leader that is silent until it ends.
	leaderHintLifetime = 250 * time.Millisecond
)

// queueKey is what the attempts of one batch have in common.
type queueKey struct {
	isWrite bool
	// epoch is the header with which each attempt began. A batch must never take a later one, or it
	// could apply a write that its caller has abandoned (protocol C6).
	epoch string
	// guards is the JSON of the guards that each write has, or empty.
	guards string
	// query has the options of a lookup.
	query   string
	timeout time.Duration
}

// batcher holds the shareable requests to one server.
//
//   - A queue exists while it has a request.
//   - An attempt joins a batch only until that batch is released, under mu. A lookup is therefore
//     always sent after it began, and stays linearizable.
type batcher struct {
	mu    sync.Mutex
	byKey map[queueKey]*queue
	// findsLargeMeta says that the last entry found was large, so that lookups are sent alone.
	findsLargeMeta atomic.Bool
}

func (all *batcher) noteLookup(result *response) {
	if entry, ok := result.value.(*Entry); ok {
		all.findsLargeMeta.Store(len(entry.Meta) > sharedMetaMax)
	}
}

type queue struct {
	// requests counts those in flight, and next if there is one.
	requests int
	// next is the batch that attempts can still join, or nil.
	next *batch
}

type batch struct {
	attempts []*batchedAttempt
	bytes    int
	released chan struct{}
}

type batchedAttempt struct {
	item []byte
	// written is the entry that the attempt writes, or the zero key.
	written  key
	deadline time.Time
	// isClaimed is set by whoever comes first: the batch that sends the attempt, or the caller that
	// cancels it. A caller that succeeds therefore knows that nothing was sent.
	isClaimed atomic.Bool
	// result gets the response, or nil if the attempt has to be sent alone.
	result chan *response
}

// exchangeShared works like exchange, but may send the request as a part of a batch.
func (s *server) exchangeShared(
	ctx context.Context, mode Mode, r *request, epoch string, deadline time.Time,
) (result *response) {
	if r.isShareable && !r.isWrite {
		defer func() { s.batcher.noteLookup(result) }()
		if s.batcher.findsLargeMeta.Load() {
			return s.exchange(ctx, mode, r, epoch, deadline)
		}
	}

	timeout := time.Until(deadline)
	if !r.isShareable || timeout < sharedTimeoutMin || len(r.path)+len(r.body) > sharedBytesMax {
		return s.exchange(ctx, mode, r, epoch, deadline)
	}

	key := queueKey{isWrite: r.isWrite, epoch: epoch, timeout: timeout.Round(timeoutStep)}
	if !r.isWrite {
		key.query = r.query
	} else if r.isGuarded {
		key.guards = string(encode(r.command.guards))
	}
	attempt := s.enqueue(key, mode, r, deadline)
	if attempt == nil {
		defer s.batcher.leave(key)
		return s.exchange(ctx, mode, r, epoch, deadline)
	}

	// The batch has the earliest deadline of its attempts, so this wait needs no timer.
	select {
	case result = <-attempt.result:
		if result == nil {
			return s.exchange(ctx, mode, r, epoch, deadline)
		}
		return result
	case <-ctx.Done():
		isSent := !attempt.isClaimed.CompareAndSwap(false, true)
		return s.failed(s.explain(ctx, ctx.Err()), isSent)
	}
}

// enqueue adds an attempt to the next batch. It returns nil if the attempt is to be sent alone,
// and then counts it as a request.
func (s *server) enqueue(key queueKey, mode Mode, r *request, deadline time.Time) *batchedAttempt {
	all := &s.batcher
	all.mu.Lock()
	defer all.mu.Unlock()

	q := all.byKey[key]
	if q == nil {
		if all.byKey == nil {
			all.byKey = map[queueKey]*queue{}
		}
		q = &queue{}
		all.byKey[key] = q
	}
	if q.requests < singleRequestsMax {
		q.requests++
		return nil
	}

	attempt := &batchedAttempt{deadline: deadline, result: make(chan *response, 1)}
	if r.isWrite {
		attempt.item = r.command.item()
		attempt.written = r.command.key()
	} else {
		attempt.item = encode(r.name)
	}

	if q.next != nil && !q.next.hasRoomFor(attempt) {
		q.releaseNext()
	}
	if q.next == nil {
		q.next = &batch{released: make(chan struct{})}
		q.requests++
		// The batch has its own goroutine, so that a cancelled caller does not cancel the others.
		go s.runBatch(key, mode, q, q.next)
	}
	q.next.attempts = append(q.next.attempts, attempt)
	q.next.bytes += len(attempt.item) + 1
	if len(q.next.attempts) == batchLenMax {
		q.releaseNext()
	}
	return attempt
}

func (b *batch) hasRoomFor(attempt *batchedAttempt) bool {
	// The batch's revision must show no later change of a call's entry.
	writesSame := func(other *batchedAttempt) bool { return other.written == attempt.written }
	repeatsKey := attempt.written != key{} && slices.ContainsFunc(b.attempts, writesSame)
	return b.bytes+len(attempt.item) <= batchBytesMax && !repeatsKey
}

func (q *queue) releaseNext() {
	if q.next != nil {
		close(q.next.released)
		q.next = nil
	}
}

// leave ends a request, which lets the next batch go unless enough others are in flight. If each
// request were replaced, those of one burst would keep all later batches small.
func (all *batcher) leave(key queueKey) {
	all.mu.Lock()
	defer all.mu.Unlock()
	q := all.byKey[key]
	q.requests--
	if q.requests <= singleRequestsMax {
		q.releaseNext()
	}
	if q.requests == 0 {
		delete(all.byKey, key)
	}
}

// runBatch waits until a batch is released, sends it, and gives each attempt its result.
func (s *server) runBatch(key queueKey, mode Mode, q *queue, b *batch) {
	timer := time.NewTimer(batchWaitMax)
	defer timer.Stop()
	select {
	case <-b.released:
	case <-timer.C:
		s.batcher.mu.Lock()
		if q.next == b {
			q.releaseNext()
		}
		s.batcher.mu.Unlock()
	}

	attempts := slices.DeleteFunc(b.attempts, func(attempt *batchedAttempt) bool {
		return !attempt.isClaimed.CompareAndSwap(false, true)
	})
	if len(attempts) == 0 {
		s.batcher.leave(key)
		return
	}

	r := &request{method: http.MethodPost, query: key.query, decode: decodeParts(len(attempts))}
	r.path = "lookup"
	r.body = append(make([]byte, 0, b.bytes+16), `{"names":[`...)
	if key.isWrite {
		r.path = "batch"
		r.body = append(r.body[:0], `{"commands":[`...)
	}
	deadline := attempts[0].deadline
	for _, attempt := range attempts {
		r.body = append(append(r.body, attempt.item...), ',')
		if attempt.deadline.Before(deadline) {
			deadline = attempt.deadline
		}
	}
	r.body[len(r.body)-1] = ']'
	if key.guards != "" {
		r.body = append(append(r.body, `,"guards":`...), key.guards...)
	}
	r.body = append(r.body, '}')
	whole := s.exchange(context.Background(), mode, r, key.epoch, deadline)

	// The request ends before the callers continue, or a lone one could wait for it.
	s.batcher.leave(key)
	for i, attempt := range attempts {
		attempt.result <- partOf(whole, i, key.isWrite)
	}
}

// partOf returns the response to one attempt of a batch, or nil if it has to be sent alone.
func partOf(whole *response, i int, isWrite bool) *response {
	if f := whole.failure; f != nil {
		// The reason may be one attempt, such as a forbidden name, which must not fail the others.
		mayDiffer := f.Code == codeRegistryFull ||
			(f.httpStatus/100 == 4 && f.Code != codeOverloaded && f.Code != codeEpochStale)
		if mayDiffer && !(isWrite && f.mayBeApplied) {
			return nil
		}
		return whole
	}

	part := &whole.value.([]batchPart)[i]
	result := &response{server: whole.server, isUnsure: whole.isUnsure}
	switch {
	case part.Code == codeTooLarge && !isWrite:
		// The name did not fit into the response.
		return nil
	case part.Code != "":
		result.failure = part.rejection(whole.server)
	case part.Entry != nil:
		result.value = part.Entry
	case part.Ended != "" && isWrite:
		result.value = &part.deletion
	default:
		return whole.server.failed(errors.New("the response to a batch has an empty result"), true)
	}
	return result
}

// leaderHint is the leader at which the calls of a busy client begin, which saves each batch a hop.
// A wrong hint is harmless, because followers forward.
type leaderHint struct {
	// calls counts the calls in progress that need the leader.
	calls atomic.Int64

	mu         sync.Mutex
	leader     *server
	until      time.Time
	searchedAt time.Time
}

// beginLeaderCall counts a call, and returns whether the client is busy. If so, it may start a
// search for the leader.
func (c *Client) beginLeaderCall() bool {
	hint := &c.servers.leader
	if hint.calls.Add(1) < busyCallsMin || len(c.servers.ring()) == 1 {
		return false
	}

	hint.mu.Lock()
	defer hint.mu.Unlock()
	if time.Since(hint.searchedAt) >= searchPause {
		hint.searchedAt = time.Now()
		go c.findLeader()
	}
	return true
}

// findLeader asks the servers for a read that they may not forward.
func (c *Client) findLeader() {
	hasSucceeded := func(response *response) bool { return response.failure == nil }
	found := c.askOthers(c.open, nil, cheapRead("&forward=redirect"), probeTimeout, hasSucceeded)

	hint := &c.servers.leader
	hint.mu.Lock()
	defer hint.mu.Unlock()
	hint.leader = nil
	if found != nil {
		hint.leader = found.server
		hint.until = time.Now().Add(leaderHintLifetime)
	}
}

func (hint *leaderHint) get() *server {
	hint.mu.Lock()
	defer hint.mu.Unlock()
	if hint.leader == nil || time.Now().After(hint.until) {
		return nil
	}
	return hint.leader
}

// noteResponse extends the hint if the leader has responded to a busy client.
func (hint *leaderHint) noteResponse(s *server) {
	hint.mu.Lock()
	defer hint.mu.Unlock()
	if hint.leader == s {
		hint.until = time.Now().Add(leaderHintLifetime)
	}
}
