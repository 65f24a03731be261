package quorate

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"
	"sync"
	"time"
)

const (
	// silenceBeforeProbe is longer than the period of a watch's heartbeats. A paused or unreachable
	// server does not close its connections, so only a probe detects it quickly.
	silenceBeforeProbe = 3 * time.Second
	// silentPeriodsMax ends a stream that has been silent for about 20 s although its server passes
	// the probes, as when a proxy has lost the connection.
	silentPeriodsMax = 7
	// eventBytesMax allows for 10,000 entries that expire with the same lease.
	eventBytesMax = 256 << 20
)

// stream is a stream of server-sent events from one server, over a connection of its own.
type stream struct {
	ctx context.Context
	// abort breaks the stream with a cause.
	abort  context.CancelCauseFunc
	server *server
	body   io.Reader
	lines  *bufio.Scanner
}

// event does not change once it has been read, because several watches may get it.
type event struct {
	name string
	// id is empty unless this event has one.
	id   string
	data []byte

	parseOnce sync.Once
	body      eventBody
	parseErr  error
}

func decodeNoStream([]byte) (any, error) {
	return nil, errors.New("no stream")
}

// openStream sends a request whose response is a stream, which lasts until ctx is cancelled. The
// caller has to cancel it in any case.
func (s *server) openStream(
	ctx context.Context, mode Mode, r *request, timeout time.Duration,
) (*stream, *failure) {
	st := &stream{server: s}
	st.ctx, st.abort = context.WithCancelCause(ctx)
	opening := time.AfterFunc(timeout, func() { st.abort(errTimedOut) })
	defer opening.Stop()

	head, err := s.send(st.ctx, mode, r, "", timeout)
	if err != nil {
		return nil, st.fail(s.explain(st.ctx, err))
	}
	if head.StatusCode != http.StatusOK {
		return nil, s.receive(st.ctx, head, r).failure
	}

	st.body = head.Body
	st.lines = bufio.NewScanner(st)
	st.lines.Buffer(make([]byte, 32<<10), eventBytesMax)
	return st, nil
}

// Read reads from the response, and fails if the server has gone silent. Only the time in Read
// counts, so that a slow application is not mistaken for a silent server.
func (st *stream) Read(buffer []byte) (int, error) {
	reading, endReading := context.WithCancel(st.ctx)
	defer endReading()

	silence := time.AfterFunc(silenceBeforeProbe, func() {
		for range silentPeriodsMax - 1 {
			isAlive := st.server.probe(reading, probeTimeout) == nil
			if !isAlive || !sleep(reading, silenceBeforeProbe) {
				break
			}
		}
		if reading.Err() == nil {
			st.abort(errTimedOut)
		}
	})
	defer silence.Stop()
	return st.body.Read(buffer)
}

// next returns the next whole event. A failure ends the stream.
func (st *stream) next() (*event, *failure) {
	e := &event{}
	for st.lines.Scan() {
		line := st.lines.Bytes()
		if len(line) == 0 {
			if e.name != "" {
				return e, nil
			}
			e = &event{}
			continue
		}

		field, value, _ := bytes.Cut(line, []byte(":"))
		value = bytes.TrimPrefix(value, []byte(" "))
		switch string(field) {
		case "event":
			e.name = string(value)
		case "id":
			e.id = string(value)
		case "data":
			e.data = append(append(e.data, value...), '\n')
		}
		if len(e.data) > eventBytesMax {
			return nil, st.fail(errors.New("an event is too large for a server of Quorate"))
		}
	}

	if err := st.lines.Err(); err != nil {
		return nil, st.fail(st.server.explain(st.ctx, err))
	}
	return nil, st.fail(errors.New("the server has ended the stream"))
}

// close closes the connection, and frees the buffer.
func (st *stream) close() {
	st.abort(nil)
	st.lines = nil
}

func (st *stream) fail(err error) *failure {
	return &failure{server: st.server, err: err}
}
