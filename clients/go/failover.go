package quorate

import (
	"cmp"
	"context"
	"slices"
	"sync/atomic"
	"time"
)

const (
	// splitMin is the time below which an attempt is not worth splitting off.
	splitMin = 100 * time.Millisecond
	// keepAliveHeadStart is the longest wait for a keep-alive before the next server is asked too.
	keepAliveHeadStart = time.Second
	// overdueMin is the shortest time after which an attempt is overdue.
	overdueMin = 150 * time.Millisecond
	// wrongClusterRounds is the number of rounds after which a call fails if it has reached only
	// other clusters. One round is not enough, because an endpoint may be a load balancer.
	wrongClusterRounds = 3
)

// attempts is the state of one call (protocol H9, H10).
//
// The deadline never moves. Every timeout and pause is taken from what is left, so the call ends by
// its deadline however many servers fail. Only one goroutine at a time uses the fields that change.
type attempts struct {
	client   *Client
	request  *request
	deadline time.Time
	cursor
	// first is the server at which the call began, or to which its probes have moved the client.
	first    *server
	failures failures

	// beginsWithProbes is true if an earlier call has failed after a timeout.
	beginsWithProbes bool
	// needsProbes is true if probes should choose the server of the next attempt.
	needsProbes bool
	hasTimedOut bool
	longest     time.Duration
	isOutOfTime bool
}

// call sends a request to one server after another, until it has a result, or another attempt would
// be unsafe, useless or too late. After a rejection, it returns that response with the error.
func (c *Client) call(ctx context.Context, r *request) (*response, error) {
	if c.open.Err() != nil {
		return nil, new(failures).toError(r.String(), r.isWrite).because(ErrClosed)
	}

	timeout := c.timeout + 2*r.wait
	if r.timeout != 0 {
		timeout = r.timeout
	}
	began := time.Now()
	a := &attempts{client: c, request: r, deadline: began.Add(timeout)}
	if deadline, ok := ctx.Deadline(); ok && deadline.Before(a.deadline) {
		a.deadline = deadline
	}

	a.first = c.servers.preferred.Load()
	a.beginsWithProbes = c.servers.nextCallProbes.Load()
	a.needsProbes = a.beginsWithProbes
	isBusy := false
	if r.isShareable && c.mode == CP && !r.isStale {
		isBusy = c.beginLeaderCall()
		defer c.servers.leader.calls.Add(-1)
		if leader := c.servers.leader.get(); leader != nil && !a.beginsWithProbes {
			a.first = leader
		}
	}
	a.cursor = cursor{servers: c.servers, current: a.first}

	result := a.run(ctx)
	if r.wait == 0 {
		c.servers.callTime.Store(int64(time.Since(began)))
	}
	if result != nil && result.isDecisive() {
		c.servers.move(a.first, result.server, "the previous one has failed")
		if isBusy {
			c.servers.leader.noteResponse(result.server)
		}
		if result.failure == nil {
			return result, nil
		}
		return result, a.toError()
	}

	a.prepareNextCall(result)
	err := a.toError()
	switch {
	case ctx.Err() != nil:
		err.because(contextErrors(ctx)...)
		err.isUnavailable = ctx.Err() == context.DeadlineExceeded
	case a.isOutOfTime:
		err.because(context.DeadlineExceeded)
		err.isUnavailable = true
	case a.isMisdirected():
		err.isUnavailable = false
	}
	return nil, err
}

// run makes the attempts. It returns the result of the last one that counts, or nil if it has made
// none.
func (a *attempts) run(ctx context.Context) (last *response) {
	for isOver := false; !isOver && ctx.Err() == nil; {
		last, isOver = a.tryCurrent(ctx)
		isOver = isOver || last.failure == nil || !a.prepareRetry(ctx, last.failure)
	}
	return last
}

// prepareRetry records a failure, and waits for the next server's turn. It returns false if no
// attempt may follow.
func (a *attempts) prepareRetry(ctx context.Context, f *failure) bool {
	if f.err != context.Canceled || f.mayBeApplied {
		a.failures.record(f)
	}
	a.needsProbes = f.err == errTimedOut
	a.hasTimedOut = a.hasTimedOut || a.needsProbes
	if !a.mayResend(f) {
		a.isOutOfTime = f.err == errTimedOut
		return false
	}

	pause := a.advance(f.Code == codeOverloaded && a.request.resend != resendPromptly)
	a.isOutOfTime = pause >= a.left()
	return !a.isOutOfTime && sleep(ctx, pause)
}

func (a *attempts) left() time.Duration {
	return time.Until(a.deadline)
}

// mayResend returns whether another attempt is both safe and useful.
func (a *attempts) mayResend(f *failure) bool {
	if a.request.resend == resendIfNotApplied && f.mayBeApplied {
		return false
	}
	return !f.isFinal() && !a.failures.areUnanimous(len(a.servers.ring())) && !a.isMisdirected()
}

// isMisdirected returns whether waiting cannot help, because all endpoints are of other clusters.
func (a *attempts) isMisdirected() bool {
	isOtherFailure := func(f *failure) bool { return f.Code != codeWrongCluster }
	return a.tried >= wrongClusterRounds*len(a.servers.ring()) &&
		!slices.ContainsFunc(a.failures.byServer, isOtherFailure)
}

// tryCurrent makes one attempt, at the current server unless probes choose a later one. isOver is
// true if the attempt was hedged, and so all further attempts have been made too.
func (a *attempts) tryCurrent(ctx context.Context) (result *response, isOver bool) {
	// A rejection becomes final only after every server was asked, so none may be skipped.
	isConfirming := a.failures.asked > 0
	if a.needsProbes && !isConfirming && !a.replacesProbe() {
		a.chooseByProbes(ctx)
	}
	s := a.current

	// A frozen server still accepts connections, and would leave the outcome unknown. So probe
	// first if the request could not be retried then, or if it will probably be rejected.
	hasOneChance := a.request.resend == resendIfNotApplied
	var silent *failure
	if isConfirming {
		silent = s.probe(ctx, min(a.share(), confirmTimeout))
	} else if hasOneChance && len(a.servers.ring()) > 1 && !s.hasRespondedRecently() {
		silent = s.probe(ctx, a.share())
	}
	if silent != nil {
		return &response{server: s, failure: silent}, false
	}

	if a.request.resend >= resendHedged {
		return a.hedge(ctx, s)
	}

	// A request that cannot be retried gets all the remaining time once it is sent.
	began := time.Now()
	deadline := a.deadline
	if !hasOneChance {
		deadline = began.Add(a.share())
		var abandon context.CancelCauseFunc
		ctx, abandon = context.WithCancelCause(ctx)
		defer abandon(nil)
		defer a.onSilence(ctx, s, func() { abandon(errTimedOut) })()
	}
	result = a.client.attempt(ctx, s, a.request, deadline)

	if a.request.wait == 0 {
		took := time.Since(began)
		a.longest = max(a.longest, took)
		if result.failure == nil {
			a.servers.writeTime.Store(int64(took))
		}
	}
	return result, false
}

// onSilence calls leave once an attempt is overdue, and its server has not responded to a probe
// either. A server that only waits for a disk or an election therefore keeps its whole share. Only
// the first attempt can be overdue, so that a call succeeds on a network that has just become slow.
func (a *attempts) onSilence(ctx context.Context, s *server, leave func()) (stop func() bool) {
	previous := time.Duration(a.servers.callTime.Load())
	if previous == 0 || a.tried > 0 || a.request.wait > 0 || len(a.servers.ring()) == 1 {
		return func() bool { return false }
	}

	overdueAfter := max(4*previous, overdueMin)
	return time.AfterFunc(overdueAfter, func() {
		if f := s.probe(ctx, overdueAfter); f != nil && f.err == errTimedOut {
			leave()
		}
	}).Stop
}

func (a *attempts) chooseByProbes(ctx context.Context) {
	if a.tried > 0 {
		a.skipSilent(ctx, a.left()/2)
		return
	}

	// If all servers are slow, the first attempt needs most of the call's time. The client moves
	// before the flag is cleared, or another call could begin at the silent server without probes.
	a.skipSilent(ctx, a.left()/6)
	a.servers.move(a.first, a.current, "the previous one is silent")
	a.first = a.current
	a.servers.nextCallProbes.Store(false)
}

// share returns the time for one server, so that a silent server leaves time for the others.
func (a *attempts) share() time.Duration {
	left := a.left()
	switch {
	case len(a.servers.ring()) == 1 || left <= 2*splitMin:
		return left
	case a.replacesProbe():
		return probeDelay
	case a.request.resend == resendPromptly:
		return min(left/2, a.client.timeout/2, keepAliveHeadStart)
	case a.request.resend == resendHedged:
		return left / 2
	}
	// This attempt is cancelled after its share, which must be long enough for a distant server.
	return min(max(2*time.Duration(a.servers.writeTime.Load()), left/2), left)
}

// replacesProbe returns whether the next attempt is sent in place of a probe. After a timeout, a
// keep-alive goes to the untried servers in quick succession, because a server may respond to
// probes and still be unable to renew a lease.
func (a *attempts) replacesProbe() bool {
	untried := len(a.servers.ring()) - a.tried
	isKeepAlive := a.request.resend == resendPromptly
	return isKeepAlive && a.hasTimedOut && untried > 1 && a.failures.asked == 0
}

// hedge makes an attempt that may run until the deadline. If it outlasts its share, another
// goroutine continues the call meanwhile. A client that cancelled each slow attempt might never get
// a response on a slow network.
func (a *attempts) hedge(ctx context.Context, s *server) (result *response, isOver bool) {
	headStart := a.share()
	if headStart >= a.left() {
		return a.client.attempt(ctx, s, a.request, a.deadline), false
	}

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	others := make(chan *response, 1)
	var isHeadStartOver atomic.Bool
	askOthers := func() {
		if isHeadStartOver.Swap(true) {
			return
		}
		s.distrustConnections()
		last := s.failed(errTimedOut, true)
		if a.prepareRetry(ctx, last.failure) {
			last = cmp.Or(a.run(ctx), last)
		}
		if last.isDecisive() {
			cancel()
		}
		others <- last
	}
	defer a.onSilence(ctx, s, askOthers)()
	defer time.AfterFunc(headStart, askOthers).Stop()

	result = a.client.attempt(ctx, s, a.request, a.deadline)
	if !isHeadStartOver.Swap(true) {
		return result, false
	}
	if !result.isDecisive() {
		return <-others, true
	}

	cancel()
	<-others
	if result.failure != nil {
		a.failures.record(result.failure)
	}
	return result, true
}

// prepareNextCall gives the next call a better start than this failed one had.
func (a *attempts) prepareNextCall(last *response) {
	if last == nil || last.failure.err == context.Canceled {
		return
	}
	if a.longest > 0 {
		a.servers.writeTime.Store(int64(a.longest))
	}

	// Only every other call begins with probes, because a slow network may need all of its time.
	if a.hasTimedOut && !a.beginsWithProbes {
		a.servers.nextCallProbes.Store(true)
	}

	rejection := slices.IndexFunc(a.failures.byServer, (*failure).isLocalRejection)
	if a.failures.areUnanimous(len(a.servers.ring())) && rejection >= 0 {
		// A write that reaches a silent server first has an unknown outcome, so a caller that
		// retries would never learn that it is rejected.
		a.servers.move(a.first, a.failures.byServer[rejection].server, "the previous one is silent")
	} else if a.hasTimedOut || a.left() <= splitMin {
		// Without a move, every call would spend most of its time at the same slow server.
		slow := a.first
		if a.request.resend == resendIfNotApplied {
			slow = last.server
		}
		a.servers.move(a.first, a.servers.after(slow), "the previous one is slow")
	}
}

func (a *attempts) toError() *Error {
	err := a.failures.toError(a.request.String(), a.request.isWrite)
	if a.request.isGuarded && err.Code == codeWrongShape {
		err.advice = "if the server does not know guards, upgrade the cluster"
	}
	if c := a.request.command; err.Code == codeTooLarge && c != nil && c.mayNeedLargeMeta() {
		err.advice = "the option LargeMeta sends that header"
	}
	return err
}

// attempt sends a request to one server. A write whose epoch is stale was not applied, and is sent
// again (protocol C6).
func (c *Client) attempt(ctx context.Context, s *server, r *request, deadline time.Time) *response {
	if r.lease == nil {
		return s.exchangeShared(ctx, c.mode, r, "", deadline)
	}

	for {
		epoch, header := r.lease.current()
		result := s.exchangeShared(ctx, c.mode, r, header, deadline)
		switch f := result.failure; {
		case f == nil || f.Code == codeQueued:
		case f.Code == codeEpochStale && f.Epoch > epoch:
			r.lease.raiseTo(f.Epoch)
			continue
		case f.mayBeApplied:
			r.lease.raiseTo(epoch + 1)
		}
		return result
	}
}

// because adds reasons that lie with the client.
func (e *Error) because(causes ...error) *Error {
	e.causes = append(e.causes, causes...)
	return e
}

// contextErrors returns the cause and the error of a context that has ended.
func contextErrors(ctx context.Context) []error {
	err := ctx.Err()
	return []error{context.Cause(ctx), err}
}
