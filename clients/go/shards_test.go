package quorate

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
)

func TestH6SharesFollowTheRecipe(t *testing.T) {
	// The workers are in the order of joining, and have 8 shards unless they say otherwise.
	for workers, want := range map[string]string{
		"ready ready ready":           "3 3 2",
		"starting ready ready":        "keep 4 4",
		"starting failing":            "4 4",
		"stopping ready invalid":      "keep 8 keep",
		"ready ready/12 starting/12":  "8 standby standby",
		"starting/12 failing standby": "standby 4 4",
		"failing standby/12":          "standby 12",
	} {
		var members []Entry
		var counts []int
		for i, worker := range strings.Fields(workers) {
			meta := poolMeta{Shards: 8}
			fmt.Sscan(strings.Replace(worker, "/", " ", 1), &meta.State, &meta.Shards)
			// As text, the first fencing token would be the last one.
			token := Token{fmt.Sprint(9 + i)}
			member := Entry{Member: fmt.Sprint(i), Token: token, Meta: encode(meta)}
			members = slices.Insert(members, 0, member)
			counts = append(counts, meta.Shards)
		}

		var shares []string
		for i, count := range counts {
			switch a := assign(members, fmt.Sprint(i), count); {
			case !a.counts:
				shares = append(shares, "keep")
			case a.standbyFor != "":
				shares = append(shares, "standby")
			default:
				shares = append(shares, fmt.Sprint(a.share))
			}
		}
		equal(t, workers+": "+strings.Join(shares, " "), workers+": "+want)
	}
}

func TestAWorkerFailsOnlyIfItsWholeShareDoes(t *testing.T) {
	h := health{failedAt: map[int]time.Time{}}
	now := time.Now()
	fail := func(index int, after, oldestAge time.Duration) bool {
		now = now.Add(after)
		return h.recordFailure(index, 2, now, now.Add(-oldestAge))
	}

	equal(t, fail(0, time.Second, 0) || fail(0, time.Second, 0), false)
	equal(t, fail(1, 2*failureWindow, 0), false)
	equal(t, fail(0, time.Second, time.Minute), false)
	equal(t, fail(1, time.Second, 0), true)
	equal(t, h.pause, failingMin)

	equal(t, fail(0, failingMin, 0), false)
	equal(t, h.isFailing(now), false)
	equal(t, fail(1, time.Second, 0), true)
	equal(t, h.pause, 2*failingMin)
}

type handler = func(context.Context, *Shard) error

// testPool runs workers, and fails the test if two handlers serve the same keys.
type testPool struct {
	t    *testing.T
	name string

	mu sync.Mutex
	// owners has the worker of each running handler, and shards the number that they all use.
	owners map[int]string
	shards int
	starts int
}

func newTestPool(t *testing.T) (*Client, *testPool) {
	c, name := begin(t)
	return c, &testPool{t: t, name: name, owners: map[int]string{}}
}

func serve(ctx context.Context, _ *Shard) error {
	<-ctx.Done()
	return nil
}

// start runs a worker, and returns the function that stops it, and the channel with its result.
func (p *testPool) start(c *Client, pool Pool, handle handler) (stop func(), result <-chan error) {
	pool.Name = p.name
	pool.ReadyAfter = 100 * time.Millisecond
	ctx, stop := context.WithCancel(background)
	results := make(chan error, 1)
	go func() {
		defer close(results)
		results <- c.RunShards(ctx, pool, func(ctx context.Context, shard *Shard) error {
			p.mu.Lock()
			if p.owners[shard.Index] != "" || (len(p.owners) > 0 && p.shards != pool.Shards) {
				p.t.Errorf("%s has started shard %d beside %v", pool.Worker, shard.Index, p.owners)
			}
			p.owners[shard.Index], p.shards = pool.Worker, pool.Shards
			p.starts++
			p.mu.Unlock()

			defer func() {
				p.mu.Lock()
				defer p.mu.Unlock()
				delete(p.owners, shard.Index)
			}()
			return handle(ctx, shard)
		})
	}()
	p.t.Cleanup(func() {
		stop()
		<-results
	})
	return stop, results
}

// awaitOwners waits until the handlers have these workers, and returns how many ever started.
func (p *testPool) awaitOwners(want string) (starts int) {
	p.t.Helper()
	until(p.t, "the owners are "+want, func() bool {
		p.mu.Lock()
		defer p.mu.Unlock()
		var owners []string
		for _, owner := range p.owners {
			owners = append(owners, owner)
		}
		slices.Sort(owners)
		starts = p.starts
		return strings.Join(owners, "") == want
	})
	return starts
}

func (p *testPool) awaitState(c *Client, worker, want string) (member Entry) {
	p.t.Helper()
	until(p.t, worker+" is "+want, func() bool {
		members := must(c.Members(background, p.name+"/workers")).Entries
		return slices.ContainsFunc(members, func(e Entry) bool {
			member = e
			return strings.HasPrefix(e.Member, worker+"/") && stateOf(e) == want
		})
	})
	return member
}

func TestH6APoolMovesOnlyTheShardsThatItHasTo(t *testing.T) {
	c, p := newTestPool(t)
	saveAtTheEnd := func(ctx context.Context, shard *Shard) error {
		<-ctx.Done()
		_, err := c.Register(shard.Owned(), p.name+"/checkpoint", "a", shard.Guard())
		if err != nil {
			t.Error(err)
		}
		return nil
	}
	stop, result := p.start(c, Pool{Worker: "a", Shards: 5}, saveAtTheEnd)
	p.awaitOwners("aaaaa")
	p.awaitState(c, "a", "ready")
	p.start(c, Pool{Worker: "b", Shards: 5}, serve)
	equal(t, p.awaitOwners("aaabb"), 7)

	stop()
	succeeds(t, receive(t, result))
	equal(t, len(must(c.Members(background, p.name+"/workers")).Entries), 1)
	equal(t, p.awaitOwners("bbbbb"), 10)
}

func TestH6AnotherNumberOfShardsWaitsForAllOldHandlers(t *testing.T) {
	c, p := newTestPool(t)
	slow := func(ctx context.Context, _ *Shard) error {
		<-ctx.Done()
		time.Sleep(time.Second)
		return nil
	}
	stop, _ := p.start(c, Pool{Worker: "a", Shards: 2}, slow)
	p.awaitState(c, "a", "ready")
	p.awaitOwners("aa")
	p.start(c, Pool{Worker: "b", Shards: 3}, serve)
	p.awaitState(c, "b", "standby")
	stop()
	equal(t, p.awaitOwners("bbb"), 5)
}

func TestAWorkerWhoseHandlersFailMovesToTheBack(t *testing.T) {
	c, p := newTestPool(t)
	breaks := make(chan struct{})
	p.start(c, Pool{Worker: "a", Shards: 4}, func(ctx context.Context, _ *Shard) error {
		select {
		case <-breaks:
		case <-ctx.Done():
		}
		return errors.New("the database password is wrong")
	})
	p.awaitState(c, "a", "ready")
	p.start(c, Pool{Worker: "b", Shards: 4}, serve)
	p.awaitOwners("aabb")

	close(breaks)
	failing := p.awaitState(c, "a", "failing")
	equal(t, failing.Token.Number() > p.awaitState(c, "b", "ready").Token.Number(), true)
	p.awaitOwners("bbbb")
}

func TestAStuckHandlerKeepsItsShardAndFailsItsWorker(t *testing.T) {
	c, p := newTestPool(t)
	unblock := make(chan struct{})
	stop, result := p.start(c, Pool{Worker: "a", Shards: 2, Grace: 500 * time.Millisecond},
		func(ctx context.Context, shard *Shard) error {
			if shard.Index == 0 {
				<-unblock
			}
			return serve(ctx, shard)
		})
	p.awaitOwners("aa")

	stop()
	failsWith(t, receive(t, result), ErrHandlerStuck)
	equal(t, isFree(c, p.name+"/shards/0")(), false)
	equal(t, isFree(c, p.name+"/shards/1")(), true)
	close(unblock)
	until(t, "the shard is released", isFree(c, p.name+"/shards/0"))
}

func TestAShardThatIsLostOrYieldedIsClaimedAgainWithoutAFailure(t *testing.T) {
	c, p := newTestPool(t)
	terms := make(chan *Shard, 3)
	saves := make(chan error, 3)
	pool := Pool{Worker: "a", Shards: 1, TTL: 2 * shortTTL}
	p.start(c, pool, func(ctx context.Context, s *Shard) error {
		terms <- s
		<-ctx.Done()
		saves <- errorOf(c.Register(s.Owned(), p.name+"/checkpoint", "a", s.Guard()))
		return ctx.Err()
	})
	member := p.awaitState(c, "a", "ready")

	name := receive(t, terms).Entry().Name
	askToYield(t, name, "")
	succeeds(t, receive(t, saves))

	receive(t, terms)
	succeeds(t, c.Unregister(background, name))
	failsWith(t, receive(t, saves), ErrLost, ErrNotApplied)

	receive(t, terms)
	equal(t, causes(c, name), "intervention intervention")
	equal(t, p.awaitState(c, "a", "ready").Token, member.Token)
}

func TestAWorkerStartsDuringAnOutageButNotWithoutItsPermission(t *testing.T) {
	_, p := newTestPool(t)
	link := newLink(t, shared.urls[0])
	link.intercept(func(http.ResponseWriter, *message) bool { panic(http.ErrAbortHandler) })
	c := connect(t, Config{Timeout: time.Second}, link.url)
	stop, result := p.start(c, Pool{Worker: "a", Shards: 1}, serve)
	time.Sleep(1500 * time.Millisecond)
	link.fault.Store(nil)
	p.awaitOwners("a")
	stop()
	succeeds(t, receive(t, result))

	link.intercept(func(w http.ResponseWriter, m *message) bool {
		if m.Method == http.MethodPut {
			http.Error(w, `{"status":403,"code":"forbidden","outcome":"not_applied"}`, 403)
		}
		return m.Method == http.MethodPut
	})
	_, result = p.start(c, Pool{Worker: "a", Shards: 1}, serve)
	equal(t, errors.Is(receive(t, result), ErrForbidden), true)
}
