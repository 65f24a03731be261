package quorate

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"
)

// resend is the condition under which a request may be sent again.
type resend int

const (
	// resendIfNotApplied allows it only if the attempt was certainly not applied.
	resendIfNotApplied resend = iota
	// resendInTurn allows it once the attempt was abandoned, because a late one is harmless
	// (protocol C6).
	resendInTurn
	// resendHedged allows it even while the attempt is under way (protocol H10).
	resendHedged
	// resendPromptly is like resendHedged, but a lease is at stake, so the request is sent in place
	// of probes.
	resendPromptly
)

// request is a request that can be sent to any server. It does not change once it is being sent.
type request struct {
	method string
	// path is relative to the registry, unless it begins with a slash.
	path string
	// query has the parameters, each with a leading "&".
	query  string
	header http.Header
	body   []byte
	// decode parses the body of a successful response. It is nil for a probe.
	decode func(body []byte) (any, error)

	resend resend
	// timeout replaces the client's, unless it is zero.
	timeout time.Duration
	// wait is how long a registration waits in the queue of its name (protocol C21).
	wait time.Duration
	// lease is the lease whose epoch each attempt carries, or nil.
	lease     *epochs
	isWrite   bool
	isGuarded bool
	isStale   bool
	// listLifetime is nil unless the request is for a whole list. An attempt then succeeds once its
	// response begins, and its value is a [download], which ends with this context.
	listLifetime context.Context

	// isShareable is true if command, or the lookup of name, may become a part of a batch.
	isShareable bool
	command     *Command
	name        string
}

// String describes the request for an error.
func (r *request) String() string {
	if r.command != nil {
		return r.command.String()
	}
	return r.method + " " + r.path
}

// send begins an attempt that the client gives up after timeout, and returns the response's head.
// It follows no redirect, because the access token goes only to the application's endpoints.
func (s *server) send(
	ctx context.Context, mode Mode, r *request, epoch string, timeout time.Duration,
) (*http.Response, error) {
	// The wait leaves at least a quarter of the timeout for the write that precedes it.
	wait := min(r.wait, timeout/4*3)
	timeout -= wait

	// A server that gives up first can often report that a write was not applied, whereas the
	// client's own timeout leaves the outcome unknown.
	timeout -= min(timeout/10, 100*time.Millisecond)
	timeoutMillis := min(max(timeout.Milliseconds(), 1), 30_000)

	target := s.url + r.path
	if !strings.HasPrefix(r.path, "/") {
		target = s.url + "/v1/" + string(mode) + "/" + r.path +
			"?timeout_ms=" + strconv.FormatInt(timeoutMillis, 10) + r.query
	}
	message, err := http.NewRequestWithContext(ctx, r.method, target, bytes.NewReader(r.body))
	if err != nil {
		return nil, err
	}

	maps.Copy(message.Header, r.header)
	if s.access.token != nil {
		token, err := s.access.token(ctx)
		if err != nil {
			return nil, err
		}
		message.Header.Set("Authorization", "Bearer "+token)
	}
	if s.access.clusterID != "" {
		message.Header.Set("Quorate-Cluster-Id", s.access.clusterID)
	}
	if epoch != "" {
		message.Header.Set("Quorate-Epoch", epoch)
	}
	if r.wait > 0 {
		message.Header.Set("Quorate-Wait", strconv.FormatInt(wait.Milliseconds(), 10))
	}
	return s.roundTrip(message)
}

func (k key) path() string {
	if k.name != "" {
		return "names/" + escapeSegment(k.name)
	}
	return "groups/" + escapeSegment(k.group) + "/members/" + escapeSegment(k.member)
}

func escapeSegment(text string) string {
	// A proxy would remove these two segments.
	if text == "." || text == ".." {
		return strings.Repeat("%2E", len(text))
	}
	return strings.ReplaceAll(url.QueryEscape(text), "+", "%20")
}

// response is the result of an attempt. It has either a value or a failure.
type response struct {
	server  *server
	value   any
	failure *failure

	isUnsure bool
	// incarnation is 0 unless the response creates or renews a lease in a cluster with epochs.
	incarnation int64
}

// isDecisive returns whether no other attempt can improve on this result.
func (result *response) isDecisive() bool {
	return result.failure == nil || result.failure.isFinal()
}

// failed returns the result of an attempt that has got no valid response.
func (s *server) failed(err error, mayBeApplied bool) *response {
	return &response{server: s, failure: &failure{server: s, err: err, mayBeApplied: mayBeApplied}}
}

// parse decides what a response proves (protocol C3). The status alone proves nothing, because a
// proxy may respond with 503 after it has passed a write on.
func (s *server) parse(head *http.Response, body []byte, r *request) *response {
	result := &response{server: s, isUnsure: head.Header.Get("Quorate-Sure") == "false"}
	invalid := func(reason error) *response {
		const advice = "check that the endpoint is a server of Quorate, with the right scheme"
		err := fmt.Errorf("status %d, but %w: %s", head.StatusCode, reason, advice)
		invalid := s.failed(err, true)
		invalid.failure.httpStatus = head.StatusCode
		return invalid
	}

	if head.StatusCode/100 == 2 {
		if head.Header.Get("Quorate-Revision") == "" {
			return invalid(errors.New("no revision"))
		}
		var err error
		if result.value, err = r.decode(body); err != nil {
			return invalid(err)
		}
		if text := head.Header.Get("Quorate-Incarnation"); text != "" {
			result.incarnation, _ = strconv.ParseInt(text, 10, 64)
		}
		return result
	}

	f := &failure{server: s, httpStatus: head.StatusCode}
	result.failure = f
	err := json.Unmarshal(body, &f.problem)
	if err == nil && f.Code != "" && f.Status == head.StatusCode {
		f.Current.dropPlaceholder()
		f.mayBeApplied = f.Outcome != "not_applied"
		return result
	}

	// These statuses are sent before a request has been read, and so come without a problem.
	switch head.StatusCode {
	case http.StatusRequestURITooLong, http.StatusRequestHeaderFieldsTooLarge:
		f.problem = problem{
			Status: head.StatusCode,
			Code:   codeTooLarge,
			Title:  "The URL or the headers are too long",
			Detail: "use fewer or shorter names, or a prefix",
		}
		return result
	}
	return invalid(errors.New("no error code"))
}

// errorOf returns the error of a request whose only attempt has this result, or nil.
func (result *response) errorOf(r *request) error {
	if result.failure == nil {
		return nil
	}
	var only failures
	only.record(result.failure)
	return only.toError(r.String(), r.isWrite)
}

// decodeAs parses a body into a new T, and returns its pointer.
func decodeAs[T any](body []byte) (any, error) {
	value := new(T)
	return value, json.Unmarshal(body, value)
}
