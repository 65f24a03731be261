package main

import (
	"context"
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"quorate"
	"quorate/quoratetest"
)

// fakeRegistry has a checkpoint at page 7, and grants every permit.
type fakeRegistry struct {
	guard   quorate.Guard
	permits []*quorate.Fake
	saves   int
}

func (r *fakeRegistry) Whereis(
	context.Context, string, ...quorate.ReadOption,
) (quorate.Entry, error) {
	return quorate.Entry{Meta: json.RawMessage(`{"page":7}`)}, nil
}

func (r *fakeRegistry) Register(
	ctx context.Context, _, _ string, options ...quorate.Option,
) (quorate.Entry, error) {
	if ctx.Err() == nil && slices.Contains(options, quorate.Option(r.guard)) {
		r.saves++
	}
	return quorate.Entry{}, context.Cause(ctx)
}

func (r *fakeRegistry) Acquire(
	_ context.Context, name, _ string, _ int, _ ...quorate.Option,
) (*quorate.Held, error) {
	permit := quorate.NewFake(name, 1)
	r.permits = append(r.permits, permit)
	return permit.Held, nil
}

func TestTheHandlerStopsWithItsShard(t *testing.T) {
	for name, test := range map[string]struct {
		end   func(*quorate.Fake)
		saves int
	}{
		"a lost shard saves nothing more":   {(*quorate.Fake).Lose, 2},
		"a shard that moves saves its page": {(*quorate.Fake).Yield, 3},
	} {
		t.Run(name, func(t *testing.T) {
			shard := quorate.NewFake("crawl/shards/3", 42)
			registry := &fakeRegistry{guard: shard.Guard()}
			var pages []int
			fetch := func(_ context.Context, _, page int) error {
				if pages = append(pages, page); page == 9 {
					test.end(shard)
				}
				return nil
			}

			worker := crawler{registry, "test", fetch}
			worker.handle(shard.Context(), &quorate.Shard{Index: 3, Held: shard.Held})

			if !slices.Equal(pages, []int{7, 8, 9}) || registry.saves != test.saves {
				t.Errorf("it has fetched %v, and saved %d checkpoints", pages, registry.saves)
			}
			for _, permit := range registry.permits {
				if !errors.Is(context.Cause(permit.Context()), quorate.ErrReleased) {
					t.Error("a permit was not released")
				}
			}
		})
	}
}

// TestMain lets the test's own program act as the crawler.
func TestMain(m *testing.M) {
	if os.Getenv("RUN_CRAWLER") != "" {
		main()
		return
	}
	m.Run()
}

func TestTheCrawlerIsShortAndContinuesAfterADeploy(t *testing.T) {
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	source, err := os.ReadFile("main.go")
	check(err)
	if lines := strings.Count(string(source), "\n"); lines >= 100 {
		t.Errorf("the crawler has %d lines", lines)
	}

	server := quoratetest.Start(t)
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	config := quorate.Meta(map[string]int{"delay_ms": 5})
	_, err = server.Client.Register(ctx, "crawl/config", "config", config)
	check(err)

	// One watch sees every checkpoint of both releases.
	start := func(log *strings.Builder) *exec.Cmd {
		crawler := exec.CommandContext(ctx, os.Args[0])
		crawler.Env = []string{"RUN_CRAWLER=1", "QUORATE_ENDPOINTS=" + server.Endpoint}
		crawler.Stderr = log
		check(crawler.Start())
		return crawler
	}
	var crawler *exec.Cmd
	var log strings.Builder
	pages := map[string]int{}
	advanced := map[string]bool{}
	releases := 0
	filter := quorate.Filter{NamePrefixes: []string{"crawl/checkpoints/"}}
	for update, err := range server.Client.Watch(ctx, filter) {
		check(err)
		for _, change := range update.Changes {
			var checkpoint struct{ Page int }
			check(change.Entry.DecodeMeta(&checkpoint))
			name := change.Entry.Name
			if checkpoint.Page <= pages[name] {
				t.Fatalf("%s went from page %d to %d", name, pages[name], checkpoint.Page)
			}
			pages[name] = checkpoint.Page
			advanced[name] = true
		}

		if len(advanced) == 12 {
			check(crawler.Process.Signal(syscall.SIGTERM))
			check(crawler.Wait())
			crawler = nil
			clear(advanced)
			if releases++; releases == 2 {
				break
			}
		}
		if crawler == nil {
			crawler = start(&log)
		}
	}

	if !strings.Contains(log.String(), "in 5 ms") {
		t.Errorf("the configuration was not used:\n%s", &log)
	}
	shards, err := server.Client.Names(ctx, "crawl/shards/")
	check(err)
	if len(shards.Entries) > 0 {
		t.Errorf("the shards were not released: %v", shards.Entries)
	}
}
