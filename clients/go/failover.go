package quorate

import (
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
	// wrongClusterRounds is the number of rounds after which a call fails if it has reached only
	// other clusters. One round is not enough, because an endpoint may be a load balancer.
	wrongClusterRounds = 3
)

// attempts is the state of one call (protocol H9, H10).
//
// The deadline never moves. Every timeout and pause is taken from what is left, so the call ends by
// its deadline however many servers fail.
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

	// slow has the hedged attempts that were still under way when the next server was asked.
	slow []chan *response
	// decisive is the first response to a hedged attempt that ends the call. Whoever sets it calls
	// cancelOthers, which interrupts whatever the call is waiting for.
	decisive     atomic.Pointer[response]
	cancelOthers context.CancelFunc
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
	a := &attempts{client: c, request: r, deadline: time.Now().Add(timeout)}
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

	result, isOutOfTime := a.run(ctx)
	if result != nil && (result.failure == nil || result.failure.isFinal()) {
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
	case isOutOfTime:
		err.because(context.DeadlineExceeded)
		err.isUnavailable = true
	case a.isMisdirected():
		err.isUnavailable = false
	}
	return nil, err
}

// run makes the attempts. It returns the result of the last one that counts, or nil if it has made
// none.
func (a *attempts) run(ctx context.Context) (last *response, isOutOfTime bool) {
	if a.request.resend >= resendHedged {
		ctx, a.cancelOthers = context.WithCancel(ctx)
		defer a.cancelOthers()
	}

	for ctx.Err() == nil {
		last = a.tryCurrent(ctx)
		f := last.failure
		if f == nil {
			return last, false
		}
		if f.err != context.Canceled || f.mayBeApplied {
			a.failures.record(f)
		}
		a.needsProbes = f.err == errTimedOut
		a.hasTimedOut = a.hasTimedOut || a.needsProbes

		if !a.mayResend(f) {
			isOutOfTime = f.err == errTimedOut
			break
		}
		pause := a.advance(f.Code == codeOverloaded && a.request.resend != resendPromptly)
		if pause >= a.left() {
			isOutOfTime = true
			break
		}
		sleep(ctx, pause)
	}

	// No new attempt follows, but a slow one may still succeed. Each ends by the deadline.
	for _, slow := range a.slow {
		<-slow
	}
	if decisive := a.decisive.Load(); decisive != nil {
		if decisive.failure != nil && decisive != last {
			a.failures.record(decisive.failure)
		}
		return decisive, false
	}
	return last, isOutOfTime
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

// tryCurrent makes one attempt, at the current server unless probes choose a later one.
func (a *attempts) tryCurrent(ctx context.Context) *response {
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
		return &response{server: s, failure: silent}
	}

	if a.request.resend >= resendHedged {
		return a.hedge(ctx, s)
	}

	// A request that cannot be retried gets all the remaining time once it is sent.
	began := time.Now()
	deadline := a.deadline
	if !hasOneChance {
		deadline = began.Add(a.share())
	}
	result := a.client.attempt(ctx, s, a.request, deadline)

	if a.request.wait == 0 {
		took := time.Since(began)
		a.longest = max(a.longest, took)
		if result.failure == nil {
			a.servers.writeTime.Store(int64(took))
		}
	}
	return result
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

// hedge starts an attempt that may run until the deadline, and waits only for its share. A client
// that cancelled each slow attempt might never get a response on a slow network.
func (a *attempts) hedge(ctx context.Context, s *server) *response {
	headStart := a.share()
	if headStart >= a.left() {
		return a.client.attempt(ctx, s, a.request, a.deadline)
	}

	done := make(chan *response, 1)
	go func() {
		result := a.client.attempt(ctx, s, a.request, a.deadline)
		isDecisive := result.failure == nil || result.failure.isFinal()
		isFirst := isDecisive && a.decisive.CompareAndSwap(nil, result)
		done <- result
		if isFirst {
			a.cancelOthers()
		}
	}()

	timer := time.NewTimer(headStart)
	defer timer.Stop()
	select {
	case result := <-done:
		return result
	case <-timer.C:
		s.distrustConnections()
		a.slow = append(a.slow, done)
		return s.failed(errTimedOut, true)
	}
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
