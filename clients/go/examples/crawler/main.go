// Crawler is one worker of a pool that crawls 12 partitions, with at most 4 fetches at a time in
// the whole pool. Each partition continues from its checkpoint, at whichever worker has it.
//
//	QUORATE_ENDPOINTS=127.0.0.1:7401 go run ./examples/crawler
//	quorate register crawl/config --owner config --meta '{"delay_ms":200}'
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"

	"quorate"
)

// registry has the calls of a client that the handler makes, so that a unit test can replace them.
type registry interface {
	Whereis(context.Context, string, ...quorate.ReadOption) (quorate.Entry, error)
	Register(context.Context, string, string, ...quorate.Option) (quorate.Entry, error)
	Acquire(context.Context, string, string, int, ...quorate.Option) (*quorate.Held, error)
}

type crawler struct {
	registry
	worker string
	fetch  func(ctx context.Context, partition, page int) error
}

func (c crawler) handle(ctx context.Context, shard *quorate.Shard) error {
	name := fmt.Sprint("crawl/checkpoints/", shard.Index)
	var checkpoint struct {
		Page int `json:"page"`
	}
	entry, err := c.Whereis(ctx, name)
	if err == nil {
		err = entry.DecodeMeta(&checkpoint)
	} else if errors.Is(err, quorate.ErrNotFound) {
		err = nil
	}

	for err == nil && ctx.Err() == nil {
		var permit *quorate.Held
		if permit, err = c.Acquire(ctx, "crawl/fetches", c.worker, 4); err != nil {
			break
		}
		fetching, cancel := context.WithCancel(permit.Context())
		detach := context.AfterFunc(ctx, cancel)
		fetchErr := c.fetch(fetching, shard.Index, checkpoint.Page)
		detach()
		permit.Release(shard.Owned())
		if fetchErr == nil {
			// During a handover, ctx has ended, but the shard is still owned.
			checkpoint.Page++
			meta := quorate.Meta(checkpoint)
			_, err = c.Register(shard.Owned(), name, "crawl", meta, shard.Guard())
		}
		if errors.Is(err, quorate.ErrUnavailable) {
			err = nil // The next checkpoint makes up for this one.
		}
	}
	return err
}

func main() {
	ctx, _ := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	client, err := quorate.New(quorate.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	configs, err := client.LocalCopy(ctx, quorate.Filter{Names: []string{"crawl/config"}})
	if err != nil {
		log.Fatal(err)
	}

	fetch := func(ctx context.Context, partition, page int) error {
		config := map[string]time.Duration{"delay_ms": 1000}
		if entry, ok := configs.Whereis("crawl/config"); ok {
			entry.DecodeMeta(&config)
		}
		log.Printf("fetching page %d of partition %d in %d ms", page, partition, config["delay_ms"])
		select {
		case <-time.After(config["delay_ms"] * time.Millisecond): // Download the page here.
		case <-ctx.Done():
		}
		return ctx.Err()
	}
	host, _ := os.Hostname()
	pool := quorate.Pool{Name: "crawl", Shards: 12, Worker: host}
	if err := client.RunShards(ctx, pool, crawler{client, host, fetch}.handle); err != nil {
		log.Fatal(err)
	}
}
