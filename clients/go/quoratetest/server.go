// Package quoratetest starts a real server for an integration test. For a unit test without a
// server, see [quorate.NewFake].
package quoratetest

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"quorate"
)

// startTimeout is generous, because a test's machine may be busy.
const startTimeout = time.Minute

// Server is a cluster of one server, without TLS or access tokens.
type Server struct {
	// Endpoint is the server's URL, for further clients or for QUORATE_ENDPOINTS.
	Endpoint string
	// Client uses the mode cp, and is closed when the test ends.
	Client *quorate.Client
}

// Start starts an empty server on a free port of this machine, and waits until it serves. The
// server ends with the test. Its program is QUORATE_PROGRAM, or else `quorate` in the PATH.
func Start(t testing.TB) *Server {
	t.Helper()
	server := exec.Command(cmp.Or(os.Getenv("QUORATE_PROGRAM"), "quorate"), "serve",
		"--name", "test", "--data", t.TempDir(), "--http", "127.0.0.1:0", "--peer", "127.0.0.1:0",
		"--exit-with-stdin")
	// A variable such as QUORATE_SEEDS could make the server join a real cluster.
	server.Env = slices.DeleteFunc(os.Environ(), func(variable string) bool {
		return strings.HasPrefix(variable, "QUORATE_")
	})
	var log bytes.Buffer
	server.Stderr = &log

	// The standard input closes even if the test's process is killed.
	_, stdinErr := server.StdinPipe()
	stdout, stdoutErr := server.StdoutPipe()
	if err := cmp.Or(stdinErr, stdoutErr, server.Start()); err != nil {
		t.Fatalf("quoratetest: %v: install `quorate`, or set QUORATE_PROGRAM to its path", err)
	}
	t.Cleanup(func() {
		server.Process.Kill()
		server.Wait()
		if t.Failed() && log.Len() > 0 {
			t.Logf("quoratetest: the server has logged:\n%s", &log)
		}
	})

	ctx, cancel := context.WithTimeout(context.Background(), startTimeout)
	defer cancel()
	defer context.AfterFunc(ctx, func() { server.Process.Kill() })()

	greeting, _ := bufio.NewReader(stdout).ReadString('\n')
	go io.Copy(io.Discard, stdout)
	endpoint := regexp.MustCompile(`http://127\.0\.0\.1:\d+`).FindString(greeting)
	if endpoint == "" {
		t.Fatal("quoratetest: the server has not started")
	}
	client, err := quorate.New(quorate.Config{Endpoints: []string{endpoint}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })

	for {
		_, err := client.Names(ctx, "")
		if err == nil {
			return &Server{Endpoint: endpoint, Client: client}
		}
		if !errors.Is(err, quorate.ErrUnavailable) || ctx.Err() != nil {
			t.Fatalf("quoratetest: the server is not ready: %v", err)
		}
	}
}
