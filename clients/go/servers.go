package quorate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// lookupPause is the shortest time between two lookups of an endpoint's host name.
	lookupPause   = time.Second
	lookupTimeout = 5 * time.Second
	// probeDelay is the head start of each probe over the next one. It keeps the order of the
	// servers, so that the clients of a silent server do not all move to the nearest one.
	probeDelay = 50 * time.Millisecond
	// probeTimeout is the longest wait for the probes that follow a timeout.
	probeTimeout = time.Second
	// confirmTimeout is the time that a server has to show that it is alive after another has
	// rejected the client, so that it cannot hold back the error for a wrong access token.
	confirmTimeout = 2 * time.Second
)

// servers holds what the calls of one client have learned about its servers.
//
// Each address of an endpoint's host name counts as one server. The servers form a ring, in the
// order of the endpoints. A call begins at the server that worked last, and follows the ring.
type servers struct {
	log *slog.Logger

	// mu orders the changes of all, whose slices are never modified.
	mu        sync.Mutex
	all       atomic.Pointer[[]*server]
	preferred atomic.Pointer[server]

	// nextCallProbes is true if a call has failed after a timeout.
	nextCallProbes atomic.Bool
	// writeTime is the duration of the last write's successful attempt, or else of its longest one.
	writeTime atomic.Int64
	// callTime is the duration of the last call that no server could hold, or 0 before the first.
	callTime atomic.Int64
	leader   leaderHint
}

// endpoint is a URL that the application has given.
type endpoint struct {
	url     string
	host    string
	port    string
	usesTLS bool
	access  *access

	servers *servers
	// lookedUpAt is when the host name was last looked up. It is guarded by servers.mu.
	lookedUpAt  time.Time
	isLookingUp bool
}

// server is one address of an endpoint. Until its host name has been resolved, an endpoint has one
// server whose address is that name.
type server struct {
	*endpoint
	address   string
	transport *http.Transport
	// roundTrip sends a request through the application's wrapper of the transport, if it has one.
	roundTrip func(*http.Request) (*http.Response, error)
	// respondedAt is the time of the last response, and nil after a failure.
	respondedAt atomic.Pointer[time.Time]
	batcher     batcher
	sharing

	probeMu sync.Mutex
	// probing is the probe in flight, if there is one.
	probing *sharedProbe
}

func newServers(urls []string, access *access, log *slog.Logger) (*servers, error) {
	all := &servers{log: log}
	var ring []*server
	for _, text := range urls {
		// A list that was split at its commas may have had one at its end.
		if text = strings.TrimSpace(text); text == "" {
			continue
		}
		e, err := parseEndpoint(text, access)
		if err != nil {
			return nil, err
		}
		e.servers = all
		ring = append(ring, newServer(e, net.JoinHostPort(e.host, e.port)))
	}
	if len(ring) == 0 {
		return nil, errors.New("a client needs an endpoint: set Endpoints, or QUORATE_ENDPOINTS")
	}

	all.all.Store(&ring)
	all.preferred.Store(ring[0])
	return all, nil
}

// parseEndpoint chooses the scheme, so that a secret is sent in clear text only on request.
func parseEndpoint(text string, access *access) (*endpoint, error) {
	scheme, authority, hasScheme := strings.Cut(text, "://")
	if !hasScheme {
		authority = text
	}
	authority = strings.TrimSuffix(authority, "/")

	parsed, err := url.Parse("//" + authority)
	isValid := err == nil && parsed.Host == authority && parsed.Hostname() != "" &&
		isVisibleASCII(authority) && !strings.Contains(authority, ",")
	if hasScheme {
		isValid = isValid && (scheme == "http" || scheme == "https")
	} else {
		isValid = isValid && parsed.Port() != ""
	}
	if !isValid || !isDialable(parsed) {
		return nil, fmt.Errorf("the endpoint %s is invalid: write each server as HOST:PORT, "+
			"http://HOST:PORT or https://HOST:PORT", printable(text))
	}

	e := &endpoint{host: parsed.Hostname(), access: access}
	hasTLSSettings := access.roots != nil || access.identity != nil || access.customTLS != nil
	switch {
	case !hasScheme:
		e.usesTLS = hasTLSSettings || (access.token != nil && !isLoopback(e.host))
	case scheme == "http" && hasTLSSettings:
		return nil, fmt.Errorf("http://%s would ignore the TLS settings: "+
			"write https://, or remove those settings", authority)
	default:
		e.usesTLS = scheme == "https"
	}

	e.url = "http://" + authority
	e.port = cmp.Or(parsed.Port(), "80")
	if e.usesTLS {
		e.url = "https://" + authority
		e.port = cmp.Or(parsed.Port(), "443")
	}
	return e, nil
}

// isDialable checks what url.Parse lets through: a port out of range, and a second colon, as in a
// list with the wrong separator.
func isDialable(address *url.URL) bool {
	if strings.Contains(address.Hostname(), ":") && !strings.HasPrefix(address.Host, "[") {
		return false
	}
	port, err := strconv.ParseUint(address.Port(), 10, 16)
	return address.Port() == "" || (err == nil && port > 0)
}

// isLoopback returns whether a host is this machine. DNS is not asked, because it may change.
func isLoopback(host string) bool {
	address, err := netip.ParseAddr(host)
	return strings.EqualFold(host, "localhost") || (err == nil && address.IsLoopback())
}

// refreshAddresses looks the host name up in the background. Connections go to the last known
// addresses, so that reconnecting does not depend on DNS (protocol H8).
func (e *endpoint) refreshAddresses() {
	if _, err := netip.ParseAddr(e.host); err == nil {
		return
	}

	all := e.servers
	all.mu.Lock()
	defer all.mu.Unlock()
	if e.isLookingUp || time.Since(e.lookedUpAt) < lookupPause {
		return
	}
	e.isLookingUp = true

	go func() {
		ctx, cancel := context.WithTimeout(context.Background(), lookupTimeout)
		defer cancel()
		hosts, _ := net.DefaultResolver.LookupHost(ctx, e.host)
		e.setAddresses(hosts)
	}()
}

// setAddresses replaces the servers of an endpoint, unless the lookup has found none.
func (e *endpoint) setAddresses(hosts []string) {
	all := e.servers
	all.mu.Lock()
	defer all.mu.Unlock()
	e.isLookingUp = false
	e.lookedUpAt = time.Now()
	if len(hosts) == 0 {
		return
	}

	// A server that stays keeps its connections.
	old := all.ring()
	isOwn := func(s *server) bool { return s.endpoint == e }
	var own []*server
	for _, host := range hosts {
		address := net.JoinHostPort(host, e.port)
		i := slices.IndexFunc(old, func(s *server) bool { return isOwn(s) && s.address == address })
		if i < 0 {
			own = append(own, newServer(e, address))
		} else {
			own = append(own, old[i])
		}
	}

	ring := slices.DeleteFunc(slices.Clone(old), isOwn)
	ring = slices.Insert(ring, slices.IndexFunc(old, isOwn), own...)
	all.all.Store(&ring)
	if preferred := all.preferred.Load(); !slices.Contains(ring, preferred) {
		all.preferred.CompareAndSwap(preferred, own[0])
	}
}

func (all *servers) ring() []*server {
	return *all.all.Load()
}

// after returns the next server in the ring.
func (all *servers) after(s *server) *server {
	ring := all.ring()
	i := slices.Index(ring, s)
	if i < 0 {
		// The server's address is gone, so its endpoint's new addresses come next.
		isSibling := func(other *server) bool { return other.endpoint == s.endpoint }
		return ring[slices.IndexFunc(ring, isSibling)]
	}
	return ring[(i+1)%len(ring)]
}

// move makes future calls begin at another server, unless another call has moved the client.
func (all *servers) move(from, to *server, reason string) {
	if from == to || !slices.Contains(all.ring(), to) || !all.preferred.CompareAndSwap(from, to) {
		return
	}
	go all.log.Info("quorate: using another server", "server", to.url, "reason", reason)
}

// sharedProbe is a probe for which any number of calls wait. Its failure is set before done closes.
type sharedProbe struct {
	done    chan struct{}
	failure *failure
}

// probe checks whether the server responds at all. A probe changes nothing, so its failure never
// makes an outcome unknown. Concurrent probes share a request, so that a burst of writes from an
// idle client does not open a connection for each.
func (s *server) probe(ctx context.Context, timeout time.Duration) *failure {
	s.probeMu.Lock()
	probe := s.probing
	if probe == nil {
		probe = &sharedProbe{done: make(chan struct{})}
		s.probing = probe
		go s.runProbe(probe, time.Now().Add(timeout))
	}
	s.probeMu.Unlock()

	timer := time.NewTimer(timeout)
	defer timer.Stop()
	select {
	case <-probe.done:
		return probe.failure
	case <-timer.C:
		return &failure{server: s, err: errTimedOut}
	case <-ctx.Done():
		return &failure{server: s, err: s.explain(ctx, ctx.Err())}
	}
}

func (s *server) runProbe(probe *sharedProbe, deadline time.Time) {
	r := &request{method: "GET", path: "/livez"}
	if f := s.exchange(context.Background(), "", r, "", deadline).failure; f != nil {
		probe.failure = &failure{server: s, err: f.err}
	}

	s.probeMu.Lock()
	s.probing = nil
	s.probeMu.Unlock()
	close(probe.done)
}

// cursor is the way of a call or a stream through the ring. A round tries each server once.
type cursor struct {
	servers *servers
	current *server
	// tried counts the failed attempts since the last success. A skipped server counts as one.
	tried int
}

// advance moves to the next server, and returns the pause before it is asked. The first round has
// no pauses. They then double with each round, with jitter, so that clients spread out.
func (c *cursor) advance(isOverloaded bool) time.Duration {
	const pauseMin, pauseMax = 20 * time.Millisecond, 500 * time.Millisecond

	c.tried++
	c.current = c.servers.after(c.current)
	rounds := c.tried / len(c.servers.ring())
	switch {
	case rounds == 0:
		return 0
	case isOverloaded:
		return jitter(pauseMax)
	}
	return jitter(min(pauseMin<<min(rounds-1, 16), pauseMax))
}

// skipSilent probes the rest of the round, and moves to the first server that responds within
// limit. Servers often go silent together, and a call cannot wait for each (protocol H10).
func (c *cursor) skipSilent(ctx context.Context, limit time.Duration) {
	// In a new round, the probes leave out only the server that has just timed out.
	count := len(c.servers.ring())
	candidates := count - max(c.tried%count, 1)
	if candidates < 2 {
		return
	}

	limit = min(limit, probeTimeout)
	probes, cancel := context.WithCancel(ctx)
	defer cancel()

	results := make(chan *cursor, candidates)
	next := c.current
	for skipped := range candidates {
		candidate := &cursor{c.servers, next, c.tried + skipped}
		next = c.servers.after(next)
		go func() {
			delay := probeDelay * time.Duration(skipped)
			isDue := delay < limit && sleep(probes, delay)
			if isDue && candidate.current.probe(probes, limit-delay) == nil {
				results <- candidate
			} else {
				results <- nil
			}
		}()
	}

	for range candidates {
		if responsive := <-results; responsive != nil {
			*c = *responsive
			return
		}
	}
}

// jitter returns a random time between half of longest and longest.
func jitter(longest time.Duration) time.Duration {
	return longest/2 + rand.N(longest/2+1)
}

// sleep waits for a time, and returns false if the context ends first.
func sleep(ctx context.Context, duration time.Duration) bool {
	if duration > 0 {
		timer := time.NewTimer(duration)
		defer timer.Stop()
		select {
		case <-timer.C:
		case <-ctx.Done():
		}
	}
	return ctx.Err() == nil
}
