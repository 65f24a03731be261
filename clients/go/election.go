package quorate

import (
	"context"
	"errors"
	"net/url"
	"strconv"
	"time"
)

// queueWait is the time for which one request waits in the queue of a name. A server that has
// fallen silent delays a candidate by about this long.
const queueWait = 3 * time.Second

// Lead waits until this process holds a name, runs work, and releases the name when work returns.
//
// The context of work is cancelled when ctx is, and when the name is lost or asked for, as
// [Held.Context] describes. The work must then return promptly, and may save a last checkpoint with
// [Held.Owned]. After a loss or a yield, Lead discards its result, and campaigns again. Otherwise
// Lead returns that result, or the error of its campaign.
//
// When ctx is cancelled, Lead still waits for the release, for up to the client's timeout, so that
// the next candidate takes over immediately. It never waits beyond the deadline of ctx.
func (c *Client) Lead(
	ctx context.Context, name, owner string,
	work func(ctx context.Context, leader *Held) error, options ...Option,
) error {
	releasing := context.WithoutCancel(ctx)
	if deadline, ok := ctx.Deadline(); ok {
		var cancel context.CancelFunc
		releasing, cancel = context.WithDeadline(releasing, deadline)
		defer cancel()
	}

	for {
		command := RegisterCommand(name, owner, options...)
		leader, abandoned, err := c.campaign(ctx, &waiter{client: c, command: command})
		if err != nil {
			if abandoned != nil {
				c.warnOfRelease(abandoned.Close(releasing))
			}
			return err
		}

		isLost, err := leader.run(ctx, work)
		if isLost && ctx.Err() == nil {
			c.log.Warn("quorate: no longer the leader, and campaigning again",
				"name", name, "cause", context.Cause(leader.active))
			continue
		}
		c.warnOfRelease(leader.Release(releasing))
		return err
	}
}

func (c *Client) warnOfRelease(err error) {
	if err != nil {
		go c.log.Warn("quorate: the next leader may have to wait for a TTL", "error", err)
	}
}

// run runs the work of one term, and then starts the release, also after a panic.
func (h *Held) run(
	ctx context.Context, work func(context.Context, *Held) error,
) (isLost bool, err error) {
	defer h.release()
	term, cancel := context.WithCancelCause(ctx)
	defer cancel(ErrReleased)

	held := h.Context()
	check := func() {
		if held.Err() != nil {
			cancel(context.Cause(h.active))
		}
	}
	defer context.AfterFunc(h.active, check)()

	err = work(&checkedContext{term, check}, h)

	// A guard can reveal the loss before the next keep-alive does.
	if errors.Is(err, ErrGuardFailed) && held.Err() == nil {
		h.lease.renew(term, h.lease.client.clock.now())
	}
	return held.Err() != nil && errors.Is(context.Cause(h.active), ErrLost), err
}

// Campaign waits until this process holds a name, under a lease of its own. Candidates get the name
// in the order of their arrival, and two of them may use the same owner. The options are [Meta] and
// [TTL].
//
// Campaign outlasts outages, and fails only if ctx ends or waiting cannot help, as with a rejected
// access token. It then gives up its place in the background. If ctx ends while the name is known
// to be taken, the error also matches [ErrNameTaken]. ctx does not limit how long the name is held.
func (c *Client) Campaign(
	ctx context.Context, name, owner string, options ...Option,
) (*Held, error) {
	command := RegisterCommand(name, owner, options...)
	held, _, err := c.campaign(ctx, &waiter{client: c, command: command})
	return held, err
}

// campaign creates leases until one of them has the name or permit. After a failure, it returns the
// lease whose revocation it has started, if there is one.
func (c *Client) campaign(ctx context.Context, w *waiter) (*Held, *Lease, error) {
	ttl := w.command.takeTTL()
	if err := checkCampaign(&w.command); err != nil {
		return nil, nil, err
	}

	for {
		l, err := c.NewLease(ctx, ttl)
		if err != nil {
			if !w.pause(ctx, err) {
				return nil, nil, w.giveUp(ctx, err)
			}
			continue
		}

		granted, err := w.wait(ctx, l)
		switch granted := granted.(type) {
		case *Entry:
			return l.hold(*granted, true), nil, nil
		case *permit:
			return l.holdPermit(w.command.fields.Name, granted), nil, nil
		}

		// The revocation ends the place in the queue, or gives the name back.
		isLost := !l.isActive() && errors.Is(context.Cause(l.active), ErrLost)
		isPlaceDeleted := errors.Is(err, ErrTokenStale)
		l.revoke()
		if !(isLost || isPlaceDeleted) || ctx.Err() != nil {
			return nil, l, w.giveUp(ctx, err)
		}
	}
}

// Campaign is like [Client.Campaign], but uses this lease, which saves two writes for each term. It
// also waits for the other goroutines that hold the name under this lease, and fails if the lease
// is lost, closed or asked to yield.
func (l *Lease) Campaign(
	ctx context.Context, name, owner string, options ...Option,
) (*Held, error) {
	command := RegisterCommand(name, owner, options...)
	if err := checkCampaign(&command); err != nil {
		return nil, err
	}

	turn, err := l.waitUntilUnheld(ctx, command.key())
	if err != nil {
		return nil, err
	}

	w := &waiter{client: l.client, command: command}
	entry, err := w.wait(ctx, l)
	if err == nil {
		defer turn.finish()
		return l.hold(*entry.(*Entry), false), nil
	}

	if w.mayHavePlace {
		l.client.tasks.start(func() error {
			defer turn.finish()
			return l.leaveQueue(command)
		})
	} else {
		turn.finish()
	}
	return nil, w.giveUp(ctx, err)
}

func checkCampaign(command *Command) error {
	if command.conditions > 0 || len(command.guards) > 0 {
		command.fail(errors.New("a campaign waits for a free name: remove conditions and guards"))
	}
	return command.check()
}

// waitUntilUnheld returns a turn during which the lease does not hold an entry. The servers cannot
// tell two goroutines with the same lease and owner apart, and would grant the name to both.
func (l *Lease) waitUntilUnheld(ctx context.Context, k key) (*turn, error) {
	ctx, cancel := cancelledWith(ctx, l.active)
	defer cancel()

	for ctx.Err() == nil {
		turn := l.queueTurn(k)
		hasTurn := turn.wait(ctx)
		holder := l.held(k)
		if hasTurn && holder == nil {
			return turn, nil
		}

		// The holder needs a turn for its release.
		turn.finish()
		if holder != nil {
			select {
			case <-holder.forgotten:
			case <-ctx.Done():
			}
		}
	}
	return nil, notSent("campaign for "+k.String(), contextErrors(ctx)...)
}

// leaveQueue gives up a place, and the name if it was granted meanwhile. A registration that does
// not wait ends the place, and its epoch keeps a late attempt from joining again (protocol C21).
// The servers end the place even if they reject the request for lack of a permission.
func (l *Lease) leaveQueue(command Command) error {
	command.fields.Lease = l.ID()
	var entry Entry
	err := persist(l.open, func() (err error) {
		entry, err = l.client.execute(l.open, command, &l.epochs)
		return err
	})
	if err != nil {
		return err
	}
	return l.delete(&entry, l.isOverdue())
}

// waiter is the state of one campaign, for a name or for a permit.
type waiter struct {
	client  *Client
	command Command
	// limit is that of a semaphore, or 0 if the waiter wants a plain name.
	limit int
	// mayHavePlace is true once a request may have joined the queue, or got the name.
	mayHavePlace bool
	// lastReason is the last logged reason for waiting, which is not logged again.
	lastReason error
}

// wait repeats its request until that succeeds under a lease that is still active. It returns an
// *Entry or a *permit.
func (w *waiter) wait(ctx context.Context, l *Lease) (any, error) {
	ctx, cancel := cancelledWith(ctx, l.active)
	defer cancel()

	command := w.command
	command.fields.Lease = l.ID()
	r := command.request()
	if w.limit > 0 {
		r = permitRequest(&command, w.limit)
	}
	r.lease = &l.epochs
	r.wait = queueWait
	r.resend = resendInTurn

	// While the name is taken, a call ends with ctx, but does not see its deadline. The call would
	// divide the last milliseconds among the servers, and then blame them for being slow.
	untimed, cancelUntimed := cancelledWith(context.WithoutCancel(ctx), ctx)
	defer cancelUntimed()
	var taken *response

	for l.isActive() {
		callCtx := ctx
		if taken != nil {
			callCtx = untimed
		}
		response, err := w.client.call(callCtx, r)
		isUnknown := errors.Is(err, ErrUnknownOutcome)
		w.mayHavePlace = w.mayHavePlace || err == nil || isUnknown || errors.Is(err, codeQueued)
		switch {
		case err == nil && l.isActive():
			return response.value, nil
		case err == nil:
			// This process was paused while it waited, or the lease was asked to yield.
		case taken != nil && ctx.Err() != nil && l.isActive():
			return nil, w.stillTaken(taken, r)
		case errors.Is(err, codeQueued):
			taken = response
			w.report(ErrNameTaken, err)

			// With the place's fencing token, a request never joins again (protocol H5).
			if place := taken.failure.Current; w.limit > 0 && place != nil {
				placed := *r
				placed.query = "&token=" + url.QueryEscape(place.Token.text)
				r = &placed
			}
		case errors.Is(err, ErrNameTaken) && w.limit == 0:
			// The lease has too many waiters to get a place.
			taken = response
			w.report(ErrNameTaken, err)
			sleep(ctx, jitter(retryPause))
		case !w.pause(ctx, err):
			return nil, l.noteRejection(err)
		default:
			taken = nil
		}
	}
	return nil, notSent(command.String(), context.Cause(l.active))
}

// stillTaken returns the error of a wait whose last response has said that the name is taken. It
// omits the server's advice on the queue, which the client follows itself.
func (w *waiter) stillTaken(last *response, r *request) error {
	last.failure.Code = ErrNameTaken
	last.failure.Title = "The name is taken"
	if w.limit > 0 {
		last.failure.Title = "All permits are taken"
		last.failure.Current = nil
	}
	last.failure.Detail = ""
	return last.errorOf(r)
}

// pause waits before the next call. It returns false if waiting cannot help, or the context ends.
func (w *waiter) pause(ctx context.Context, err error) bool {
	if !errors.Is(err, ErrUnavailable) || ctx.Err() != nil {
		return false
	}
	w.report(ErrUnavailable, err)
	return sleep(ctx, jitter(retryPause))
}

func (w *waiter) report(reason, err error) {
	if w.lastReason == reason {
		return
	}
	w.lastReason = reason

	log := w.client.log.With("name", w.command.fields.Name)
	var taken *Error
	if reason == ErrNameTaken && w.limit > 0 {
		go log.Debug("quorate: waiting for a permit")
	} else if reason == ErrNameTaken && errors.As(err, &taken) && taken.Current != nil {
		go log.Info("quorate: waiting for a name", "owner", taken.Current.Owner)
	} else if reason == ErrUnavailable {
		go log.Warn("quorate: a campaign is waiting for a server", "error", err)
	}
}

// giveUp returns the error of the whole campaign, whose last call has failed with err.
func (w *waiter) giveUp(ctx context.Context, err error) error {
	var last *Error
	if !errors.As(err, &last) {
		return err
	}

	last.call = "campaign for " + w.command.key().String()
	if w.limit > 0 {
		last.call = "acquire a permit of " + strconv.Quote(w.command.fields.Name)
	}
	last.outcome = ErrNotApplied
	if w.mayHavePlace {
		last.outcome = ErrUnknownOutcome
		last.advice = "the client gives up its place in the queue, or the name, in the background"
	}
	if ctx.Err() != nil {
		last.causes = append(contextErrors(ctx), last.causes...)
	}
	return last
}
