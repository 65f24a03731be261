package quorate

import (
	"errors"
	"fmt"
	"net/http"
	"sync"
	"testing"
	"time"
)

type state struct {
	State string `json:"state"`
}

func stateOf(entry Entry) string {
	var meta state
	must(0, entry.DecodeMeta(&meta))
	return meta.State
}

func TestANameHasOneOwner(t *testing.T) {
	inBothModes(t, func(t *testing.T, c *Client, prefix string) {
		name := prefix + "/a b+%2F?#&é<"
		failsWith(t, errorOf(c.Whereis(background, name)), ErrNotFound)
		granted := must(c.Register(background, name, "alice", Meta(state{"<up>"})))
		found := must(c.Whereis(background, name, MinRevision(granted.Revision)))
		equal(t, found.Name+found.Owner+stateOf(found), name+"alice<up>")
		equal(t, found.Token, granted.Token)
		equal(t, granted.Token.Number() > 0, c.mode == CP)

		_, err := c.Register(background, name, "bob")
		failsWith(t, err, ErrNameTaken, ErrNotApplied)
		var rejection *Error
		equal(t, errors.As(err, &rejection) && rejection.Current.Owner == "alice", true)

		succeeds(t, c.Unregister(background, name))
		failsWith(t, c.Unregister(background, name), ErrNotFound, ErrNotApplied)
	})
}

func TestAMemberJoinsAndLeaves(t *testing.T) {
	inBothModes(t, func(t *testing.T, c *Client, group string) {
		must(c.Join(background, group, "a/..", Meta(state{"up"})))
		must(c.Join(background, group, "b"))
		equal(t, stateOf(must(c.Member(background, group, "a/.."))), "up")

		succeeds(t, c.Leave(background, group, "a/.."))
		members := must(c.Members(background, group)).Entries
		equal(t, fmt.Sprint(len(members), members[0].Member), "1b")
	})
}

func TestConditionsProtectAName(t *testing.T) {
	inBothModes(t, func(t *testing.T, c *Client, name string) {
		register := func(owner string, options ...Option) error {
			return errorOf(c.Register(background, name, owner, options...))
		}
		old := must(c.Register(background, name, "a", IfAbsent()))
		failsWith(t, register("a", IfAbsent()), ErrNameExists, ErrNotApplied)
		succeeds(t, register("a", IfRevision(old.Revision), Meta(state{"up"})))
		failsWith(t, register("a", IfRevision(old.Revision)), ErrRevisionStale, ErrNotApplied)

		succeeds(t, register("b", Takeover()))
		failsWith(t, register("c", IfToken(old.Token)), ErrTokenStale, ErrNotApplied)
		succeeds(t, c.Unregister(background, name, IfToken(old.Token)))
		equal(t, must(c.Whereis(background, name)).Owner, "b")
	})
}

func TestABatchHasAResultForEachCommandAndAListHasAllPages(t *testing.T) {
	inBothModes(t, func(t *testing.T, c *Client, prefix string) {
		var commands []Command
		for i := range 1_000 {
			commands = append(commands, RegisterCommand(fmt.Sprintf("%s/%03d", prefix, i), "a"))
		}
		must(c.Batch(background, commands...))
		results := must(c.Batch(background,
			RegisterCommand(prefix+"/000", "a", IfAbsent()),
			RegisterCommand(prefix+"/x", "b"),
			RegisterCommand(prefix+"/y", "b"),
			UnregisterCommand(prefix+"/001")))
		failsWith(t, results[0].Err, ErrNameExists, ErrNotApplied)
		equal(t, results[1].Entry.Owner, "b")
		succeeds(t, results[3].Err)

		names := must(c.Names(background, prefix)).Entries
		equal(t, len(names), 1_001)
		equal(t, names[1_000].Name, prefix+"/y")
	})
}

func TestC22AGuardedWriteIsAppliedAsAWholeOrNotAtAll(t *testing.T) {
	c, name := begin(t)
	data := name + "/data"
	lock := must(c.Register(background, name, "a"))
	guard := HasToken(name, lock.Token)
	written := must(c.Register(background, data, "a", guard, IsAbsent(data)))

	guards := []Guard{guard, HasRevision(data, written.Revision)}
	_, err := c.Commit(background, guards, UnregisterCommand(data), RegisterCommand(name, "b"))
	failsWith(t, err, ErrNameTaken, ErrNotApplied)
	_, err = c.Commit(background, nil, UnregisterCommand(data), RegisterCommand(name, "b"))
	failsWith(t, err, ErrNameTaken, ErrNotApplied)
	entries := must(c.Commit(background, guards, RegisterCommand(data, "a", Meta(state{"new"}))))
	equal(t, stateOf(entries[0]), "new")

	successor := must(c.Register(background, name, "b", Takeover()))
	failsWith(t, errorOf(c.Register(background, data, "a", guard)), ErrGuardFailed, ErrNotApplied)
	failsWith(t, errorOf(c.Join(background, data, "a", guard)), ErrGuardFailed, ErrNotApplied)
	failsWith(t, c.Unregister(background, data, guard), ErrGuardFailed, ErrNotApplied)
	equal(t, stateOf(must(c.Whereis(background, data))), "new")

	succeeds(t, c.Unregister(background, data, HasToken(name, successor.Token)))
	failsWith(t, errorOf(c.Whereis(background, data)), ErrNotFound)
}

func TestARejectionSaysWhichGuardOrCommandHasFailed(t *testing.T) {
	c, name := begin(t)
	free := name + "/free"
	must(c.Register(background, name, "a"))
	var rejection *Error

	guards := []Guard{IsAbsent(free), IsAbsent(name)}
	_, err := c.Commit(background, guards, RegisterCommand(free, "a"))
	equal(t, errors.As(err, &rejection), true)
	equal(t, rejection.Guard, name)
	equal(t, rejection.Command, nil)
	contains(t, err, fmt.Sprintf("the name %q has changed", name))

	_, err = c.Commit(background, nil, RegisterCommand(free, "a"), RegisterCommand(name, "b"))
	equal(t, errors.As(err, &rejection), true)
	equal(t, rejection.Guard, "")
	equal(t, rejection.Command != nil && *rejection.Command == 1, true)
	contains(t, err, fmt.Sprintf("commands[1] (register %q)", name))

	// A guarded deletion is a transaction too, but its caller has passed no commands.
	equal(t, errors.As(c.Unregister(background, free, IsAbsent(free)), &rejection), true)
	equal(t, rejection.Command, nil)
}

func TestAMistakeIsExplainedAndNotSent(t *testing.T) {
	t.Parallel()
	link := newLink(t, shared.urls[0])
	c := connect(t, Config{}, link.url)
	ap := connect(t, Config{Mode: AP}, link.url)
	closed := connect(t, Config{}, link.url)
	succeeds(t, closed.Close())
	guarded := JoinCommand("a", "a", IsAbsent("a"))
	register := func(options ...Option) error {
		return errorOf(c.Register(background, "a", "a", options...))
	}

	for advice, err := range map[string]error{
		"the name is empty":       c.Unregister(background, ""),
		"is not UTF-8":            errorOf(c.Join(background, "a", "\xff")),
		"is not a fencing token":  c.Unregister(background, "a", IfToken(Token{})),
		"use a struct or a map":   register(Meta("text")),
		"use only one of":         register(Takeover(), IfAbsent()),
		"only for Lead, Campaign": register(TTL(time.Minute)),
		"such as 10*time.Second":  errorOf(c.NewLease(background, 10)),
		"pass it to Commit":       errorOf(c.Batch(background, guarded)),
		"create a new one":        closed.Unregister(background, "a"),
		"`quorate agent`":         errorOf(ap.NewLease(background, time.Minute)),
		"only in the mode cp":     errorOf(ap.Campaign(background, "a", "a")),
		"set Mode to quorate.CP":  errorOf(ap.KeepJoined(background, "a", "a")),
	} {
		failsWith(t, err, ErrNotApplied)
		contains(t, err, advice)
	}
	equal(t, link.requests.String(), "")
}

func TestH13ConcurrentCallsShareRequestsAndKeepTheirOwnResults(t *testing.T) {
	const callers = 200
	direct, prefix := begin(t)
	must(direct.Register(background, prefix+"/0", "other"))
	// On a slow link, requests overlap however the goroutines are scheduled.
	link := newLink(t, shared.urls[0])
	link.intercept(func(http.ResponseWriter, *message) bool {
		time.Sleep(100 * time.Millisecond)
		return false
	})
	c := connect(t, Config{}, link.url)

	// The servers reject a whole batch with an invalid name, which one of the callers has.
	step := func(call func(name string) error, ofTaken, ofInvalid error) {
		t.Helper()
		errs := make([]error, callers)
		var calls sync.WaitGroup
		for i := range callers {
			name := fmt.Sprint(prefix, "/", i)
			if i == callers/2 {
				name += "\n"
			}
			calls.Add(1)
			go func() {
				defer calls.Done()
				errs[i] = call(name)
			}()
		}
		calls.Wait()
		for i, err := range errs {
			want := map[int]error{0: ofTaken, callers / 2: ofInvalid}[i]
			if !errors.Is(err, want) {
				t.Fatalf("call %d has the error %v, instead of %v", i, err, want)
			}
		}
	}
	owns := func(entry Entry, err error) error {
		if err == nil && entry.Owner != entry.Name {
			return ErrNameTaken
		}
		return err
	}

	malformed := Code("malformed")
	step(func(name string) error {
		return owns(c.Register(background, name, name))
	}, ErrNameTaken, malformed)
	step(func(name string) error {
		entry, err := c.Whereis(background, name)
		entry.Name = name
		return owns(entry, err)
	}, ErrNameTaken, malformed)
	step(func(name string) error { return c.Unregister(background, name) }, nil, malformed)
	step(func(name string) error {
		if _, err := c.Whereis(background, name); !errors.Is(err, ErrNotFound) {
			return fmt.Errorf("the name is not free: %w", err)
		}
		return nil
	}, nil, malformed)

	if link.count("/batch") == 0 || link.count("/lookup") == 0 || link.count("\n") > 3*callers {
		t.Fatalf("the calls have not shared requests:\n%v", &link.requests)
	}
}

func TestH13OnlyABusyClientPrefersTheLeader(t *testing.T) {
	_, name := begin(t)
	// The links play the two roles, so that an election cannot change them.
	var links []*link
	for _, status := range []int{http.StatusTemporaryRedirect, http.StatusOK} {
		link := newLink(t, shared.urls[0])
		link.intercept(func(w http.ResponseWriter, m *message) bool {
			if !m.URL.Query().Has("forward") {
				time.Sleep(20 * time.Millisecond)
				return false
			}
			w.Header().Set("Quorate-Revision", "1")
			respond(status, "{}")(w, m)
			return true
		})
		links = append(links, link)
	}
	follower, leader := links[0], links[1]
	c := connect(t, Config{}, follower.url, leader.url)
	failsWith(t, errorOf(c.Whereis(background, name)), ErrNotFound)
	equal(t, leader.requests.String(), "")

	until(t, "lookups go to the leader", func() bool {
		errs := make(chan error)
		for range 2 * busyCallsMin {
			go func() { errs <- errorOf(c.Whereis(background, name)) }()
		}
		for range 2 * busyCallsMin {
			failsWith(t, <-errs, ErrNotFound)
		}
		return leader.count("/lookup") > 0
	})
}

func TestH13WritesWithTheSameGuardsShareATransactionAndKeepTheirOwnResults(t *testing.T) {
	const callers = 50
	direct, prefix := begin(t)
	lock := must(direct.Register(background, prefix, "a"))
	link := newLink(t, shared.urls[0])
	link.intercept(func(http.ResponseWriter, *message) bool {
		time.Sleep(100 * time.Millisecond)
		return false
	})
	c := connect(t, Config{Timeout: time.Minute}, link.url)

	// writeAll returns how many writes have failed with this error. No other error is allowed.
	writeAll := func(round string, expected error) (failed int) {
		errs := make(chan error)
		for i := range callers {
			go func() {
				name := fmt.Sprint(prefix, round, i)
				entry, err := c.Register(background, name, name, HasToken(prefix, lock.Token))
				if err == nil && entry.Owner != name {
					err = errors.New("another call's entry")
				}
				errs <- err
			}()
		}
		for range callers {
			if err := <-errs; err != nil {
				failsWith(t, err, expected, ErrNotApplied)
				failed++
			}
		}
		return failed
	}

	equal(t, writeAll("/free", ErrNameTaken), 0)
	equal(t, link.count("/batch") > 0, true)
	must(direct.Register(background, prefix+"/taken9", "other"))
	equal(t, writeAll("/taken", ErrNameTaken), 1)
	succeeds(t, direct.Unregister(background, prefix))
	equal(t, writeAll("/late", ErrGuardFailed), callers)
}

func TestH13LookupsAreSentAloneWhileTheyFindLargeMetadata(t *testing.T) {
	direct, name := begin(t)
	must(direct.Register(background, name+"/small", "a"))
	putLarge(t, name+"/large", 1)
	link := newLink(t, shared.urls[0])
	link.intercept(func(http.ResponseWriter, *message) bool {
		time.Sleep(100 * time.Millisecond)
		return false
	})
	c := connect(t, Config{Timeout: time.Minute}, link.url)

	sharesRequests := func(name string) bool {
		const callers = 20
		must(c.Whereis(background, name))
		errs := make(chan error)
		for range callers {
			go func() { errs <- errorOf(c.Whereis(background, name)) }()
		}
		for range callers {
			succeeds(t, <-errs)
		}
		return link.count("/lookup") > 0
	}

	equal(t, sharesRequests(name+"/large"), false)
	equal(t, sharesRequests(name+"/small"), true)
}
