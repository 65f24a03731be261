// The Go program. `Role` in programs.rs describes what it does.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"quorate"
)

var (
	ctx    = context.Background()
	name   = os.Getenv("HOLDERS_NAME")
	worker = os.Getenv("HOLDERS_WORKER")
	ttl    = time.Duration(must(strconv.Atoi(os.Getenv("HOLDERS_TTL")))) * time.Second
	count  = must(strconv.Atoi(os.Getenv("HOLDERS_COUNT")))
	file   = must(os.OpenFile(os.Getenv("HOLDERS_FILE"), os.O_WRONLY|os.O_APPEND, 0))
	input  = bufio.NewScanner(os.Stdin)
)

func main() {
	map[string]func(*quorate.Client){
		"Election":  lead,
		"Semaphore": holdPermits,
		"Shards":    ownShards,
		"Member":    stayMember,
		"Crowd":     joinAndLeave,
		"Reader":    read,
		"Lister":    list,
		"Writer":    writeName,
		"Updater":   update,
		"Rewriter":  rewriteAll,
	}[os.Getenv("HOLDERS_ROLE")](newClient())

	// A program that exits is started again.
	for input.Scan() {
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func newClient() *quorate.Client {
	return must(quorate.New(quorate.Config{Mode: quorate.Mode(os.Getenv("QUORATE_MODE"))}))
}

func record(resource string, value any) {
	must(fmt.Fprintln(file, resource, value, worker))
}

func state(text string) map[string]string {
	return map[string]string{"state": text}
}

func lead(client *quorate.Client) {
	panic(client.Lead(ctx, name, worker, func(ctx context.Context, leader *quorate.Held) error {
		for ; ctx.Err() == nil; time.Sleep(20 * time.Millisecond) {
			record(name, leader.Token())
		}
		return nil
	}, quorate.TTL(ttl)))
}

// exitAfter runs work with a context that ends at SIGTERM, and then ends the program.
func exitAfter(client *quorate.Client, work func(running context.Context)) {
	running, _ := signal.NotifyContext(ctx, syscall.SIGTERM)
	work(running)
	client.Close()
	os.Exit(0)
}

func holdPermits(client *quorate.Client) {
	limit := must(strconv.Atoi(os.Getenv("HOLDERS_LIMIT")))
	steps := must(strconv.Atoi(os.Getenv("HOLDERS_STEPS")))
	exitAfter(client, func(running context.Context) {
		for {
			permit, err := client.Acquire(running, name, worker, limit, quorate.TTL(ttl))
			if err != nil && running.Err() != nil {
				return
			}
			held := must(permit, err).Context()
			for step := 0; step < steps && running.Err() == nil && held.Err() == nil; step++ {
				record(name, permit.Token())
				time.Sleep(20 * time.Millisecond)
			}
			permit.Release(ctx)
		}
	})
}

func ownShards(client *quorate.Client) {
	behaviour := os.Getenv("HOLDERS_BEHAVIOUR")
	handle := func(ctx context.Context, shard *quorate.Shard) error {
		if behaviour == "Fails" {
			return errors.New("the database password is wrong")
		}
		for ; behaviour == "Hangs" || ctx.Err() == nil; time.Sleep(50 * time.Millisecond) {
			record(strconv.Itoa(shard.Index), shard.Token())
		}
		return nil
	}
	exitAfter(client, func(running context.Context) {
		pool := quorate.Pool{Name: name, Shards: count, Worker: worker, TTL: ttl}
		must(0, client.RunShards(running, pool, handle))
	})
}

func stayMember(client *quorate.Client) {
	member := must(client.KeepJoined(ctx, name, worker, quorate.TTL(ttl)))
	for input.Scan() {
		// After an unknown outcome, the client keeps trying.
		err := member.SetMeta(ctx, state(input.Text()))
		if !errors.Is(err, quorate.ErrUnknownOutcome) {
			must(0, err)
		}
	}
}

func joinAndLeave(client *quorate.Client) {
	const joiners = 16
	leave := make(chan struct{})
	for first := range joiners {
		go func() {
			for id := first; id < count; id += joiners {
				member := must(client.KeepJoined(ctx, name, strconv.Itoa(id), quorate.TTL(ttl)))
				go func() {
					<-leave
					member.Leave(ctx)
				}()
			}
		}()
	}
	input.Scan()
	close(leave)
}

func read(client *quorate.Client) {
	local := must(client.LocalCopy(ctx, quorate.Filter{Groups: []string{name}}))
	for local.Err() == nil {
		changed := local.Changed()
		record("members", len(local.Members(name)))
		if os.Getenv("HOLDERS_BEHAVIOUR") == "Slow" {
			time.Sleep(200 * time.Millisecond)
		}
		<-changed
	}
	panic(local.Err())
}

func list(client *quorate.Client) {
	for input.Scan() {
		members := must(client.Members(ctx, name))
		record(map[bool]string{true: "sure", false: "unsure"}[members.Sure], len(members.Entries))
	}
}

func errorOf[T any](_ T, err error) error {
	return err
}

func repeat(write func() error) {
	for ; ; time.Sleep(50 * time.Millisecond) {
		if write() == nil {
			record("written", 0)
		}
	}
}

func writeName(client *quorate.Client) {
	repeat(func() error { return errorOf(client.Register(ctx, name, worker)) })
}

func update(client *quorate.Client) {
	lease := must(client.NewLease(ctx, ttl))
	repeat(func() error { return errorOf(lease.Join(ctx, name, worker)) })
}

func rewriteAll(*quorate.Client) {
	line := sync.OnceValue(input.Scan)
	var rounds sync.WaitGroup
	for _, key := range strings.Fields(os.Getenv("HOLDERS_KEYS")) {
		rounds.Add(1)
		go func() {
			defer rounds.Done()
			first, later := prepareRound(newClient(), key)
			report("ready", key, nil)
			line()
			report("first", key, first())
			report("later", key, later())
		}()
	}
	rounds.Wait()
}

func report(step, key string, err error) {
	result := "ok"
	if errors.Is(err, quorate.ErrUnknownOutcome) {
		result = "unknown"
	} else if err != nil {
		result = "failed"
	}
	fmt.Println(step, key, err)
	record(step+"/"+key, result)
}

// prepareRound returns the two calls of a round.
func prepareRound(client *quorate.Client, key string) (first, later func() error) {
	hold := func() *quorate.Lease {
		lease := must(client.NewLease(ctx, ttl))
		must(lease.Register(ctx, key+".kept", worker))
		return lease
	}
	twice := func(write func(meta any) error) (first, later func() error) {
		return func() error { return write(state("up")) },
			func() error { return write(state("draining")) }
	}

	switch writes := os.Getenv("HOLDERS_WRITES"); writes {
	case "Metadata":
		lease := hold()
		must(lease.Join(ctx, name, key))
		return twice(func(meta any) error {
			return errorOf(lease.Join(ctx, name, key, quorate.Meta(meta)))
		})
	case "SetMeta":
		hold()
		member := must(client.KeepJoined(ctx, name, key, quorate.TTL(ttl)))
		return twice(func(meta any) error { return member.SetMeta(ctx, meta) })
	case "Release":
		lease := hold()
		var held *quorate.Held
		var err error
		first = func() error {
			held, err = lease.Register(ctx, key, worker, quorate.Meta(state("up")))
			return err
		}
		return first, func() error {
			if err != nil {
				return err
			}
			return held.Release(ctx)
		}
	case "Leave":
		return func() error { return errorOf(client.Join(ctx, name, key)) },
			func() error { return client.Leave(ctx, name, key) }
	case "Batch":
		var joins, leaves []quorate.Command
		for index := range count {
			joins = append(joins, quorate.JoinCommand(name, fmt.Sprint(key, ":", index)))
			leaves = append(leaves, quorate.LeaveCommand(name, fmt.Sprint(key, ":", index)))
		}
		return func() error { return errorOf(client.Batch(ctx, joins...)) },
			func() error { return errorOf(client.Batch(ctx, leaves...)) }
	default:
		panic("this program cannot write " + writes)
	}
}
