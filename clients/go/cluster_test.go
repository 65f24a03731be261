package quorate

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"
)

// soon is deliberately generous, and is no requirement on speed.
const soon = 60 * time.Second

var (
	// program is the command `quorate`.
	program string
	// shared serves the tests that disturb no server. Each of them uses its own prefix.
	shared *cluster
	// scratch is a directory that outlives each test.
	scratch string

	background = context.Background()
)

func TestMain(m *testing.M) {
	// The tests mostly wait, so the number of processors is no reason to run fewer at a time.
	flag.Set("test.parallel", "12")

	program = must(filepath.Abs(cmp.Or(os.Getenv("QUORATE_PROGRAM"), "../../target/debug/quorate")))
	if _, err := os.Stat(program); err != nil {
		fmt.Println(err, "\nRun `cargo build`, or set QUORATE_PROGRAM to the program `quorate`.")
		os.Exit(1)
	}

	scratch = must(os.MkdirTemp("", "quorate-"))
	defer os.RemoveAll(scratch)
	shared = startCluster(scratch, 3)
	defer shared.killAll()
	m.Run()
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func succeeds(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// failsWith checks that an error matches all targets, and has no outcome that they do not list.
func failsWith(t *testing.T, err error, targets ...error) {
	t.Helper()
	for _, target := range targets {
		if !errors.Is(err, target) {
			t.Fatalf("the error %q does not match %q", err, target)
		}
	}
	for _, outcome := range []error{ErrNotApplied, ErrUnknownOutcome} {
		if errors.Is(err, outcome) && !errors.Is(errors.Join(targets...), outcome) {
			t.Fatalf("the error %q matches %q", err, outcome)
		}
	}
}

func equal[T comparable](t *testing.T, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("got %v, but want %v", got, want)
	}
}

func contains(t *testing.T, text any, part string) {
	t.Helper()
	if !strings.Contains(fmt.Sprint(text), part) {
		t.Fatalf("%q lacks %q", text, part)
	}
}

func errorOf[T any](_ T, err error) error {
	return err
}

func until(t *testing.T, what string, condition func() bool) {
	t.Helper()
	if !eventually(condition) {
		t.Fatalf("timed out waiting until %s", what)
	}
}

func eventually(condition func() bool) bool {
	for deadline := time.Now().Add(soon); !condition(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(deadline) {
			return false
		}
	}
	return true
}

func receive[T any](t *testing.T, channel <-chan T) (value T) {
	t.Helper()
	select {
	case value = <-channel:
	case <-time.After(soon):
		t.Fatal("timed out waiting for a channel")
	}
	return value
}

// output collects what a logger or a process writes.
type output struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (o *output) Write(text []byte) (int, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.text.Write(text)
}

func (o *output) String() string {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.text.String()
}

// newOutput returns an output that is printed if the test fails.
func newOutput(t *testing.T) *output {
	o := new(output)
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(o)
		}
	})
	return o
}

// connect returns a client whose timeout is generous, unless the settings have one.
func connect(t *testing.T, config Config, endpoints ...string) *Client {
	config.Endpoints = endpoints
	config.Timeout = cmp.Or(config.Timeout, 10*time.Second)
	config.Logger = cmp.Or(config.Logger, slog.New(slog.NewTextHandler(newOutput(t), nil)))
	c := must(New(config))
	t.Cleanup(func() { c.Close() })
	return c
}

// begin makes a test parallel, and returns a client of the shared cluster and a unique name.
func begin(t *testing.T) (*Client, string) {
	t.Parallel()
	return connect(t, Config{}, shared.urls...), uniqueName()
}

var namesSoFar atomic.Int64

func uniqueName() string {
	return fmt.Sprintf("test-%04d", namesSoFar.Add(1))
}

func inBothModes(t *testing.T, test func(t *testing.T, c *Client, name string)) {
	t.Parallel()
	for _, mode := range []Mode{CP, AP} {
		t.Run(string(mode), func(t *testing.T) {
			// With one server, a read in ap follows the writes before it.
			test(t, connect(t, Config{Mode: mode}, shared.urls[0]), uniqueName())
		})
	}
}

// reserveAddress returns an address that refuses connections until a server listens there. Its
// socket stays bound, so that the kernel does not reassign the port while that server restarts.
func reserveAddress() string {
	syscall.ForkLock.RLock()
	socket := must(syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM, 0))
	syscall.CloseOnExec(socket)
	syscall.ForkLock.RUnlock()

	must(0, syscall.SetsockoptInt(socket, syscall.SOL_SOCKET, syscall.SO_REUSEADDR, 1))
	must(0, syscall.Bind(socket, &syscall.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}}))
	port := must(syscall.Getsockname(socket)).(*syscall.SockaddrInet4).Port
	return fmt.Sprintf("127.0.0.1:%d", port)
}

// cluster is a set of real servers, which end with the test's process at the latest.
type cluster struct {
	urls      []string
	arguments [][]string
	processes []*exec.Cmd
	log       output
}

// ownCluster starts servers that the test may disturb.
func ownCluster(t *testing.T, size int, flags ...string) *cluster {
	c := startCluster(t.TempDir(), size, flags...)
	t.Cleanup(func() {
		c.killAll()
		if t.Failed() {
			t.Log(&c.log)
		}
	})
	return c
}

func startCluster(dir string, size int, flags ...string) *cluster {
	c := &cluster{processes: make([]*exec.Cmd, size)}
	var peers []string
	for range size {
		peers = append(peers, reserveAddress())
	}

	for i, peer := range peers {
		address := reserveAddress()
		name := fmt.Sprint("node-", i+1)
		c.urls = append(c.urls, "http://"+address)
		c.arguments = append(c.arguments, append([]string{
			"serve", "--name", name, "--data", filepath.Join(dir, name),
			"--http", address, "--peer", peer, "--seeds", strings.Join(peers, ","),
			"--bootstrap-expect", fmt.Sprint(size), "--found-after-ms", "0",
			"--enable-faults", "--exit-with-stdin",
		}, flags...))
	}
	c.startAll()
	return c
}

// startAll starts the servers that are down, and waits until all that use plain HTTP are ready.
func (c *cluster) startAll() {
	for i, arguments := range c.arguments {
		if c.processes[i] == nil {
			c.processes[i] = exec.Command(program, arguments...)
			c.processes[i].Stderr = &c.log
			must(c.processes[i].StdinPipe())
			must(0, c.processes[i].Start())
		}
	}

	for i, url := range c.urls {
		usesTLS := strings.Contains(fmt.Sprint(c.arguments[i]), "--tls-cert")
		if !usesTLS && !eventually(func() bool { return plain("GET", url+"/readyz", "") != "" }) {
			panic(fmt.Sprint("a server is not ready:\n", &c.log))
		}
	}
}

func (c *cluster) kill(i int) {
	if process := c.processes[i]; process != nil {
		process.Process.Kill()
		process.Wait()
		c.processes[i] = nil
	}
}

func (c *cluster) killAll() {
	for i := range c.processes {
		c.kill(i)
	}
}

// plain sends a request without the client. It returns the status and the body of a success.
func plain(method, url, body string) string {
	request := must(http.NewRequest(method, url, strings.NewReader(body)))
	response, err := (&http.Client{Timeout: 5 * time.Second}).Do(request)
	if err != nil {
		return ""
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err != nil || response.StatusCode >= 300 {
		return ""
	}
	return response.Status + " " + string(text)
}

// link is a proxy in front of a server, whose requests a test can drop, delay or respond to.
type link struct {
	url    string
	target string
	// fault handles requests instead of the server, if it returns true.
	fault atomic.Pointer[func(http.ResponseWriter, *message) bool]
	// isSilent makes the link drop requests, and the further events of open streams.
	isSilent atomic.Bool
	// requests has the method and path of each request.
	requests output
	// disconnect closes all connections.
	disconnect func()
}

// message is a request that a link has received. It can be delivered at any later time.
type message struct {
	*http.Request
	body []byte
	link *link
}

func newLink(t *testing.T, target string) *link {
	l := &link{target: target}
	server := httptest.NewServer(l)
	l.url = server.URL
	l.disconnect = server.CloseClientConnections
	t.Cleanup(func() {
		server.Listener.Close()
		server.CloseClientConnections()
	})
	return l
}

func (l *link) intercept(fault func(http.ResponseWriter, *message) bool) {
	l.fault.Store(&fault)
}

// holdBack drops the first request with this method, and returns it for a late delivery.
func (l *link) holdBack(method string) <-chan *message {
	held := make(chan *message, 1)
	var isUsed atomic.Bool
	l.intercept(func(_ http.ResponseWriter, m *message) bool {
		if m.Method != method || isUsed.Swap(true) {
			return false
		}
		held <- m
		<-m.Context().Done()
		return true
	})
	return held
}

func (l *link) count(request string) int {
	return strings.Count(l.requests.String(), request)
}

func (l *link) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	m := &message{r, body, l}
	fmt.Fprintln(&l.requests, r.Method, r.URL.Path)
	if l.isSilent.Load() {
		<-r.Context().Done()
		return
	}
	if fault := l.fault.Load(); fault != nil && (*fault)(w, m) {
		return
	}

	response, err := m.forward(r.Context())
	if err != nil {
		panic(http.ErrAbortHandler)
	}
	defer response.Body.Close()
	for name, values := range response.Header {
		w.Header()[name] = values
	}
	w.WriteHeader(response.StatusCode)

	buffer := make([]byte, 4_096)
	for err == nil {
		var n int
		n, err = response.Body.Read(buffer)
		if l.isSilent.Load() {
			<-r.Context().Done()
			return
		}
		w.Write(buffer[:n])
		w.(http.Flusher).Flush()
	}
}

func (m *message) forward(ctx context.Context) (*http.Response, error) {
	url := m.link.target + m.RequestURI
	request := must(http.NewRequestWithContext(ctx, m.Method, url, bytes.NewReader(m.body)))
	request.Header = m.Header.Clone()
	return http.DefaultTransport.RoundTrip(request)
}

// deliver sends the request to the link's server, and returns the body of the response.
func (m *message) deliver() string {
	response := must(m.forward(background))
	defer response.Body.Close()
	return string(must(io.ReadAll(response.Body)))
}
