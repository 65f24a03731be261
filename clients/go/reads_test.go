package quorate

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"reflect"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

const row = "nhx\ta\tb\t1\t\t\t1\t1000\t{}\ta later column\n"

// listServer responds to every request with the parts of a body, and pauses after each.
func listServer(t *testing.T, pause time.Duration, parts ...string) *link {
	l := newLink(t, "")
	l.intercept(func(w http.ResponseWriter, m *message) bool {
		w.Header().Set("Quorate-Revision", "1")
		for _, part := range parts {
			io.WriteString(w, part)
			w.(http.Flusher).Flush()
			sleep(m.Context(), pause)
		}
		return true
	})
	return l
}

func putLarge(t *testing.T, name string, n int) (meta string) {
	meta = fmt.Sprintf(`{"n":%d,"text":"%s"}`, n, strings.Repeat("x", 20_000))
	c := connect(t, Config{}, shared.urls[0])
	must(c.Register(background, name, "a", LargeMeta(json.RawMessage(meta))))
	return meta
}

func TestALargeValueIsWrittenAndListedOnRequest(t *testing.T) {
	c, name := begin(t)
	value := state{strings.Repeat("x", 600_000)}
	_, err := c.Register(background, name, "a", Meta(value))
	failsWith(t, err, ErrNotApplied)
	contains(t, err, "LargeMeta")

	must(c.Register(background, name+"/1", "a", LargeMeta(value), IfAbsent()))
	must(c.Commit(background, nil, RegisterCommand(name+"/2", "a", LargeMeta(value))))
	equal(t, stateOf(must(c.Whereis(background, name+"/1"))) == value.State, true)
	equal(t, must(c.Names(background, name)).Entries[1].MetaOmitted, true)
	listed := must(c.Names(background, name, WithLargeMeta())).Entries[1]
	equal(t, stateOf(listed) == value.State, true)
	equal(t, must(c.Names(background, name)).Entries[1].MetaOmitted, true)
}

func TestAListThatIsCutOffIsReadAgainAndNeverReturned(t *testing.T) {
	t.Parallel()
	whole := listServer(t, 0, row, row, "\n")
	for _, text := range []string{"", row, row[:len(row)-1]} {
		cut := listServer(t, 0, text)
		contains(t, errorOf(connect(t, Config{}, cut.url).Names(background, "")), "cut off")
		list := must(connect(t, Config{}, cut.url, whole.url).Names(background, ""))
		equal(t, len(list.Entries), 2)
	}
}

func TestAPageOfAnOldServerCountsOnlyIfItIsTheLast(t *testing.T) {
	t.Parallel()
	last := listServer(t, 0, `{"names":[{"name":"a"}],"next":null}`)
	equal(t, len(must(connect(t, Config{}, last.url).Names(background, "")).Entries), 1)
	first := listServer(t, 0, `{"names":[{"name":"a"}],"next":"a"}`)
	contains(t, errorOf(connect(t, Config{}, first.url).Names(background, "")), "upgrade")
}

func TestAListMayOutlastTheTimeoutOnlyWhileItArrives(t *testing.T) {
	t.Parallel()
	var parts []string
	for range 50 {
		parts = append(parts, strings.Repeat(row, 2_000))
	}
	slow := listServer(t, 50*time.Millisecond, append(parts, "\n")...)
	other := listServer(t, 0, "\n")
	c := connect(t, Config{Timeout: 2 * time.Second}, slow.url, other.url)
	equal(t, len(must(c.Names(background, "")).Entries), 100_000)
	equal(t, slow.count("names")+other.count("names"), 1)

	c = connect(t, Config{Timeout: 200 * time.Millisecond}, listServer(t, time.Hour, row).url)
	failsWith(t, errorOf(c.Names(background, "")), ErrUnavailable)
}

func TestRowsHaveTheSameEntriesAsJSON(t *testing.T) {
	inBothModes(t, func(t *testing.T, c *Client, name string) {
		must(c.Register(background, name, " \u2028 "))
		meta := Meta(map[string]string{"a": "\t\n"})
		want := []Entry{must(c.Register(background, name, " \u2028 ", meta))}
		want = append(want, must(c.Join(background, name, " a ")))

		names := must(c.Names(background, name)).Entries
		members := must(c.Members(background, name)).Entries
		equal(t, reflect.DeepEqual(append(names, members...), want), true)
		local := must(c.LocalCopy(background, Filter{Names: []string{name}, Groups: []string{name}}))
		equal(t, reflect.DeepEqual(append(local.Names(), local.Members(name)...), want), true)

		bare := must(c.Names(background, name, WithoutMeta())).Entries[0]
		failsWith(t, bare.DecodeMeta(new(any)), ErrMetaOmitted)
		_, err := c.Register(background, name, bare.Owner, Meta(bare.Meta))
		failsWith(t, err, ErrMetaOmitted, ErrNotApplied)
	})
}

func TestATransactionIsOneUpdate(t *testing.T) {
	c, group := begin(t)
	updates := follow(t, c, Filter{Groups: []string{group}})
	equal(t, receive(t, updates), "state")
	must(c.Commit(background, nil, JoinCommand(group, "a"), JoinCommand(group, "b")))
	equal(t, receive(t, updates), "added a added b")
}

func TestALocalCopyFetchesALargeValueOfTheSameRevision(t *testing.T) {
	direct, name := begin(t)
	filter := Filter{Names: []string{name}}
	meta := putLarge(t, name, 1)
	updates := follow(t, direct, filter)
	equal(t, receive(t, updates), "state added a")

	// The first lookup fails, and the third one finds another revision.
	link := newLink(t, shared.urls[0])
	var lookups atomic.Int64
	link.intercept(func(w http.ResponseWriter, m *message) bool {
		if !strings.Contains(m.URL.Path, "/names/") {
			return false
		}
		w.Header().Set("Quorate-Revision", "1")
		switch lookups.Add(1) {
		case 1:
			http.Error(w, `{"status":400,"code":"failed"}`, 400)
		case 3:
			io.WriteString(w, `{"name":"a","meta":{"n":3},"revision":"0"}`)
		default:
			return false
		}
		return true
	})
	local := must(connect(t, Config{}, link.url).LocalCopy(background, filter))
	equal(t, bytes.Equal(local.Names()[0].Meta, []byte(meta)), true)

	changed := local.Changed()
	putLarge(t, name, 2)
	receive(t, changed)
	equal(t, len(local.Names()[0].Meta), 0)
	equal(t, local.Names()[0].MetaOmitted, true)
	equal(t, receive(t, updates), "updated a")
}

func TestALocalCopyOutlastsARejectedAccessToken(t *testing.T) {
	direct, name := begin(t)
	link := newLink(t, shared.urls[0])
	var isRejected atomic.Bool
	link.intercept(func(w http.ResponseWriter, m *message) bool {
		if isRejected.Load() {
			http.Error(w, `{"status":401,"code":"unauthorized"}`, 401)
			return true
		}
		return false
	})
	local := must(connect(t, Config{}, link.url).LocalCopy(background, Filter{Names: []string{name}}))

	isRejected.Store(true)
	link.disconnect()
	until(t, "the copy is rejected", func() bool { return link.count("watch") > 3 || local.Err() != nil })
	succeeds(t, local.Err())
	equal(t, local.IsCurrent(), false)

	must(direct.Register(background, name, "a"))
	isRejected.Store(false)
	until(t, "the copy has caught up", func() bool { return local.IsCurrent() && len(local.Names()) == 1 })
}

func TestC6AHoldersLateWriteDoesNotReplaceItsLaterOne(t *testing.T) {
	_, name := begin(t)
	link := newLink(t, shared.urls[0])
	c := connect(t, Config{}, link.url)
	lock := must(c.Campaign(background, name, "a", TTL(time.Hour)))
	data := name + "/progress"

	for _, guard := range []Guard{HasToken(name, lock.Token()), HasRevision(name, lock.Entry().Revision)} {
		for _, method := range []string{"PUT", "POST"} {
			ctx, cancel := context.WithCancel(background)
			held := link.holdBack(method)
			failed := make(chan error)
			go func() {
				if method == "PUT" {
					failed <- errorOf(c.Register(ctx, data, "a", guard))
				} else {
					failed <- errorOf(c.Commit(ctx, []Guard{guard}, RegisterCommand(data, "a")))
				}
			}()
			late := receive(t, held)
			cancel()
			failsWith(t, receive(t, failed), ErrUnknownOutcome)

			must(c.Register(background, data, "a", Meta(map[string]int{"step": 2}), guard))
			contains(t, late.deliver(), "epoch_stale")
		}
	}

	// A write under another lease keeps that lease's epoch.
	must(must(c.NewLease(background, time.Hour)).Join(background, name, "a", lock.Guard()))
}
