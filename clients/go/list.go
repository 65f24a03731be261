package quorate

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"
)

// listProgressMin is the number of bytes of a list that have to arrive within each timeout.
const listProgressMin = 64 << 10

var errPaged = errors.New("quorate: the server is too old to send a long list in one piece: " +
	"upgrade the servers to 0.8.0 or later")

// List is the result of listing names or members.
type List struct {
	// Entries is sorted by name or member.
	Entries []Entry
	// Sure is false if a server in the mode ap has responded although it may lack live entries.
	Sure bool
}

// Names lists the names that begin with a prefix. In the mode cp, the list shows one revision. The
// client's timeout applies anew to each 64 KiB, so only the context limits a long list as a whole.
func (c *Client) Names(ctx context.Context, prefix string, options ...ReadOption) (List, error) {
	return c.list(ctx, "names", "&prefix="+url.QueryEscape(prefix), options)
}

// Members lists the members of a group, in the same way as [Client.Names].
func (c *Client) Members(ctx context.Context, group string, options ...ReadOption) (List, error) {
	if err := checkIdentifier("group", group); err != nil {
		return List{}, &Error{call: "a list", causes: []error{err}}
	}
	return c.list(ctx, "groups/"+escapeSegment(group)+"/members", "", options)
}

// list reads a list as one response. Only the wait for its beginning is hedged, so a long list is
// sent once. A list that breaks off is read again from the start, but at most once for each server,
// because progress could otherwise prolong the call forever.
func (c *Client) list(ctx context.Context, path, query string, options []ReadOption) (List, error) {
	omitsMeta := slices.Contains(options, WithoutMeta())
	if omitsMeta {
		query += "&meta=false"
	}

	var broken failures
	deadline := time.Now().Add(c.timeout)
	for retries := 0; ; retries++ {
		r := readRequest(path, func([]byte) (any, error) { return nil, nil }, options)
		// Only a server that cannot send whole lists obeys the limit.
		r.query += "&limit=1000" + query
		r.header = asRows.Clone()
		if slices.Contains(options, WithLargeMeta()) {
			r.header.Set(largeMetaHeader, "true")
		}
		r.timeout = max(time.Until(deadline), time.Millisecond)
		lifetime, end := context.WithCancel(ctx)
		r.listLifetime = lifetime

		response, err := c.read(ctx, r)
		if err != nil {
			end()
			if failed, ok := err.(*Error); ok && omitsMeta && failed.Code == codeMalformed {
				failed.advice = "if the server does not know meta, upgrade the servers"
			}
			return List{}, err
		}
		s := response.server
		blocks, err := response.value.(*download).readBlocks(c, s, &deadline)
		end()

		var entries []Entry
		if err == nil {
			entries, err = parseList(blocks)
		}
		if err == nil {
			return List{Entries: entries, Sure: !response.isUnsure}, nil
		}
		if err == errPaged {
			return List{}, &Error{call: r.String(), causes: []error{err}}
		}

		broken.record(&failure{server: s, err: err})
		failed := broken.toError(r.String(), false)
		if ctx.Err() != nil {
			failed.isUnavailable = ctx.Err() == context.DeadlineExceeded
			return List{}, failed.because(contextErrors(ctx)...)
		}
		c.servers.move(s, c.servers.after(s), "the previous one has broken a list off")
		if time.Until(deadline) <= 0 {
			return List{}, failed.because(context.DeadlineExceeded)
		}
		if retries == len(c.servers.ring()) {
			return List{}, failed
		}
	}
}

// download is the unread body of a list.
type download struct {
	ctx   context.Context
	abort context.CancelCauseFunc
	body  io.ReadCloser
}

// beginList makes an attempt whose context applies only until the response begins.
func (s *server) beginList(
	ctx context.Context, mode Mode, r *request, timeout time.Duration,
) *response {
	d := new(download)
	d.ctx, d.abort = context.WithCancelCause(r.listLifetime)
	detach := context.AfterFunc(ctx, func() { d.abort(nil) })
	defer detach()

	head, err := s.send(d.ctx, mode, r, "", timeout)
	if err != nil {
		return s.failed(s.explain(ctx, err), true)
	}
	if head.StatusCode != http.StatusOK {
		return s.receive(ctx, head, r)
	}

	now := time.Now()
	s.respondedAt.Store(&now)
	d.body = head.Body
	result := s.parse(head, nil, r)
	result.value = d
	return result
}

// readBlocks returns the body in blocks of whole lines, and moves the deadline as it arrives. The
// entries will refer to the blocks, so one that the application keeps does not keep the whole list.
func (d *download) readBlocks(c *Client, s *server, deadline *time.Time) ([]string, error) {
	defer d.body.Close()

	// A server that falls silent leaves time for another one.
	patience := func() time.Duration {
		return time.Until(*deadline) / time.Duration(min(len(c.servers.ring()), 2))
	}
	silence := time.AfterFunc(patience(), func() { d.abort(errTimedOut) })
	defer silence.Stop()

	var blocks []string
	uncounted := 0
	lines := bufio.NewScanner(d.body)
	lines.Buffer(make([]byte, 32<<10), eventBytesMax)
	lines.Split(func(data []byte, isLast bool) (int, []byte, error) {
		end := bytes.LastIndexByte(data, '\n') + 1
		if isLast {
			end = len(data)
		}
		if end == 0 {
			return 0, nil, nil
		}
		return end, data[:end], nil
	})
	for lines.Scan() {
		blocks = append(blocks, lines.Text())
		if uncounted += len(lines.Bytes()); uncounted >= listProgressMin {
			uncounted = 0
			*deadline = time.Now().Add(c.timeout)
		}
		silence.Reset(patience())
	}

	if err := lines.Err(); err != nil {
		return nil, s.explain(d.ctx, err)
	}
	return blocks, nil
}

func parseList(blocks []string) ([]Entry, error) {
	if len(blocks) > 0 && blocks[0][0] == '{' {
		return parsePage(strings.Join(blocks, ""))
	}

	// An empty line marks the end. Every block but the last one ends with a line break.
	last := len(blocks) - 1
	if last < 0 || (blocks[last] != "\n" && !strings.HasSuffix(blocks[last], "\n\n")) {
		return nil, errors.New("the list was cut off")
	}
	blocks[last] = strings.TrimSuffix(blocks[last], "\n")

	count := 0
	for _, block := range blocks {
		count += strings.Count(block, "\n")
	}
	entries := slices.Grow([]Entry(nil), count)
	for _, block := range blocks {
		var err error
		if entries, err = appendRows(entries, block); err != nil {
			return nil, err
		}
	}
	return entries, nil
}

// parsePage parses the response of a server that knows no rows.
func parsePage(text string) ([]Entry, error) {
	var page struct {
		Names   []Entry         `json:"names"`
		Members []Entry         `json:"members"`
		Next    json.RawMessage `json:"next"`
	}
	if err := json.Unmarshal([]byte(text), &page); err != nil {
		return nil, err
	}
	if string(page.Next) != "null" {
		return nil, errPaged
	}

	entries := append(page.Names, page.Members...)
	for i := range entries {
		entries[i].dropPlaceholder()
	}
	return entries, nil
}
