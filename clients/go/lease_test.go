package quorate

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// shortTTL leaves a keep-alive more than 2 s on a busy machine.
const shortTTL = 4 * time.Second

func cause(t *testing.T, ctx context.Context) error {
	t.Helper()
	receive(t, ctx.Done())
	return context.Cause(ctx)
}

func isFree(c *Client, name string) func() bool {
	return func() bool { return errors.Is(errorOf(c.Whereis(background, name)), ErrNotFound) }
}

// enqueue starts a campaign, and returns once it has a place in the queue of a name that is taken.
func enqueue(t *testing.T, campaign func(*Client) (*Held, error)) <-chan *Held {
	link := newLink(t, shared.urls[0])
	queued := make(chan string, 1)
	link.intercept(func(_ http.ResponseWriter, m *message) bool {
		if m.Method == http.MethodPut && link.count("PUT") == 1 {
			brief := *m
			brief.Request = m.Clone(background)
			brief.Header.Set("Quorate-Wait", "0")
			queued <- brief.deliver()
		}
		return false
	})

	c := connect(t, Config{}, link.url)
	result := make(chan *Held, 1)
	go func() {
		held, _ := campaign(c)
		result <- held
	}()
	contains(t, receive(t, queued), "queued")
	return result
}

func TestTheDigestIsThatOfTheServers(t *testing.T) {
	c, name := begin(t)
	lease := must(c.NewLease(background, time.Minute))
	first := must(lease.Register(background, name, "a"))
	second := must(lease.Join(background, name, "a"))
	digest := must(lease.sendKeepAlive(background, nil)).Digest
	equal(t, digestOf([]Token{first.Token(), second.Token()}), digest)
}

func TestALeaseOutlivesItsTTLAndASilentServerUntilItIsClosed(t *testing.T) {
	direct, name := begin(t)
	first := newLink(t, shared.urls[0])
	c := connect(t, Config{}, first.url, shared.urls[1])
	lease := must(c.NewLease(background, 6*time.Second))
	held := must(lease.Register(background, name, "a"))
	first.isSilent.Store(true)
	time.Sleep(8 * time.Second)
	succeeds(t, context.Cause(held.Context()))
	equal(t, must(direct.Whereis(background, name)).Lease, lease.ID())

	succeeds(t, lease.Close(background))
	failsWith(t, cause(t, held.Context()), ErrReleased)
	equal(t, isFree(direct, name)(), true)
	failsWith(t, errorOf(lease.Join(background, name, "a")), ErrReleased, ErrNotApplied)
}

func TestC5APartitionedHolderStopsBeforeItsSuccessorStarts(t *testing.T) {
	direct, name := begin(t)
	link := newLink(t, shared.urls[0])
	c := connect(t, Config{Timeout: 3 * time.Second}, link.url)
	old := must(c.Campaign(background, name, "a", TTL(shortTTL)))
	// Unlike the held context, this one does not read the clock, and so depends on the timer.
	derived, cancel := context.WithCancel(old.Context())
	defer cancel()

	link.isSilent.Store(true)
	successor := must(direct.Campaign(background, name, "b"))
	failsWith(t, context.Cause(derived), ErrLost)
	equal(t, successor.Token().Number() > old.Token().Number(), true)
}

func TestC5TheDeadlineCountsFromTheSendingOfARequest(t *testing.T) {
	t.Parallel()
	link := newLink(t, shared.urls[0])
	c := connect(t, Config{}, link.url)
	suspend := makeSuspendable(c)
	link.intercept(func(http.ResponseWriter, *message) bool {
		suspend(20 * time.Minute)
		return false
	})

	lease := must(c.NewLease(background, time.Hour))
	equal(t, lease.remaining() <= 34*time.Minute, true)
	succeeds(t, lease.renew(background, c.clock.now()))
	equal(t, lease.remaining() <= 34*time.Minute, true)
}

// makeSuspendable returns a function that advances the client's clock, but not Go's timers.
func makeSuspendable(c *Client) func(time.Duration) {
	var suspended atomic.Int64
	c.clock.now = func() time.Duration { return sinceBoot() + time.Duration(suspended.Load()) }
	return func(length time.Duration) { suspended.Add(int64(length)) }
}

func TestAHolderStopsWhenItsMachineResumesTooLate(t *testing.T) {
	c, name := begin(t)
	suspend := makeSuspendable(c)
	asked := must(c.Campaign(background, name+"/a", "a", TTL(time.Hour))).Context()
	waiting := must(c.Campaign(background, name+"/b", "a", TTL(time.Hour)))
	longer := must(c.Campaign(background, name+"/c", "a", TTL(3*time.Hour)))
	done := waiting.Context().Done()

	// Only the suspension, and no keep-alive, may end the second context.
	suspend(time.Hour)
	equal(t, asked.Err(), context.Canceled)
	select {
	case <-done:
	case <-time.After(keepAlivePeriodMax / 2):
		t.Fatal("the channel was not closed on resuming")
	}
	failsWith(t, context.Cause(waiting.Context()), ErrLost)
	succeeds(t, longer.Context().Err())
}

func TestH1AHolderNoticesADeletedNameAndARevokedLease(t *testing.T) {
	c, name := begin(t)
	lease := must(c.NewLease(background, shortTTL))
	deleted := must(lease.Register(background, name+"/a", "a"))
	kept := must(lease.Register(background, name+"/b", "a"))

	succeeds(t, c.Unregister(background, name+"/a"))
	failsWith(t, cause(t, deleted.Context()), ErrLost)
	succeeds(t, kept.Context().Err())

	contains(t, plain("DELETE", shared.urls[0]+"/v1/cp/leases/"+lease.ID(), ""), "now")
	equal(t, cause(t, kept.Context()), errLeaseEnded)
	succeeds(t, lease.Close(background))
}

func TestH12AReleaseIsFinishedAfterAnOutage(t *testing.T) {
	direct, name := begin(t)
	link := newLink(t, shared.urls[0])
	c := connect(t, Config{}, link.url)
	own := must(c.Campaign(background, name+"/a", "a", TTL(time.Hour)))
	lease := must(c.NewLease(background, time.Hour))
	shares := must(lease.Campaign(background, name+"/b", "a"))

	link.intercept(func(http.ResponseWriter, *message) bool { panic(http.ErrAbortHandler) })
	ctx, cancel := context.WithTimeout(background, 300*time.Millisecond)
	defer cancel()
	failsWith(t, own.Release(ctx), ErrUnknownOutcome, ErrUnavailable)
	failsWith(t, shares.Release(ctx), ErrUnknownOutcome, ErrUnavailable)

	link.fault.Store(nil)
	until(t, "the first name is free", isFree(direct, name+"/a"))
	until(t, "the second name is free", isFree(direct, name+"/b"))
}

func TestC21CandidatesLeadInOrderUnlessTheyHaveGivenUp(t *testing.T) {
	c, name := begin(t)
	ctx, giveUp := context.WithCancel(background)
	own := func(ctx context.Context) <-chan *Held {
		return enqueue(t, func(c *Client) (*Held, error) {
			return c.Campaign(ctx, name, "same", TTL(time.Hour))
		})
	}
	existing := func(ctx context.Context) <-chan *Held {
		return enqueue(t, func(c *Client) (*Held, error) {
			return must(c.NewLease(background, time.Hour)).Campaign(ctx, name, "same")
		})
	}

	leader := must(c.Campaign(background, name, "same"))
	cancelled := []<-chan *Held{own(ctx), existing(ctx)}
	waiting := []<-chan *Held{own(background), existing(background), own(background)}
	giveUp()
	for _, candidate := range cancelled {
		equal(t, receive(t, candidate), nil)
	}

	for _, candidate := range waiting {
		succeeds(t, leader.Release(background))
		leader = receive(t, candidate)
		equal(t, must(c.Whereis(background, name)).Token, leader.Token())
	}
}

func TestACampaignThatWaitsUntilItsDeadlineBlamesNoServer(t *testing.T) {
	direct, name := begin(t)
	must(direct.Register(background, name, "holder"))
	log := newOutput(t)
	c := connect(t, Config{Logger: slog.New(slog.NewTextHandler(log, nil))}, shared.urls...)
	lease := must(c.NewLease(background, time.Minute))

	ctx, cancel := context.WithTimeout(background, 3*time.Second)
	defer cancel()
	_, err := lease.Campaign(ctx, name, "a")
	failsWith(t, err, context.DeadlineExceeded, ErrNameTaken, ErrUnknownOutcome)
	contains(t, err, `its owner is "holder"`)
	equal(t, errors.Is(err, ErrUnavailable) || errors.Is(err, context.Canceled), false)
	equal(t, strings.Contains(log.String(), "waiting for a server"), false)
}

func TestGoroutinesThatShareALeaseExcludeEachOther(t *testing.T) {
	const goroutines = 4
	c, name := begin(t)
	lease := must(c.NewLease(background, time.Minute))
	var holders atomic.Int64
	results := make(chan error)
	for range goroutines {
		go func() {
			var err error
			for range 5 {
				held := must(lease.Campaign(background, name, "a"))
				if holders.Add(1) > 1 {
					err = errors.New("two goroutines hold the name")
				}
				err = errors.Join(err, errorOf(c.Join(background, name, "a", held.Guard())))
				holders.Add(-1)
				err = errors.Join(err, held.Release(background))
			}
			results <- err
		}()
	}
	for range goroutines {
		succeeds(t, receive(t, results))
	}
}

func TestLeadCampaignsAgainAfterALossAndReleasesAtTheEnd(t *testing.T) {
	c, name := begin(t)
	ctx, stop := context.WithCancel(background)
	defer stop()
	terms := 0
	err := c.Lead(ctx, name, "a", func(ctx context.Context, leader *Held) error {
		terms++
		switch terms {
		case 1:
			succeeds(t, c.Unregister(background, name))
			failsWith(t, cause(t, ctx), ErrLost)
		case 2:
			succeeds(t, c.Unregister(background, name))
			return errorOf(c.Join(ctx, name, "a", leader.Guard()))
		default:
			stop()
		}
		return ctx.Err()
	}, TTL(shortTTL))

	failsWith(t, err, context.Canceled)
	equal(t, terms, 3)
	equal(t, isFree(c, name)(), true)
}

func TestClosingTheClientStopsItsHoldersAndKeepsTheirNames(t *testing.T) {
	direct, name := begin(t)
	c := connect(t, Config{}, shared.urls...)
	held := must(c.Campaign(background, name, "a", TTL(time.Hour)))
	succeeds(t, c.Close())
	failsWith(t, cause(t, held.Context()), ErrClosed)
	equal(t, must(direct.Whereis(background, name)).Token, held.Token())
}

func hasState(c *Client, group, want string) func() bool {
	return func() bool {
		entry, err := c.Member(background, group, "a")
		return err == nil && stateOf(entry) == want
	}
}

func TestH2AMemberRejoinsWithItsLastMetadata(t *testing.T) {
	direct, group := begin(t)
	link := newLink(t, shared.urls[0])
	c := connect(t, Config{}, link.url)
	member := must(c.KeepJoined(background, group, "a", TTL(shortTTL), Meta(state{"up"})))
	succeeds(t, member.SetMeta(background, state{"busy"}))
	succeeds(t, direct.Leave(background, group, "a"))
	until(t, "the member has rejoined", hasState(direct, group, "busy"))

	link.intercept(func(http.ResponseWriter, *message) bool { panic(http.ErrAbortHandler) })
	ctx, cancel := context.WithTimeout(background, 300*time.Millisecond)
	defer cancel()
	failsWith(t, member.SetMeta(ctx, state{"draining"}), ErrUnknownOutcome)
	until(t, "the lease has expired", func() bool { return !hasState(direct, group, "busy")() })
	link.fault.Store(nil)
	until(t, "the member is back", hasState(direct, group, "draining"))

	succeeds(t, member.Leave(background))
	failsWith(t, errorOf(direct.Member(background, group, "a")), ErrNotFound)
	failsWith(t, member.SetMeta(background, state{"up"}), ErrReleased, ErrNotApplied)
}

func TestAMemberThatStartsDuringAnOutageWaitsForItsEnd(t *testing.T) {
	direct, group := begin(t)
	link := newLink(t, shared.urls[0])
	log := newOutput(t)
	config := Config{Timeout: time.Second, Logger: slog.New(slog.NewTextHandler(log, nil))}
	c := connect(t, config, link.url)
	link.intercept(func(http.ResponseWriter, *message) bool { panic(http.ErrAbortHandler) })

	result := make(chan error, 1)
	go func() { result <- errorOf(c.KeepJoined(background, group, "a")) }()
	until(t, "the first call has failed", func() bool {
		return log.String() != "" || len(result) > 0
	})
	link.fault.Store(nil)
	succeeds(t, receive(t, result))
	must(direct.Member(background, group, "a"))
}

func TestH2AMemberYieldsToALaterTwinUntilThatLeaves(t *testing.T) {
	direct, group := begin(t)
	link := newLink(t, shared.urls[0])
	c := connect(t, Config{}, link.url)
	must(c.KeepJoined(background, group, "a", TTL(shortTTL), Meta(state{"first"})))
	twin := must(direct.KeepJoined(background, group, "a", Meta(state{"second"})))

	until(t, "the first has looked twice", func() bool { return link.count("GET /v1/") >= 2 })
	equal(t, link.count("PUT"), 1)
	succeeds(t, twin.Leave(background))
	until(t, "the first has rejoined", hasState(direct, group, "first"))
}

func TestACrowdOfMembersLeavesTogether(t *testing.T) {
	const members = 3 * revocationsMax
	c, group := begin(t)
	leave := make(chan struct{})
	results := make(chan error, members)
	for id := range members {
		member := must(c.KeepJoined(background, group, fmt.Sprint(id)))
		go func() {
			<-leave
			results <- member.Leave(background)
		}()
	}
	equal(t, len(must(c.Members(background, group)).Entries), members)

	close(leave)
	for range members {
		succeeds(t, receive(t, results))
	}
	equal(t, len(must(c.Members(background, group)).Entries), 0)
}
