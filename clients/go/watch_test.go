package quorate

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"
)

// follow returns the updates of a watch as text, and ends the watch with the test.
func follow(t *testing.T, c *Client, filter Filter) <-chan string {
	ctx, cancel := context.WithCancel(background)
	t.Cleanup(cancel)
	updates := make(chan string, 100)
	go func() {
		for update, err := range c.Watch(ctx, filter) {
			var words []string
			if err != nil {
				words = append(words, err.Error())
			}
			if update.IsState {
				words = append(words, "state")
			}
			for _, change := range update.Changes {
				entry := change.Entry
				words = append(words, string(change.Kind), entry.Owner+entry.Member)
			}
			updates <- strings.Join(words, " ")
		}
	}()
	return updates
}

func TestAWatchReportsTheStateAndThenEachChange(t *testing.T) {
	inBothModes(t, func(t *testing.T, c *Client, name string) {
		must(c.Register(background, name, "a"))
		updates := follow(t, c, Filter{Names: []string{name}, Groups: []string{name}})
		equal(t, receive(t, updates), "state added a")

		must(c.Register(background, name+"/other", "x"))
		must(c.Register(background, name, "b", Takeover()))
		must(c.Join(background, name, "c"))
		succeeds(t, c.Leave(background, name, "c"))
		succeeds(t, c.Unregister(background, name))
		for _, want := range []string{"updated b", "added c", "removed c", "removed b"} {
			equal(t, receive(t, updates), want)
		}
	})
}

func TestAWatchEndsWithItsLoopOrItsContext(t *testing.T) {
	c, name := begin(t)
	filter := Filter{Names: []string{name}}
	for update, err := range c.Watch(background, filter) {
		succeeds(t, err)
		equal(t, update.IsState && len(update.Changes) == 0, true)
		break
	}

	ctx, cancel := context.WithCancel(background)
	defer cancel()
	var last error
	for _, last = range c.Watch(ctx, filter) {
		cancel()
	}
	failsWith(t, last, context.Canceled)
}

func TestAWatchLeavesASilentServerAndMissesNoChange(t *testing.T) {
	direct, group := begin(t)
	first := newLink(t, shared.urls[0])
	c := connect(t, Config{}, first.url, shared.urls[1])
	updates := follow(t, c, Filter{Groups: []string{group}})
	equal(t, receive(t, updates), "state")
	must(direct.Join(background, group, "a"))
	equal(t, receive(t, updates), "added a")

	first.isSilent.Store(true)
	must(direct.Join(background, group, "b"))
	succeeds(t, direct.Leave(background, group, "b"))
	equal(t, receive(t, updates), "added b")
	equal(t, receive(t, updates), "removed b")
}

func TestAWatchThatHasMissedChangesReportsTheDifferences(t *testing.T) {
	direct, group := begin(t)
	must(direct.Batch(background, JoinCommand(group, "kept"), JoinCommand(group, "old")))
	first := newLink(t, shared.urls[0])
	second := newLink(t, shared.urls[1])
	second.intercept(func(w http.ResponseWriter, m *message) bool {
		resumes := m.Header.Get("Last-Event-ID") != ""
		if resumes {
			fmt.Fprint(w, "event: resync\ndata: {}\n\n")
		}
		return resumes
	})
	c := connect(t, Config{}, first.url, second.url)
	updates := follow(t, c, Filter{Groups: []string{group}})
	equal(t, receive(t, updates), "state added kept added old")

	first.isSilent.Store(true)
	must(direct.Batch(background, JoinCommand(group, "new"), LeaveCommand(group, "old")))
	equal(t, receive(t, updates), "state added new removed old")
}

func TestALocalCopyFollowsTheRegistryAndOutlastsAnOutage(t *testing.T) {
	direct, name := begin(t)
	must(direct.Register(background, name+"/b", "b"))
	link := newLink(t, shared.urls[0])
	c := connect(t, Config{Timeout: 2 * time.Second}, link.url)
	filter := Filter{NamePrefixes: []string{name}, Groups: []string{name}}
	local := must(c.LocalCopy(background, filter))
	equal(t, len(local.Names()), 1)
	until(t, "the copy is current", local.IsCurrent)

	changed := local.Changed()
	must(direct.Register(background, name+"/a", "a"))
	receive(t, changed)
	equal(t, local.Names()[0].Owner, "a")

	link.isSilent.Store(true)
	succeeds(t, direct.Unregister(background, name+"/a"))
	must(direct.Join(background, name, "member"))
	until(t, "the copy is behind", func() bool { return !local.IsCurrent() })
	equal(t, len(local.Names()), 2)

	link.isSilent.Store(false)
	until(t, "the copy has caught up", func() bool { return len(local.Members(name)) == 1 })
	_, isListed := local.Whereis(name + "/a")
	equal(t, isListed, false)

	changed = local.Changed()
	local.Close()
	receive(t, changed)
	failsWith(t, local.Err(), ErrClosed)
}

func TestH4OnlyASureServerRemovesAMissingMember(t *testing.T) {
	t.Parallel()
	servers := ownCluster(t, 2)
	c := connect(t, Config{Mode: AP}, servers.urls[0])
	must(c.Join(background, "web", "old"))
	local := must(c.LocalCopy(background, Filter{}))

	servers.killAll()
	servers.startAll()
	must(c.Join(background, "web", "new"))
	until(t, "the copy has the new member", func() bool {
		return local.Members("web")[0].Member == "new"
	})
	equal(t, len(local.Members("web")), 2)
	equal(t, local.IsCurrent(), false)
	equal(t, must(c.Members(background, "web")).Sure, false)

	until(t, "the copy has dropped the old one", func() bool {
		return len(local.Members("web")) == 1
	})
	equal(t, must(c.Members(background, "web")).Sure, true)
}

func TestH4ReadsAndWatchesPreferASureServer(t *testing.T) {
	_, group := begin(t)
	sure := connect(t, Config{Mode: AP}, shared.urls[0])
	must(sure.Join(background, group, "a"))
	until(t, "a server is sure", func() bool { return must(sure.Members(background, group)).Sure })

	// A server whose only peer is down stays unsure.
	lone := ownCluster(t, 2)
	lone.kill(1)
	endpoints := []string{lone.urls[0], shared.urls[0]}
	reader := connect(t, Config{Mode: AP}, endpoints...)
	until(t, "a list is sure", func() bool {
		list := must(reader.Members(background, group))
		equal(t, len(list.Entries) == 1, list.Sure)
		return list.Sure
	})

	c := connect(t, Config{Mode: AP}, endpoints...)
	updates := follow(t, c, Filter{Groups: []string{group}})
	equal(t, receive(t, updates), "state")
	equal(t, receive(t, updates), "state added a")
}
