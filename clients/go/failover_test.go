package quorate

import (
	"context"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"
)

// onWrite makes a link pass each PUT to a function instead of its server.
func onWrite(l *link, handle func(http.ResponseWriter, *message)) {
	l.intercept(func(w http.ResponseWriter, m *message) bool {
		if m.Method == http.MethodPut {
			handle(w, m)
		}
		return m.Method == http.MethodPut
	})
}

func respond(status int, body string) func(http.ResponseWriter, *message) {
	return func(w http.ResponseWriter, _ *message) {
		w.WriteHeader(status)
		w.Write([]byte(body))
	}
}

func TestC3AWriteIsSentAgainOnlyIfItWasCertainlyNotApplied(t *testing.T) {
	t.Parallel()
	const notApplied = `{"status":503,"code":"no_leader","outcome":"not_applied"}`
	const unknown = `{"status":504,"code":"no_leader","outcome":"unknown"}`
	for fault, row := range map[string]struct {
		handle  func(http.ResponseWriter, *message)
		outcome error
	}{
		"not applied":       {respond(503, notApplied), nil},
		"unknown":           {respond(504, unknown), ErrUnknownOutcome},
		"a proxy's error":   {respond(503, "no backend"), ErrUnknownOutcome},
		"a proxy's success": {respond(200, "{}"), ErrUnknownOutcome},
		"a broken connection": {
			func(http.ResponseWriter, *message) { panic(http.ErrAbortHandler) }, ErrUnknownOutcome,
		},
		"no response": {
			func(_ http.ResponseWriter, m *message) { <-m.Context().Done() }, ErrUnknownOutcome,
		},
	} {
		t.Run(fault, func(t *testing.T) {
			_, name := begin(t)
			first := newLink(t, shared.urls[0])
			second := newLink(t, shared.urls[1])
			onWrite(first, row.handle)
			c := connect(t, Config{Timeout: 4 * time.Second}, first.url, second.url)

			_, err := c.Register(background, name, "a")
			equal(t, first.count("PUT"), 1)
			if row.outcome == nil {
				succeeds(t, err)
			} else {
				failsWith(t, err, row.outcome)
				equal(t, second.count("PUT"), 0)
			}
		})
	}
}

func TestAWriteThatReachesNoServerIsNotApplied(t *testing.T) {
	_, name := begin(t)
	silent := newLink(t, "")
	silent.isSilent.Store(true)
	c := connect(t, Config{Timeout: 3 * time.Second}, reserveAddress(), silent.url)
	_, err := c.Register(background, name, "a")
	failsWith(t, err, ErrNotApplied, ErrUnavailable)
	contains(t, err, "connection refused")
	failsWith(t, errorOf(c.Whereis(background, name)), ErrUnavailable)
}

func TestALaterRejectionDoesNotHideAnUnknownOutcome(t *testing.T) {
	direct, name := begin(t)
	must(direct.Register(background, name, "other"))
	first := newLink(t, shared.urls[0])
	onWrite(first, respond(502, ""))
	lease := must(connect(t, Config{}, first.url, shared.urls[1]).NewLease(background, time.Minute))
	failsWith(t, errorOf(lease.Register(background, name, "a")), ErrNameTaken, ErrUnknownOutcome)
}

func TestAJoinIsNotAppliedIfOnlyItsLeaseHasAnUnknownOutcome(t *testing.T) {
	_, name := begin(t)
	link := newLink(t, shared.urls[0])
	link.intercept(func(w http.ResponseWriter, m *message) bool {
		respond(502, "")(w, m)
		return true
	})
	c := connect(t, Config{Timeout: time.Second}, link.url)

	failsWith(t, errorOf(c.NewLease(background, time.Minute)), ErrUnknownOutcome)
	ctx, cancel := context.WithTimeout(background, time.Second)
	defer cancel()
	failsWith(t, errorOf(c.KeepJoined(ctx, name, "a")), ErrNotApplied, ErrUnavailable)
	equal(t, link.count("PUT"), 0)
}

func TestACallEndsWithItsContext(t *testing.T) {
	_, name := begin(t)
	link := newLink(t, shared.urls[0])
	c := connect(t, Config{Timeout: time.Hour}, link.url)
	held := link.holdBack(http.MethodPut)
	ctx, cancel := context.WithCancel(background)
	result := make(chan error)
	go func() { result <- errorOf(c.Register(ctx, name, "a")) }()
	receive(t, held)
	cancel()
	failsWith(t, receive(t, result), context.Canceled, ErrUnknownOutcome)
	failsWith(t, errorOf(c.Register(ctx, name, "a")), context.Canceled, ErrNotApplied)

	link.isSilent.Store(true)
	ctx, cancel = context.WithTimeout(background, 200*time.Millisecond)
	defer cancel()
	go func() { result <- errorOf(c.Whereis(ctx, name)) }()
	failsWith(t, receive(t, result), context.DeadlineExceeded, ErrUnavailable)
}

func TestH10ACallWaitsForOnlyOneSilentServer(t *testing.T) {
	t.Parallel()
	for call, send := range map[string]func(*Client, string) error{
		"read": func(c *Client, name string) error { return errorOf(c.Names(background, name)) },
		"write": func(c *Client, name string) error {
			return errorOf(c.Join(background, name, "a"))
		},
	} {
		t.Run(call, func(t *testing.T) {
			_, name := begin(t)
			var silent []*link
			var endpoints []string
			for i := range 3 {
				silent = append(silent, newLink(t, ""))
				silent[i].isSilent.Store(true)
				endpoints = append(endpoints, silent[i].url)
			}

			c := connect(t, Config{Timeout: 6 * time.Second}, append(endpoints, shared.urls...)...)
			succeeds(t, send(c, name))
			equal(t, silent[1].count("/v1/")+silent[2].count("/v1/"), 0)

			asked := silent[0].count("\n")
			succeeds(t, send(c, name))
			equal(t, silent[0].count("\n"), asked)
		})
	}
}

func TestH10ASlowResponseStillCounts(t *testing.T) {
	direct, name := begin(t)
	must(direct.Register(background, name, "a"))
	slow := newLink(t, shared.urls[0])
	silent := newLink(t, "")
	silent.isSilent.Store(true)
	slow.intercept(func(http.ResponseWriter, *message) bool {
		return !eventually(func() bool { return silent.count("/v1/") > 0 })
	})

	c := connect(t, Config{Timeout: 6 * time.Second}, slow.url, silent.url)
	equal(t, must(c.Whereis(background, name)).Owner, "a")
	equal(t, slow.count("/v1/"), 1)
}

func TestAHostNameIsResolvedAndItsAddressesAreKept(t *testing.T) {
	_, name := begin(t)
	c := connect(t, Config{}, strings.Replace(shared.urls[0], "127.0.0.1", "localhost", 1))
	must(c.Register(background, name, "a"))
	until(t, "the client has the address", func() bool {
		return slices.ContainsFunc(c.servers.ring(), func(s *server) bool {
			return "http://"+s.address == shared.urls[0]
		})
	})

	// This is the result of a lookup that has failed.
	addresses := c.servers.ring()
	addresses[0].setAddresses(nil)
	equal(t, slices.Equal(c.servers.ring(), addresses), true)
	equal(t, must(c.Whereis(background, name)).Owner, "a")
}

func TestC6ALateAttemptNeverUndoesALaterWrite(t *testing.T) {
	direct, name := begin(t)
	first := newLink(t, shared.urls[0])
	c := connect(t, Config{Timeout: 4 * time.Second}, first.url, shared.urls[1])
	lease := must(c.NewLease(background, time.Minute))

	held := first.holdBack(http.MethodPut)
	must(lease.Join(background, name, "a", Meta(state{"up"})))
	member := must(lease.Join(background, name, "a", Meta(state{"draining"})))
	late := receive(t, held)
	contains(t, late.deliver(), "epoch_stale")
	equal(t, stateOf(must(direct.Member(background, name, "a"))), "draining")

	succeeds(t, member.Release(background))
	contains(t, late.deliver(), "epoch_stale")
	failsWith(t, errorOf(direct.Member(background, name, "a")), ErrNotFound)
}

func TestC6AWriteWithAStaleEpochIsSentAgain(t *testing.T) {
	c, name := begin(t)
	lease := must(c.NewLease(background, time.Minute))
	lease.epochs.raiseTo(5)
	must(lease.Join(background, name, "a"))

	lease.epochs.epoch.Store(0)
	must(lease.Join(background, name, "b"))
	equal(t, lease.epochs.epoch.Load(), 5)
}

func TestALeaseNeedsAClusterThatEnforcesEpochs(t *testing.T) {
	t.Parallel()
	old := newLink(t, "")
	old.intercept(func(w http.ResponseWriter, _ *message) bool {
		w.Header().Set("Quorate-Revision", "1")
		w.Write([]byte(`{"lease":"a"}`))
		return true
	})
	_, err := connect(t, Config{}, old.url).Campaign(background, "a", "a")
	contains(t, err, "`quorate cluster upgrade`")
}

func TestH10ASilentServerIsLeftLongBeforeItsShareEnds(t *testing.T) {
	for kind, call := range map[string]func(c *Client, entry Entry) error{
		"read": func(c *Client, entry Entry) error { return errorOf(c.Whereis(background, entry.Name)) },
		"write": func(c *Client, entry Entry) error {
			return c.Unregister(background, entry.Name, IfToken(entry.Token))
		},
	} {
		t.Run(kind, func(t *testing.T) {
			_, name := begin(t)
			first := newLink(t, shared.urls[0])
			c := connect(t, Config{Timeout: time.Hour}, first.url, shared.urls[1])
			entry := must(c.Register(background, name, "a"))

			first.isSilent.Store(true)
			result := make(chan error)
			go func() { result <- call(c, entry) }()
			succeeds(t, receive(t, result))
		})
	}
}
