//go:build long

package quorate

import (
	"fmt"
	"net/http"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"
)

// buildWorker builds the worker of the manual, with steps so short that any overlap shows.
func buildWorker(t *testing.T) string {
	source := listing(t, "client.Lead")
	contains(t, source, "time.Second")
	return build(t, strings.Replace(source, "time.Second", "20 * time.Millisecond", 1))
}

// leader returns the index of the server that leads.
func (c *cluster) leader(t *testing.T) int {
	pattern := regexp.MustCompile(`"leader":(\d)`)
	var id []string
	until(t, "a server leads", func() bool {
		id = pattern.FindStringSubmatch(plain("GET", c.urls[0]+"/v1/cluster", ""))
		return id != nil
	})
	return int(id[1][0] - '1')
}

// isolate drops the traffic between one server and the others, until the result is called.
func (c *cluster) isolate(t *testing.T, i int) (heal func()) {
	const dropped = `{"incoming":{"drop":true},"outgoing":{"drop":true}}`
	faults := fmt.Sprintf(`{"peers":{"%d":%s,"%d":%[2]s}}`, (i+1)%3+1, dropped, (i+2)%3+1)
	contains(t, plain("PUT", c.urls[i]+"/v1/faults", faults), "200")
	return func() { contains(t, plain("DELETE", c.urls[i]+"/v1/faults", ""), "20") }
}

func pause(t *testing.T, processes ...*exec.Cmd) (resume func()) {
	signal := func(signal syscall.Signal) {
		for _, process := range processes {
			succeeds(t, process.Process.Signal(signal))
		}
	}
	signal(syscall.SIGSTOP)
	return func() { signal(syscall.SIGCONT) }
}

func TestTwoWorkersNeverWorkAtTheSameTime(t *testing.T) {
	t.Parallel()
	const outage = defaultTTL + 2*time.Second
	path := buildWorker(t)
	servers := ownCluster(t, 3)
	c := connect(t, Config{}, servers.urls...)
	work := newWorkLog(t)

	var workers []*exec.Cmd
	links := map[string][]*link{}
	for _, owner := range []string{"a", "b"} {
		var endpoints []string
		for _, url := range servers.urls {
			link := newLink(t, url)
			links[owner] = append(links[owner], link)
			endpoints = append(endpoints, link.url)
		}
		workers = append(workers, work.startWorker(t, path, owner, Config{}, endpoints...))
	}
	setSilent := func(links []*link, isSilent bool) {
		for _, link := range links {
			link.isSilent.Store(isSilent)
		}
	}
	holder := func() (owner string) {
		until(t, "the name has an owner", func() bool {
			entry, err := c.Whereis(background, "scheduler")
			owner = entry.Owner
			return err == nil
		})
		return owner
	}

	// Each fault returns its end. With a majority, work continues before that.
	for _, fault := range []struct {
		name        string
		hasMajority bool
		begin       func() func()
	}{
		{"the holder is cut off", true, func() func() {
			own := links[holder()]
			setSilent(own, true)
			return func() { setSilent(own, false) }
		}},
		{"the holder is in the minority with the Raft leader", true, func() func() {
			leader := servers.leader(t)
			others := slices.Delete(slices.Clone(links[holder()]), leader, leader+1)
			setSilent(others, true)
			heal := servers.isolate(t, leader)
			return func() {
				heal()
				setSilent(others, false)
			}
		}},
		{"the Raft leader is paused", true, func() func() {
			return pause(t, servers.processes[servers.leader(t)])
		}},
		{"all servers are paused", false, func() func() { return pause(t, servers.processes...) }},
		{"all servers restart", false, func() func() {
			servers.killAll()
			return servers.startAll
		}},
	} {
		work.awaitStep(t, 0)
		fmt.Fprintln(work.file, "fault:", fault.name)
		end := fault.begin()
		time.Sleep(outage)
		if fault.hasMajority {
			work.awaitStep(t, 0)
		} else {
			steps := len(work.tokens())
			time.Sleep(3 * time.Second)
			equal(t, len(work.tokens()), steps)
		}
		end()
		// A worker that is back gets the time to work with an old fencing token.
		time.Sleep(3 * time.Second)
	}

	work.awaitStep(t, 0)
	for _, worker := range workers {
		stopWorker(t, worker)
	}
	equal(t, slices.IsSorted(work.tokens()), true)
	if terms := len(slices.Compact(work.tokens())); terms < 5 {
		t.Fatalf("the faults have caused only %d terms", terms)
	}
}

func TestAPausedWorkersGuardedWriteIsRejected(t *testing.T) {
	t.Parallel()
	path := buildWorker(t)
	servers := ownCluster(t, 3)
	link := newLink(t, servers.urls[0])
	work := newWorkLog(t)
	paused := work.startWorker(t, path, "paused", Config{}, link.url)
	old := work.awaitStep(t, 0)
	work.startWorker(t, path, "successor", Config{}, servers.urls...)

	// The worker is paused after it has checked its context, and before its write has arrived.
	write := receive(t, link.holdBack(http.MethodPut))
	resume := pause(t, paused)
	contains(t, write.URL.Path, "/progress")
	work.awaitStep(t, old)
	contains(t, write.deliver(), "guard_failed")

	resume()
	until(t, "the worker campaigns again", func() bool {
		return strings.Contains(work.String(), "no longer the leader")
	})
	stopWorker(t, paused)
	equal(t, slices.IsSorted(work.tokens()), true)
}
