package quorate

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"sync/atomic"
	"time"
)

const (
	// idleMax is the time after which an idle connection is closed. The servers wait for 30 s.
	idleMax = 10 * time.Second
	// idleConnectionsMax lets the connections of a burst of requests serve the next burst.
	idleConnectionsMax = 1_024
	// dialTimeout ends a dial that has outlived its request.
	dialTimeout = 30 * time.Second
	// responseBytesMax is far above the largest response, except for a whole list.
	responseBytesMax = 64 << 20
)

func newServer(e *endpoint, address string) *server {
	s := &server{endpoint: e, address: address}
	s.transport = &http.Transport{
		DialContext:         s.dial,
		DialTLSContext:      s.dial,
		IdleConnTimeout:     idleMax,
		MaxIdleConnsPerHost: idleConnectionsMax,
		DisableCompression:  true,
	}
	s.roundTrip = s.transport.RoundTrip
	if wrap := e.access.wrapTransport; wrap != nil {
		wrapped := wrap(sendOnce{s.transport})
		s.roundTrip = func(message *http.Request) (*http.Response, error) {
			ctx := context.WithValue(message.Context(), isSentKey{}, new(atomic.Bool))
			return wrapped.RoundTrip(message.WithContext(ctx))
		}
	}
	return s
}

// sendOnce is the transport below an application's wrapper. If the wrapper repeated a write, or
// dropped the context that traces it, the client could report an applied write as not applied.
type sendOnce struct {
	transport *http.Transport
}

type isSentKey struct{}

func (once sendOnce) RoundTrip(message *http.Request) (*http.Response, error) {
	isSent, ok := message.Context().Value(isSentKey{}).(*atomic.Bool)
	if !ok || isSent.Swap(true) {
		return nil, errors.New("WrapTransport has repeated a request, or replaced its context: " +
			"pass each request on once, with its own context")
	}
	return once.transport.RoundTrip(message)
}

func (s *server) dial(ctx context.Context, network, _ string) (net.Conn, error) {
	s.refreshAddresses()

	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	tcp, err := new(net.Dialer).DialContext(ctx, network, s.address)
	if err != nil || !s.usesTLS {
		return tcp, err
	}

	secured := tls.Client(tcp, s.access.tlsConfig(s.host))
	if err := secured.HandshakeContext(ctx); err != nil {
		tcp.Close()
		return nil, fmt.Errorf("%w: check TLSRoots (QUORATE_TLS_ROOTS) or TLSConfig, "+
			"and that the server has TLS and a certificate for %s", err, s.host)
	}
	return secured, nil
}

// exchange sends one request to this server, and reads the whole response. Without a response, only
// one fact decides the outcome: whether a byte of the request may have been sent.
func (s *server) exchange(
	ctx context.Context, mode Mode, r *request, epoch string, deadline time.Time,
) *response {
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	if r.listLifetime != nil {
		return s.beginList(ctx, mode, r, time.Until(deadline))
	}

	// The transport asks for a second connection only if it has sent no byte of a write.
	mayBeSent := false
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		GetConn: func(string) { mayBeSent = false },
		GotConn: func(httptrace.GotConnInfo) { mayBeSent = true },
	})
	head, err := s.send(ctx, mode, r, epoch, time.Until(deadline))
	if err != nil {
		return s.failed(s.explain(ctx, err), mayBeSent)
	}
	return s.receive(ctx, head, r)
}

// receive reads and parses the rest of a response.
func (s *server) receive(ctx context.Context, head *http.Response, r *request) *response {
	defer head.Body.Close()
	var body bytes.Buffer
	body.Grow(int(min(max(head.ContentLength, 0), responseBytesMax)) + bytes.MinRead)
	if _, err := body.ReadFrom(http.MaxBytesReader(nil, head.Body, responseBytesMax)); err != nil {
		return s.failed(s.explain(ctx, err), true)
	}

	now := time.Now()
	s.respondedAt.Store(&now)
	// Any status passes a probe, because a proxy may not forward its path.
	if r.decode == nil {
		return &response{server: s}
	}
	return s.parse(head, body.Bytes(), r)
}

// explain returns the reason for a broken attempt. Unless the caller has cancelled the attempt, it
// also distrusts the server's other connections.
func (s *server) explain(ctx context.Context, err error) error {
	isTimeout := ctx.Err() == context.DeadlineExceeded || context.Cause(ctx) == errTimedOut
	if ctx.Err() != nil && !isTimeout {
		return context.Canceled
	}

	s.distrustConnections()
	switch {
	case isTimeout:
		return errTimedOut
	case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF):
		return errors.New("the server has closed the connection")
	}
	return err
}

// distrustConnections closes the idle connections, because they have probably failed together with
// one that was in use (protocol H8).
func (s *server) distrustConnections() {
	s.respondedAt.Store(nil)
	s.transport.CloseIdleConnections()
}

func (s *server) hasRespondedRecently() bool {
	last := s.respondedAt.Load()
	return last != nil && time.Since(*last) < idleMax
}
