package quorate

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"
)

// places returns the number of a semaphore's holders and waiters.
func places(c *Client, name string) int {
	return len(must(c.Members(background, name+"/waiters")).Entries)
}

// queueForPermit starts to acquire a permit, and returns once the waiter has its place.
func queueForPermit(
	t *testing.T, ctx context.Context, c *Client, name string, limit int,
) <-chan *Held {
	before := places(c, name)
	result := make(chan *Held, 1)
	go func() {
		permit, _ := c.Acquire(ctx, name, "waiter", limit, TTL(time.Hour))
		result <- permit
	}()
	until(t, "the waiter has a place", func() bool { return places(c, name) > before })
	return result
}

func TestH5PermitsAreLimitedAndGrantedInOrder(t *testing.T) {
	c, name := begin(t)
	kept := must(c.Acquire(background, name, "a", 2))
	permit := must(c.Acquire(background, name, "a", 2))
	contains(t, errorOf(c.Register(background, name+"/x", "a", permit.Guard())), "limit above 1")

	ctx, giveUp := context.WithCancel(background)
	cancelled := queueForPermit(t, ctx, c, name, 2)
	first := queueForPermit(t, background, c, name, 2)
	second := queueForPermit(t, background, c, name, 2)
	giveUp()
	equal(t, receive(t, cancelled), nil)

	for _, waiter := range []<-chan *Held{first, second} {
		equal(t, len(waiter), 0)
		succeeds(t, permit.Release(background))
		permit = receive(t, waiter)
	}
	succeeds(t, kept.Context().Err())
	equal(t, places(c, name), 2)
}

func TestAWaiterForAPermitSaysWhyItHasGivenUp(t *testing.T) {
	direct, name := begin(t)
	must(direct.Acquire(background, name, "a", 1, TTL(time.Hour)))
	ctx, giveUp := context.WithCancel(background)
	defer giveUp()
	link := newLink(t, shared.urls[0])
	link.intercept(func(_ http.ResponseWriter, m *message) bool {
		// Only a repeated request has the fencing token of the place.
		if m.URL.Query().Has("token") {
			giveUp()
			<-m.Context().Done()
		}
		return false
	})

	_, err := connect(t, Config{}, link.url).Acquire(ctx, name, "b", 1)
	failsWith(t, err, context.Canceled, ErrNameTaken, ErrUnknownOutcome)
	contains(t, err, "All permits are taken")
}

func TestH5AWaiterWhosePlaceIsDeletedJoinsAgainAndAHolderStops(t *testing.T) {
	for _, limit := range []int{1, 2} {
		t.Run("", func(t *testing.T) {
			c, name := begin(t)
			var holders []*Held
			for range limit {
				permit := must(c.Acquire(background, name, "holder", limit, TTL(shortTTL)))
				holders = append(holders, permit)
			}
			waiter := queueForPermit(t, background, c, name, limit)
			// The waiter's place goes first, or it would get a permit.
			members := must(c.Members(background, name+"/waiters")).Entries
			for _, place := range slices.Backward(members) {
				succeeds(t, c.Leave(background, place.Group, place.Member))
			}

			for _, holder := range holders {
				failsWith(t, cause(t, holder.Owned()), ErrLost)
				succeeds(t, holder.Release(background))
			}
			succeeds(t, receive(t, waiter).Context().Err())
			until(t, "only the new place is left", func() bool { return places(c, name) == 1 })
		})
	}
}

func TestAPermitWithALimitOfOneHoldsTheName(t *testing.T) {
	c, name := begin(t)
	leader := must(c.Campaign(background, name, "leader"))
	waiter := queueForPermit(t, background, c, name, 1)
	equal(t, len(waiter), 0)
	succeeds(t, leader.Release(background))

	permit := receive(t, waiter)
	equal(t, must(c.Whereis(background, name)).Token, permit.Token())
	must(c.Register(background, name+"/checkpoint", "a", permit.Guard()))
	succeeds(t, permit.Release(background))
	failsWith(t, errorOf(c.Register(background, name+"/checkpoint", "a", permit.Guard())),
		ErrGuardFailed, ErrNotApplied)
}

func TestPermitsShareAWatchAndNeverRunBesideAPlainLock(t *testing.T) {
	c, name := begin(t)
	acquire := func() *Held { return must(c.Acquire(background, name, "a", 3, TTL(time.Hour))) }
	permits := []*Held{acquire(), acquire()}
	until(t, "both permits use one watch", func() bool {
		c.lockWatches.mu.Lock()
		defer c.lockWatches.mu.Unlock()
		watch := c.lockWatches.byName[name]
		return watch != nil && watch.users == 2
	})

	must(c.Register(background, name, "lock"))
	for _, permit := range permits {
		contains(t, cause(t, permit.Owned()), "as a plain lock")
	}
	equal(t, errors.Is(errorOf(c.Acquire(background, name, "a", 3)), ErrNameTaken), true)
}

func TestAPermitOutlastsAnOldLockInAStaleCopy(t *testing.T) {
	direct, name := begin(t)
	link := newLink(t, shared.urls[0])
	link.intercept(func(w http.ResponseWriter, m *message) bool {
		if !strings.HasSuffix(m.URL.Path, "/watch") {
			return false
		}
		w.Write([]byte("event: state\ndata: {\"entries\":[{\"name\":\"" + name + "\"}]}\n\n" +
			"event: synced\nid: 1\ndata: {}\n\n"))
		w.(http.Flusher).Flush()
		<-m.Context().Done()
		return true
	})
	permit := must(connect(t, Config{}, link.url).Acquire(background, name, "a", 2))

	until(t, "the lock is looked up", func() bool { return link.count("GET /v1/cp/names/") > 0 })
	time.Sleep(200 * time.Millisecond)
	succeeds(t, context.Cause(permit.Context()))
	equal(t, places(direct, name), 1)
}

func TestAPermitYields(t *testing.T) {
	c, name := begin(t)
	permit := must(c.Acquire(background, name, "a", 2, TTL(2*shortTTL)))
	askToYield(t, name, "token="+permit.Token().String())
	failsWith(t, cause(t, permit.Context()), ErrYielded)
	succeeds(t, permit.Owned().Err())
	equal(t, places(c, name), 1)
}

func TestASemaphoreAtAnOldServerAdvisesAnUpgrade(t *testing.T) {
	_, name := begin(t)
	link := newLink(t, shared.urls[0])
	link.intercept(func(w http.ResponseWriter, m *message) bool {
		if m.Method == http.MethodPut {
			http.Error(w, `{"status":404,"code":"no_such_route","outcome":"not_applied"}`, 404)
		}
		return m.Method == http.MethodPut
	})
	_, err := connect(t, Config{}, link.url).Acquire(background, name, "a", 2)
	failsWith(t, err, ErrNotApplied)
	contains(t, err, "upgrade the servers")
}
