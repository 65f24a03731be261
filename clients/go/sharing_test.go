package quorate

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

func sharedWatches(c *Client) int {
	s := c.servers.ring()[0]
	s.sharedMu.Lock()
	defer s.sharedMu.Unlock()
	if s.shared == nil {
		return 0
	}
	return len(s.shared.watches)
}

func TestM4WatchesGetEveryChangeThroughMovesAndBreaks(t *testing.T) {
	for _, row := range []struct {
		mode     Mode
		canShare bool
	}{{CP, true}, {AP, true}, {CP, false}} {
		t.Run(fmt.Sprint(row), func(t *testing.T) {
			name := uniqueName()
			direct := connect(t, Config{Mode: row.mode, Timeout: time.Minute}, shared.urls[0])
			link := newLink(t, shared.urls[0])
			link.intercept(func(w http.ResponseWriter, m *message) bool {
				isUnknown := !row.canShare && strings.Contains(m.URL.Path, "/streams/")
				if isUnknown {
					respond(404, "")(w, m)
				}
				return isUnknown
			})
			c := connect(t, Config{Mode: row.mode, Timeout: time.Minute}, link.url)

			var watches []<-chan string
			for i := range 20 {
				filter := Filter{Names: []string{name, fmt.Sprint(name, "/", i)}}
				watches = append(watches, follow(t, c, filter))
				equal(t, receive(t, watches[i]), "state")
			}
			must(direct.Register(background, name, "all"))
			must(direct.Register(background, name+"/19", "last"))
			for _, watch := range watches {
				equal(t, receive(t, watch), "added all")
			}
			equal(t, receive(t, watches[19]), "added last")
			equal(t, sharedWatches(c), map[bool]int{true: 20 - ownStreamsMax}[row.canShare])

			link.disconnect()
			must(direct.Register(background, name, "next", Takeover()))
			for _, watch := range watches {
				contains(t, receive(t, watch), "updated next")
			}
		})
	}
}

func TestM4AWatchThatIsNotReadDelaysNoOtherAndMissesNothing(t *testing.T) {
	_, name := begin(t)
	link := newLink(t, shared.urls[0])
	c := connect(t, Config{Timeout: time.Minute}, link.url)
	var fast <-chan string
	for range ownStreamsMax + 1 {
		fast = follow(t, c, Filter{NamePrefixes: []string{name}})
		receive(t, fast)
	}
	// Two moves at the same time would share a request.
	until(t, "the fast watch has moved", func() bool { return link.count("POST") == 1 })

	var isPaused atomic.Bool
	slow := make(chan string, 100)
	ctx, cancel := context.WithCancel(background)
	defer cancel()
	go func() {
		for update, err := range c.Watch(ctx, Filter{NamePrefixes: []string{name}}) {
			for err == nil && isPaused.Load() {
				time.Sleep(10 * time.Millisecond)
			}
			for _, change := range update.Changes {
				slow <- change.Entry.Owner
			}
		}
	}()
	until(t, "both watches have moved", func() bool { return link.count("POST") == 2 })

	isPaused.Store(true)
	large := Meta(state{strings.Repeat("x", 16_000)})
	for i := range 80 {
		must(c.Register(background, fmt.Sprint(name, i), fmt.Sprint(i), large))
		equal(t, receive(t, fast), fmt.Sprint("added ", i))
	}
	until(t, "the slow watch is removed", func() bool { return link.count("POST") >= 3 })

	isPaused.Store(false)
	for i := range 80 {
		equal(t, receive(t, slow), fmt.Sprint(i))
	}
	equal(t, sharedWatches(c), 1)
}
