package quorate

import (
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
)

// The error of a write matches exactly one of these two errors with [errors.Is].
var (
	// ErrNotApplied means that the write has had no effect, and never will.
	ErrNotApplied = errors.New("quorate: the write was not applied")
	// ErrUnknownOutcome means that the write may have been applied, or may be applied later.
	ErrUnknownOutcome = errors.New("quorate: the outcome of the write is unknown")
)

var (
	// ErrUnavailable means that no server could serve a call, and that a later call may succeed.
	ErrUnavailable = errors.New("quorate: no server is available")
	// ErrLost is the cause with which the context of a lease or of a held entry is cancelled when
	// the client can no longer rely on it.
	ErrLost = errors.New("quorate: lost")
	// ErrYielded is the cause with which such a context is cancelled when the holder is asked to
	// hand over. The holder can still save a checkpoint; see [Held.Owned]. The error also matches
	// [ErrLost], because the work has to stop all the same.
	ErrYielded error = yieldError{}
	// ErrReleased is the cause with which such a context is cancelled by its own holder.
	ErrReleased = errors.New("quorate: released by its holder")
	// ErrClosed means that the client, or the local copy, has been closed.
	ErrClosed = errors.New("quorate: closed: create a new one to continue")
	// ErrMetaOmitted means that the metadata of an entry was used, although it is omitted.
	ErrMetaOmitted = errors.New("quorate: the metadata of the entry was omitted: " +
		"look the entry up with the client's Whereis or Member")
	// ErrHandlerStuck means that the handler of a shard has ignored its context.
	ErrHandlerStuck = errors.New("quorate: a handler is stuck")
	// ErrNeedsCP means that a client in the mode ap was asked for a lease.
	ErrNeedsCP = errors.New("quorate: the Go client holds leases only in the mode cp: set Mode " +
		"to quorate.CP, or register the service with `quorate agent`, which holds it in ap")
)

type yieldError struct{}

func (yieldError) Error() string {
	return "quorate: asked to yield"
}

func (yieldError) Unwrap() error {
	return ErrLost
}

// Code is an error code of the HTTP API. Use [errors.Is] to check an error for a code, also for one
// without a constant: errors.Is(err, quorate.Code("registry_full")).
type Code string

// These are the codes that applications usually handle.
const (
	ErrNotFound      Code = "not_found"      // The name is free, or the member is absent.
	ErrNameTaken     Code = "name_taken"     // The name has another owner or lease.
	ErrGuardFailed   Code = "guard_failed"   // A [Guard] does not hold.
	ErrTokenStale    Code = "token_stale"    // The condition [IfToken] does not hold.
	ErrRevisionStale Code = "revision_stale" // The condition [IfRevision] does not hold.
	ErrNameExists    Code = "name_exists"    // The condition [IfAbsent] does not hold.
	ErrUnauthorized  Code = "unauthorized"   // The access token is missing or invalid.
	ErrForbidden     Code = "forbidden"      // The credential lacks a permission.
)

const (
	codeQueued       Code = "queued"
	codeEpochStale   Code = "epoch_stale"
	codeLeaseExpired Code = "lease_expired"
	codeLeaseUnknown Code = "lease_unknown"
	codeNoSuchRoute  Code = "no_such_route"
	codeUnknownHost  Code = "unknown_host"
	codeWrongCluster Code = "wrong_cluster"
	codeWrongShape   Code = "wrong_shape"
	codeMalformed    Code = "malformed"
	codeOverloaded   Code = "overloaded"
	codeRegistryFull Code = "registry_full"
	codeTooLarge     Code = "too_large"
)

func (c Code) Error() string {
	return "quorate: " + string(c)
}

// Error is the error of a call. With [errors.Is], it matches its [Code], its outcome if the call is
// a write, [ErrUnavailable] if waiting may help, and the error and cause of an ended context.
type Error struct {
	// Code is the code of the response that explains the error best, or empty if there is none.
	Code Code
	// Current is the entry that stood in the way of a write, if the response has it.
	Current *Entry
	// Guard is the name in the guard that does not hold, after [ErrGuardFailed].
	Guard string
	// Command is the index of the command whose rejection has failed a [Client.Commit], or nil.
	Command *int

	// call describes what was asked for.
	call string
	// outcome is nil unless the call is a write.
	outcome       error
	isUnavailable bool
	isYielded     bool
	failures      []*failure
	// causes has the reasons that lie with the client, such as an ended context.
	causes []error
	advice string
}

func (e *Error) Error() string {
	var parts []string
	if len(e.causes) > 0 {
		parts = append(parts, strings.TrimPrefix(e.causes[0].Error(), "quorate: "))
	}
	for _, f := range e.failures {
		parts = append(parts, f.String())
	}

	switch {
	case e.advice != "":
		parts = append(parts, e.advice)
	case e.outcome == ErrUnknownOutcome:
		parts = append(parts, "the write may still take effect, so read before you repeat it")
	case e.Code == ErrUnauthorized:
		parts = append(parts, "check the access token (Credential or CredentialFile)")
	case e.Code == codeWrongCluster:
		parts = append(parts, "correct the endpoints or the cluster id")
	case e.isUnavailable:
		parts = append(parts, "try again, or check the endpoints with `quorate cluster`")
	}

	outcome := ""
	if e.outcome == ErrNotApplied {
		outcome = " was not applied"
	} else if e.outcome == ErrUnknownOutcome {
		outcome = " has an unknown outcome"
	}
	return fmt.Sprintf("quorate: %s%s: %s", e.call, outcome, strings.Join(parts, "; "))
}

// Unwrap returns everything that the error matches.
func (e *Error) Unwrap() []error {
	matches := slices.Clone(e.causes)
	if e.Code != "" {
		matches = append(matches, e.Code)
	}
	if e.outcome != nil {
		matches = append(matches, e.outcome)
	}
	if e.isUnavailable {
		matches = append(matches, ErrUnavailable)
	}
	return matches
}

// notSent returns the error of a write that has failed before any request was sent.
func notSent(call string, causes ...error) *Error {
	return &Error{call: call, outcome: ErrNotApplied, causes: causes}
}

// problem is the body of an error response.
type problem struct {
	Status  int    `json:"status"`
	Code    Code   `json:"code"`
	Title   string `json:"title"`
	Detail  string `json:"detail"`
	Outcome string `json:"outcome"`
	Current *Entry `json:"current"`
	Guard   string `json:"guard"`
	Command *int   `json:"command"`
	Epoch   int64  `json:"epoch"`
	Yielded bool   `json:"yielded"`
}

// failure is the result of an attempt that has not succeeded. It has either a problem or err.
type failure struct {
	server *server
	problem
	err error
	// httpStatus is the status of the response, even of an invalid one, or 0 if there was none.
	httpStatus int
	// mayBeApplied is false only if the attempt certainly has no effect (protocol C3).
	mayBeApplied bool
}

// errTimedOut is the failure of a server that has left an attempt without a response.
var errTimedOut = errors.New("no response in time")

func (f *failure) String() string {
	if f.err != nil {
		return fmt.Sprintf("%s: %v", f.server.url, f.err)
	}

	text := fmt.Sprintf("%s (%s)", strings.TrimSuffix(f.Title, "."), string(f.Code))
	if f.Guard != "" {
		// The server's detail refers to a field of its response.
		text += fmt.Sprintf(": the name %q has changed, so stop the work that needs it", f.Guard)
	} else if f.Detail != "" {
		text += ": " + f.Detail
	} else if f.Current != nil && f.Current.Owner != "" {
		text += fmt.Sprintf(": its owner is %q", f.Current.Owner)
	}
	if f.isFinal() {
		return text
	}
	return f.server.url + ": " + text
}

// isLocalRejection returns whether the failure may be due to one server's settings (protocol H9).
func (f *failure) isLocalRejection() bool {
	return f.Code == ErrUnauthorized || f.Code == ErrForbidden || f.Code == codeUnknownHost
}

// isTemporary returns whether the same request may succeed later. It goes by the status, so that it
// also knows the codes of later releases.
func (f *failure) isTemporary() bool {
	switch f.Status {
	case 0, http.StatusRequestTimeout, http.StatusMisdirectedRequest, http.StatusTooManyRequests:
		return true
	}
	return f.Status >= 500
}

// isFinal returns whether every other server would respond in the same way.
func (f *failure) isFinal() bool {
	return f.Code == codeRegistryFull || (!f.isTemporary() && !f.isLocalRejection())
}

// rank is higher for a failure that explains more.
func (f *failure) rank() int {
	switch {
	case f.isFinal():
		return 5
	case f.isLocalRejection():
		return 3
	case f.Code == codeWrongCluster:
		return 2
	case f.Code != "":
		return 4
	case f.err != errTimedOut:
		return 1
	}
	return 0
}

// failures collects the failed attempts of a call or of a stream.
type failures struct {
	// byServer has the failure of each server that explains the most.
	byServer []*failure
	// mayBeApplied never becomes false again, because a later failure proves nothing about an
	// earlier attempt.
	mayBeApplied bool
	// asked counts the failures since a local rejection, including that one. It is 0 if there was
	// none, or if a server has since accepted the client.
	asked int
}

func (all *failures) record(f *failure) {
	all.mayBeApplied = all.mayBeApplied || f.mayBeApplied

	switch {
	case f.isLocalRejection():
		all.asked++
	case f.Code != "" && f.Code != codeWrongCluster:
		all.asked = 0
	case all.asked > 0:
		all.asked++
	}

	i := slices.IndexFunc(all.byServer, func(kept *failure) bool { return kept.server == f.server })
	if i < 0 {
		all.byServer = append(all.byServer, f)
	} else if f.rank() >= all.byServer[i].rank() || f.isLocalRejection() {
		all.byServer[i] = f
	}
}

// areUnanimous returns whether each of so many servers was asked, and all that have responded have
// rejected the client (protocol H9).
func (all *failures) areUnanimous(servers int) bool {
	return all.asked >= servers
}

// toError combines the failures so far.
func (all *failures) toError(call string, isWrite bool) *Error {
	e := &Error{call: call, failures: slices.Clone(all.byServer)}
	if isWrite && all.mayBeApplied {
		e.outcome = ErrUnknownOutcome
	} else if isWrite {
		e.outcome = ErrNotApplied
	}
	if len(e.failures) == 0 {
		return e
	}

	slices.SortStableFunc(e.failures, func(a, b *failure) int { return b.rank() - a.rank() })
	first := e.failures[0]
	e.Code = first.Code
	e.Current = first.Current
	e.Guard = first.Guard
	e.isYielded = first.Yielded
	e.isUnavailable = first.isTemporary()
	if first.isFinal() && !all.mayBeApplied {
		e.failures = e.failures[:1]
	}
	return e
}
