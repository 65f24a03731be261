// Command keys measures one row of Consul's API for keys at one agent, and prints a rate per second.
// Without arguments, it prints the names of the rows. It fails at the first unexpected response.
package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"math/rand"
	"net/http"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

var (
	agent    string
	duration time.Duration
	client   = &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 1000, DisableCompression: true}}
)

type operation struct {
	Verb, Key string
	Value     []byte `json:",omitempty"`
	Index     uint64 `json:",omitempty"`
}

var rows = []struct {
	name    string
	measure func() float64
}{
	{"puts of 100 bytes, 1 client", func() float64 { return puts(1, 1, 100) }},
	{"puts of 100 bytes, 64 clients", func() float64 { return puts(64, 64, 100) }},
	{"puts of one key, 64 clients", func() float64 { return puts(64, 1, 100) }},
	{"puts of 100 KB, 4 clients", func() float64 { return puts(4, 4, 100_000) }},
	{"gets of 100 bytes, 1 client", func() float64 { return gets(1, 100) }},
	{"gets of 100 bytes, 64 clients", func() float64 { return gets(64, 100) }},
	{"gets of 100 KB, 4 clients", func() float64 { return gets(4, 100_000) }},
	{"locks with their unlocks, 1 client", func() float64 { return locks(1) }},
	{"locks with their unlocks, 64 clients", func() float64 { return locks(64) }},
	{"transactions of 10 sets, 1 client", func() float64 { return sets(1, 10) }},
	{"transactions of 64 sets, 16 clients", func() float64 { return sets(16, 64) }},
	{"transactions of a cas and a set, 1 client", func() float64 { return swaps(1) }},
	{"transactions of a cas and a set, 16 clients", func() float64 { return swaps(16) }},
	{"reads of a tree of 10 keys", func() float64 { return treeReads(10) }},
	{"reads of a tree of 5,000 keys", func() float64 { return treeReads(5000) }},
	{"deletions of a tree of 10 keys", func() float64 { return treeDeletions(10) }},
	{"deletions of a tree of 1,000 keys", func() float64 { return treeDeletions(1000) }},
	{"puts that wake 1 blocking query", func() float64 { return wakeUps(1, 0) }},
	{"puts that wake 500 blocking queries", func() float64 { return wakeUps(500, 0) }},
	{"puts that wake 1 of 500 blocking queries", func() float64 { return wakeUps(1, 499) }},
}

func main() {
	if len(os.Args) == 1 {
		for _, row := range rows {
			fmt.Println(row.name)
		}
		return
	}
	agent, duration = os.Args[1], must(time.ParseDuration(os.Args[2]))
	for _, row := range rows {
		if row.name == os.Args[3] {
			fmt.Println(row.measure())
			write("DELETE", "kv/?recurse", nil)
		}
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// send returns the body and the index of a response with status 200.
func send(method, path string, body []byte) ([]byte, string) {
	response := must(client.Do(must(http.NewRequest(method, agent+"/v1/"+path, bytes.NewReader(body)))))
	defer response.Body.Close()
	text := must(io.ReadAll(response.Body))
	if response.StatusCode != http.StatusOK {
		log.Fatalf("%s %s: %s: %s", method, path, response.Status, text)
	}
	return text, response.Header.Get("X-Consul-Index")
}

func write(method, path string, body []byte) {
	if text, _ := send(method, path, body); strings.TrimSpace(string(text)) != "true" {
		log.Fatalf("%s %s: %s", method, path, text)
	}
}

// transact returns the ModifyIndex of the first result.
func transact(operations []operation) uint64 {
	body := make([]struct{ KV operation }, len(operations))
	for at := range operations {
		body[at].KV = operations[at]
	}
	text, _ := send("PUT", "txn", must(json.Marshal(body)))
	var response struct {
		Results []struct{ KV struct{ ModifyIndex uint64 } }
	}
	must(0, json.Unmarshal(text, &response))
	return response.Results[0].KV.ModifyIndex
}

// value returns new text, because both systems skip a write that changes nothing.
func value(length int) []byte {
	return append(bytes.Repeat([]byte("x"), length-16), fmt.Sprintf("%016x", rand.Uint64())...)
}

// rate returns how often all clients together complete the step that prepare gives each of them.
func rate(clients int, prepare func(id int) func()) float64 {
	steps := make([]func(), clients)
	for id := range steps {
		steps[id] = prepare(id)
		steps[id]()
	}
	var count atomic.Int64
	var running sync.WaitGroup
	began := time.Now()
	for _, step := range steps {
		running.Add(1)
		go func(step func()) {
			defer running.Done()
			for ; time.Since(began) < duration; count.Add(1) {
				step()
			}
		}(step)
	}
	running.Wait()
	return float64(count.Load()) / time.Since(began).Seconds()
}

// rateAfter returns the rate of a step, without the time of what precedes each one.
func rateAfter(prepare, step func()) float64 {
	var count, seconds float64
	for start := time.Now(); time.Since(start) < duration || count < 5; count++ {
		prepare()
		began := time.Now()
		step()
		seconds += time.Since(began).Seconds()
	}
	return count / seconds
}

func puts(clients, keys, length int) float64 {
	return rate(clients, func(id int) func() {
		return func() { write("PUT", fmt.Sprint("kv/", id%keys), value(length)) }
	})
}

func gets(clients, length int) float64 {
	return rate(clients, func(id int) func() {
		path := fmt.Sprint("kv/", id)
		write("PUT", path, value(length))
		return func() { send("GET", path, nil) }
	})
}

func locks(clients int) float64 {
	return rate(clients, func(id int) func() {
		text, _ := send("PUT", "session/create", []byte(`{"TTL":"1h"}`))
		var session struct{ ID string }
		must(0, json.Unmarshal(text, &session))
		return func() {
			write("PUT", fmt.Sprint("kv/", id, "?acquire=", session.ID), value(16))
			write("PUT", fmt.Sprint("kv/", id, "?release=", session.ID), value(16))
		}
	})
}

// fill sets keys under a prefix, in transactions of the length that Consul allows.
func fill(prefix string, keys, length int) {
	var operations []operation
	for at := 1; at <= keys; at++ {
		operations = append(operations, operation{Verb: "set", Key: fmt.Sprint(prefix, at), Value: value(length)})
		if len(operations) == 64 || at == keys {
			transact(operations)
			operations = nil
		}
	}
}

func sets(clients, keys int) float64 {
	return rate(clients, func(id int) func() {
		return func() { fill(fmt.Sprint(id, "/"), keys, 100) }
	})
}

func swaps(clients int) float64 {
	return rate(clients, func(id int) func() {
		var index uint64
		return func() {
			index = transact([]operation{
				{Verb: "cas", Key: fmt.Sprint(id, "/version"), Value: value(16), Index: index},
				{Verb: "set", Key: fmt.Sprint(id, "/data"), Value: value(100)},
			})
		}
	})
}

func treeReads(keys int) float64 {
	fill("tree/", keys, 500)
	return rateAfter(func() {}, func() { send("GET", "kv/tree/?recurse", nil) })
}

func treeDeletions(keys int) float64 {
	return rateAfter(func() { fill("tree/", keys, 500) }, func() { write("DELETE", "kv/tree/?recurse", nil) })
}

// wakeUps times a put until all its queries have returned, while others wait for other keys.
func wakeUps(woken, idle int) float64 {
	var waiting, idling sync.WaitGroup
	block := func(group *sync.WaitGroup, path string, count int) {
		write("PUT", path, value(100))
		_, index := send("GET", path, nil)
		for group.Add(count); count > 0; count-- {
			go func() {
				defer group.Done()
				for {
					if _, next := send("GET", path+"?index="+index, nil); next != index {
						return
					}
				}
			}()
		}
	}
	for id := 0; id < idle; id++ {
		block(&idling, fmt.Sprint("kv/idle/", id), 1)
	}

	// A client cannot observe that its query has begun to block.
	pause := 20*time.Millisecond + time.Duration(woken)*400*time.Microsecond
	result := rateAfter(
		func() { block(&waiting, "kv/watched", woken); time.Sleep(pause) },
		func() { write("PUT", "kv/watched", value(100)); waiting.Wait() },
	)
	fill("idle/", idle-1, 16)
	write("PUT", "kv/idle/0", value(16))
	idling.Wait()
	return result
}
