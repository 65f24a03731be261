// Measures one workload through the Go client of Quorate or of etcd, and prints the operations a
// second, or the milliseconds of a list or a local copy. The scripts `run` here and in ../clients
// build and start it.
package main

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"flag"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"runtime"
	"runtime/pprof"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"quorate"
)

const (
	// names is the number of entries that the lookups choose from.
	names = 1_000
	owner = "10.0.0.5:8080"
	// warmUp is not counted, because connections are opened and waiters queue meanwhile.
	warmUp = 500 * time.Millisecond
)

var (
	system    = flag.String("system", "quorate", "quorate or etcd")
	endpoints = flag.String("endpoints", "", "the servers' URLs, separated by commas")
	workload  = flag.String("workload", "lookups", "one of the cases in main")
	secret    = flag.String("secret", "", "an access token, or the password of etcd's user root")
	size      = flag.Int("size", 0, "the bytes of a value, or the number of watches")
	listed    = flag.String("listed", "", "the prefix of a list or copy")
	count     = flag.Int("count", 0, "the number of names under that prefix, which count from 0")
	callers   = flag.Int("callers", 1, "the number of goroutines")
	length    = flag.Duration("length", time.Second, "the measured time")
	profile   = flag.String("profile", "", "a file for the client's CPU profile")

	ctx = context.Background()
	// prefix keeps the runs on one cluster apart.
	prefix = fmt.Sprintf("%08x/", rand.Uint32())
)

// client has the same linearizable operations for both systems. Any error ends the program.
type client interface {
	// register writes a name that has to be free.
	register(name string)
	lookUp(name string) (owner string)
	// put writes a JSON object whether the name is free or not, and get returns its length.
	put(name string, value []byte)
	get(name string) int
	// guardedBy registers a name, and returns a function that writes others in one transaction,
	// provided that this name has kept its owner.
	guardedBy(lock string) (write func(names []string, value []byte))
	// watch calls notify once the watch is open, and then for each change of a name.
	watch(name string, notify func())
	// newLock returns a function that acquires a lock, always under the same lease.
	newLock(name string) (acquire func() (release func()))
	// list reads all names under a prefix, and returns their number.
	list(prefix string) int
	// loadCopy reads them into a local copy that follows their changes, and closes it again. It
	// returns the owner that the copy had for one name.
	loadCopy(prefix, name string) (owner string)
}

func main() {
	flag.Parse()
	slog.SetLogLoggerLevel(slog.LevelWarn)
	connect := map[string]func([]string) client{"quorate": newQuorate, "etcd": newEtcd}[*system]
	urls := strings.Split(*endpoints, ",")

	var operations []func()
	figureOf := measure
	switch *workload {
	case "lookups":
		operations = slices.Repeat([]func(){lookUp(connect(urls))}, *callers)
	case "registrations":
		operations = slices.Repeat([]func(){register(connect(urls))}, *callers)
	case "guarded", "transactions":
		write := connect(urls).guardedBy(prefix + "lock")
		for caller := range *callers {
			operations = append(operations, writeGuarded(write, caller))
		}
	case "reads":
		operations = slices.Repeat([]func(){get(connect(urls))}, *callers)
	case "writes":
		c := connect(urls)
		for caller := range *callers {
			operations = append(operations, put(c, fmt.Sprint(prefix, caller), *size))
		}
	case "watches":
		operations = []func(){reachWatches(connect(urls))}
	case "handovers":
		for range *callers {
			operations = append(operations, takeTurn(connect(urls)))
		}
	case "list":
		operations, figureOf = []func(){list(connect(urls))}, measureDuration
	case "copy":
		operations, figureOf = []func(){loadCopy(connect(urls))}, measureDuration
	}

	if *profile != "" {
		must(0, pprof.StartCPUProfile(must(os.Create(*profile))))
		defer pprof.StopCPUProfile()
	}
	fmt.Println(figureOf(operations))
}

func lookUp(c client) func() {
	for index := range names {
		c.register(fmt.Sprint(prefix, index))
	}
	return func() {
		if c.lookUp(fmt.Sprint(prefix, rand.N(names))) != owner {
			panic("a lookup has returned another owner")
		}
	}
}

func register(c client) func() {
	var sequence atomic.Int64
	return func() { c.register(fmt.Sprint(prefix, sequence.Add(1))) }
}

// newValues returns a function that returns a JSON object of about this size, which differs from
// the previous one. It looks like a configuration, with many short strings.
func newValues(size int) func() []byte {
	value := []byte(`{"version":"0000000000","denied":[""`)
	for len(value) < size-20 {
		value = fmt.Appendf(value, `,"10.%d.%d.%d"`, rand.N(256), rand.N(256), rand.N(256))
	}
	value = append(value, "]}"...)
	version := 0
	return func() []byte {
		version++
		copy(value[len(`{"version":"`):], fmt.Sprintf("%010d", version))
		return value
	}
}

func put(c client, name string, size int) func() {
	next := newValues(size)
	return func() { c.put(name, next()) }
}

func get(c client) func() {
	value := newValues(*size)()
	c.put(prefix, value)
	return func() {
		if c.get(prefix) != len(value) {
			panic("a value has another length")
		}
	}
}

func writeGuarded(write func([]string, []byte), caller int) func() {
	names := make([]string, map[string]int{"guarded": 1, "transactions": 10}[*workload])
	for index := range names {
		names[index] = fmt.Sprint(prefix, caller, "/", index)
	}
	next := newValues(0)
	return func() { write(names, next()) }
}

// reachWatches returns an operation that writes a name, and waits until all watches have seen that.
func reachWatches(c client) func() {
	var waiting sync.WaitGroup
	waiting.Add(*size)
	for range *size {
		go c.watch(prefix, waiting.Done)
	}
	waiting.Wait()

	write := put(c, prefix, 0)
	return func() {
		waiting.Add(*size)
		write()
		waiting.Wait()
	}
}

func list(c client) func() {
	return func() {
		if c.list(*listed) != *count {
			panic("a list has another length")
		}
	}
}

func loadCopy(c client) func() {
	// This name is the last in byte order, if the count is a power of ten.
	name := fmt.Sprint(*listed, *count-1)
	return func() {
		if !strings.HasPrefix(c.loadCopy(*listed, name), owner) {
			panic("a local copy lacks a name")
		}
	}
}

var holders atomic.Int64

func takeTurn(c client) func() {
	acquire := c.newLock(prefix + "lock")
	return func() {
		release := acquire()
		if holders.Add(1) > 1 {
			panic("two candidates hold the lock")
		}
		// A holder that never yields would hide an overlap.
		runtime.Gosched()
		holders.Add(-1)
		release()
	}
}

// measure repeats each operation in its own goroutine, and returns the operations a second.
func measure(operations []func()) float64 {
	var done atomic.Int64
	var isOver atomic.Bool
	var running sync.WaitGroup
	for _, operation := range operations {
		running.Add(1)
		go func() {
			defer running.Done()
			for !isOver.Load() {
				operation()
				done.Add(1)
			}
		}()
	}

	time.Sleep(warmUp)
	began := time.Now()
	before := done.Load()
	time.Sleep(*length)
	rate := float64(done.Load()-before) / time.Since(began).Seconds()

	isOver.Store(true)
	running.Wait()
	return rate
}

// measureDuration repeats the only operation, and returns its mean milliseconds. It times whole
// operations, because one can take longer than the measured time.
func measureDuration(operations []func()) (mean float64) {
	for range []string{"warm-up", "measurement"} {
		began := time.Now()
		done := 0
		for ; time.Since(began) < *length; done++ {
			operations[0]()
		}
		mean = 1000 * time.Since(began).Seconds() / float64(done)
	}
	return mean
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

type quorateClient struct{ *quorate.Client }

func newQuorate(urls []string) client {
	// etcd's client has no timeout, so a stall lowers its figure instead of ending the run.
	config := quorate.Config{Endpoints: urls, Credential: *secret, Timeout: 20 * time.Second}
	return quorateClient{must(quorate.New(config))}
}

func (c quorateClient) register(name string) {
	must(c.Register(ctx, name, owner))
}

func (c quorateClient) lookUp(name string) string {
	return must(c.Whereis(ctx, name)).Owner
}

func (c quorateClient) put(name string, value []byte) {
	must(c.Register(ctx, name, owner, quorate.LargeMeta(json.RawMessage(value))))
}

func (c quorateClient) get(name string) int {
	return len(must(c.Whereis(ctx, name)).Meta)
}

func (c quorateClient) guardedBy(lock string) func([]string, []byte) {
	guard := must(c.Campaign(ctx, lock, owner)).Guard()
	return func(names []string, value []byte) {
		meta := quorate.Meta(json.RawMessage(value))
		if len(names) == 1 {
			must(c.Register(ctx, names[0], owner, meta, guard))
			return
		}
		var commands []quorate.Command
		for _, name := range names {
			commands = append(commands, quorate.RegisterCommand(name, owner, meta))
		}
		must(c.Commit(ctx, []quorate.Guard{guard}, commands...))
	}
}

func (c quorateClient) watch(name string, notify func()) {
	for update, err := range c.Watch(ctx, quorate.Filter{Names: []string{name}}) {
		must(update, err)
		notify()
	}
}

func (c quorateClient) newLock(name string) func() func() {
	lease := must(c.NewLease(ctx, time.Minute))
	return func() func() {
		held := must(lease.Campaign(ctx, name, owner))
		return func() { must(0, held.Release(ctx)) }
	}
}

func (c quorateClient) list(prefix string) int {
	return len(must(c.Names(ctx, prefix)).Entries)
}

func (c quorateClient) loadCopy(prefix, name string) string {
	local := must(c.LocalCopy(ctx, quorate.Filter{NamePrefixes: []string{prefix}}))
	defer local.Close()
	entry, _ := local.Whereis(name)
	return entry.Owner
}

type etcdClient struct{ *clientv3.Client }

func newEtcd(urls []string) client {
	config := clientv3.Config{Endpoints: urls}
	if *secret != "" {
		config.Username, config.Password, config.TLS = "root", *secret, &tls.Config{}
	}
	return etcdClient{must(clientv3.New(config))}
}

func (c etcdClient) register(name string) {
	isFree := clientv3.Compare(clientv3.CreateRevision(name), "=", 0)
	if !must(c.Txn(ctx).If(isFree).Then(clientv3.OpPut(name, owner)).Commit()).Succeeded {
		panic("a new name is taken")
	}
}

func (c etcdClient) lookUp(name string) string {
	return string(must(c.Get(ctx, name)).Kvs[0].Value)
}

func (c etcdClient) put(name string, value []byte) {
	must(c.Put(ctx, name, string(value)))
}

func (c etcdClient) get(name string) int {
	return len(must(c.Get(ctx, name)).Kvs[0].Value)
}

func (c etcdClient) guardedBy(lock string) func([]string, []byte) {
	revision := must(c.Put(ctx, lock, owner)).Header.Revision
	isHeld := clientv3.Compare(clientv3.CreateRevision(lock), "=", revision)
	return func(names []string, value []byte) {
		var writes []clientv3.Op
		for _, name := range names {
			writes = append(writes, clientv3.OpPut(name, string(value)))
		}
		if !must(c.Txn(ctx).If(isHeld).Then(writes...).Commit()).Succeeded {
			panic("a guard has failed")
		}
	}
}

func (c etcdClient) watch(name string, notify func()) {
	for response := range c.Watch(ctx, name, clientv3.WithCreatedNotify()) {
		must(0, response.Err())
		notify()
	}
}

func (c etcdClient) newLock(name string) func() func() {
	session := must(concurrency.NewSession(c.Client, concurrency.WithTTL(60)))
	mutex := concurrency.NewMutex(session, name)
	return func() func() {
		must(0, mutex.Lock(ctx))
		return func() { must(0, mutex.Unlock(ctx)) }
	}
}

func (c etcdClient) list(prefix string) int {
	return len(must(c.Get(ctx, prefix, clientv3.WithPrefix())).Kvs)
}

// loadCopy reads a map, and watches from its revision, because etcd's client has no local copy.
func (c etcdClient) loadCopy(prefix, name string) string {
	response := must(c.Get(ctx, prefix, clientv3.WithPrefix()))
	entries := make(map[string][]byte, len(response.Kvs))
	for _, entry := range response.Kvs {
		entries[string(entry.Key)] = entry.Value
	}

	watching, stop := context.WithCancel(ctx)
	defer stop()
	from := clientv3.WithRev(response.Header.Revision + 1)
	<-c.Watch(watching, prefix, clientv3.WithPrefix(), from, clientv3.WithCreatedNotify())
	return string(entries[name])
}
