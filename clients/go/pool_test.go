//go:build long

package quorate

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
)

// progress follows every change of the crawler's checkpoints.
type progress struct {
	mu    sync.Mutex
	pages map[string]int
	saves int
}

// followCheckpoints fails the test if a checkpoint goes back.
func followCheckpoints(t *testing.T, c *Client) *progress {
	p := &progress{pages: map[string]int{}}
	ctx, cancel := context.WithCancel(background)
	stopped := make(chan struct{})
	t.Cleanup(func() {
		cancel()
		<-stopped
	})

	go func() {
		defer close(stopped)
		filter := Filter{NamePrefixes: []string{"crawl/checkpoints/"}}
		for update, err := range c.Watch(ctx, filter) {
			if ctx.Err() == nil && (err != nil || (update.IsState && p.saves > 0)) {
				t.Errorf("the watch has missed checkpoints: %v", err)
			}

			p.mu.Lock()
			for _, change := range update.Changes {
				var checkpoint struct{ Page int }
				must(0, change.Entry.DecodeMeta(&checkpoint))
				if name := change.Entry.Name; checkpoint.Page <= p.pages[name] {
					t.Errorf("%s went back from %d to %d", name, p.pages[name], checkpoint.Page)
				}
				p.pages[change.Entry.Name] = checkpoint.Page
				p.saves++
			}
			p.mu.Unlock()
		}
	}()
	return p
}

// awaitAll waits until each partition has advanced by several pages.
func (p *progress) awaitAll(t *testing.T) {
	t.Helper()
	p.mu.Lock()
	before := maps.Clone(p.pages)
	p.mu.Unlock()

	until(t, "all partitions advance", func() bool {
		p.mu.Lock()
		defer p.mu.Unlock()
		for name, page := range p.pages {
			if page < before[name]+3 {
				return false
			}
		}
		return len(p.pages) == 12
	})
}

func TestNoCheckpointOfAPoolOfGoAndPythonWorkersGoesBack(t *testing.T) {
	t.Parallel()
	crawler := build(t, string(must(os.ReadFile("examples/crawler/main.go"))))
	servers := ownCluster(t, 3)
	c := connect(t, Config{}, servers.urls...)
	must(c.Register(background, "crawl/config", "config", Meta(map[string]int{"delay_ms": 100})))
	checkpoints := followCheckpoints(t, c)
	work := newWorkLog(t)

	// Even workers are in Go, and odd ones in Python.
	workers := make([]*exec.Cmd, 4)
	links := make([]*link, len(workers))
	start := func(i int) {
		worker := exec.Command(crawler)
		if i%2 == 1 {
			worker = exec.Command("python3", "-B", "testdata/crawler.py")
		}
		links[i] = newLink(t, servers.urls[i%3])
		worker.Env = append(os.Environ(), "PYTHONPATH=../python", "QUORATE_ENDPOINTS="+links[i].url)
		worker.Stderr = work.file
		succeeds(t, worker.Start())
		t.Cleanup(func() {
			worker.Process.Kill()
			worker.Wait()
		})
		workers[i] = worker
	}
	settle := func(event string) {
		fmt.Fprintln(work.file, "after:", event)
		until(t, "each worker has 3 shards after "+event, func() bool {
			shares := map[string]int{}
			for _, shard := range must(c.Names(background, "crawl/shards/")).Entries {
				shares[shard.Owner]++
			}
			return slices.Equal(slices.Collect(maps.Values(shares)), []int{3, 3, 3, 3})
		})
		checkpoints.awaitAll(t)
	}
	for i := range workers {
		start(i)
	}
	settle("the start")

	for i := range 2 {
		succeeds(t, workers[i].Process.Kill())
		start(i)
		settle("a kill")

		// The worker is paused with a checkpoint on its way, which arrives after later ones.
		late := make(chan *message, 1)
		links[i].intercept(func(_ http.ResponseWriter, m *message) bool {
			if m.Method != http.MethodPut || !strings.Contains(m.URL.Path, "/checkpoints/") {
				return false
			}
			links[i].fault.Store(nil)
			select {
			case late <- m:
			default:
			}
			<-m.Context().Done()
			return true
		})
		write := receive(t, late)
		resume := pause(t, workers[i])
		checkpoints.awaitAll(t)
		rejection := write.deliver()
		equal(t, strings.Contains(rejection, "not_applied"), true)
		resume()
		settle("a pause")

		for _, shard := range must(c.Names(background, "crawl/shards/")).Entries {
			url := servers.urls[0] + "/v1/cp/" + shard.key().path() + "/yield?timeout_ms=30000"
			contains(t, plain("POST", url, ""), "202")
		}
		time.Sleep(keepAlivePeriodMax)
		settle("a yield of all shards")
	}

	for i := range workers {
		stopWorker(t, workers[i])
		start(i)
		settle("a deploy")
	}
	for _, worker := range workers {
		stopWorker(t, worker)
	}
	equal(t, len(must(c.Names(background, "crawl/shards/")).Entries), 0)

	checkpoints.mu.Lock()
	defer checkpoints.mu.Unlock()
	t.Log(checkpoints.saves, "checkpoints")
}
