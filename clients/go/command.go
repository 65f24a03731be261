package quorate

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"time"
	"unicode/utf8"
)

const largeMetaHeader = "Quorate-Large-Meta"

// Option adds to a write. A write fails as not applied if it has an option that does not fit it.
type Option interface {
	applyTo(*Command)
}

type optionFunc func(*Command)

func (f optionFunc) applyTo(c *Command) {
	f(c)
}

// Meta gives a name or member the JSON object that v encodes to. A write without this option
// leaves the entry with empty metadata.
func Meta(v any) Option {
	meta, err := encodeMeta(v)
	return optionFunc(func(c *Command) {
		c.fields.Meta = meta
		c.fail(err)
	})
}

// LargeMeta is like [Meta], but lets a name in the mode cp have up to 700 KiB instead of 16 KiB.
// Watches omit such a value, and so do lists without [WithLargeMeta].
func LargeMeta(v any) Option {
	meta := Meta(v)
	return optionFunc(func(c *Command) {
		meta.applyTo(c)
		c.allowsLargeMeta = true
	})
}

// TTL sets how long an entry outlives its process, for a call that creates a lease of its own:
// [Client.Lead], [Client.Campaign], [Client.Acquire] or [Client.KeepJoined]. The default is 10 s.
func TTL(ttl time.Duration) Option {
	return optionFunc(func(c *Command) {
		c.ttl = ttl
		c.fail(checkTTL(ttl))
	})
}

// Takeover registers a name even if it has another owner.
func Takeover() Option {
	return optionFunc(func(c *Command) {
		c.fields.Takeover = true
		c.conditions++
	})
}

// IfToken makes a registration require that the name has this fencing token. It makes a deletion
// hit only the grant with this fencing token, and succeed if that grant is already gone.
func IfToken(token Token) Option {
	return optionFunc(func(c *Command) {
		c.fields.Token = token.text
		c.conditions++
		c.fail(checkPosition("fencing token", token.text))
	})
}

// IfRevision makes a registration require that the name's entry still has this revision.
func IfRevision(revision Revision) Option {
	return optionFunc(func(c *Command) {
		c.fields.IfMatch = string(revision)
		c.conditions++
		c.fail(checkPosition("revision", string(revision)))
	})
}

// IfAbsent makes a registration require that the name has no entry, not even of the same owner.
func IfAbsent() Option {
	return optionFunc(func(c *Command) {
		c.fields.IfNoneMatch = "*"
		c.conditions++
	})
}

// Guard is a condition on any name, under which a write in the mode cp is applied. If a guard does
// not hold, the write fails with [ErrGuardFailed]. A guarded write is never sent again once it may
// have been applied.
//
// The writes that one of this client's names guards are applied in order, even after an unknown
// outcome. If a write has several such guards, that holds for the first one. A write under a lease
// is in order with the other writes of that lease instead.
//
// A Guard is an [Option], and a leader gets one from [Held.Guard].
type Guard struct {
	fields guardFields
	err    error
}

type guardFields struct {
	Name     string `json:"name"`
	Token    string `json:"token,omitempty"`
	Revision string `json:"revision,omitempty"`
	Absent   bool   `json:"absent,omitempty"`
}

// HasToken returns a guard that holds while a name has this fencing token.
func HasToken(name string, token Token) Guard {
	text := token.text
	return Guard{guardFields{Name: name, Token: text}, checkPosition("fencing token", text)}
}

// HasRevision returns a guard that holds while a name's entry has this revision.
func HasRevision(name string, revision Revision) Guard {
	text := string(revision)
	return Guard{guardFields{Name: name, Revision: text}, checkPosition("revision", text)}
}

// IsAbsent returns a guard that holds while a name is free.
func IsAbsent(name string) Guard {
	return Guard{fields: guardFields{Name: name, Absent: true}}
}

func (g Guard) check() error {
	if g.err != nil {
		return g.err
	}
	return checkIdentifier("name of a guard", g.fields.Name)
}

func (g Guard) applyTo(c *Command) {
	c.guards = append(c.guards, g.fields)
	c.fail(g.check())
}

// Command is one write of a [Client.Batch] or [Client.Commit].
type Command struct {
	verb   verb
	fields commandFields
	guards []guardFields
	ttl    time.Duration
	// allowsLargeMeta is true if the request needs largeMetaHeader.
	allowsLargeMeta bool
	// isOverdue is true if the command cleans up after a lease that could not be renewed.
	isOverdue bool
	// conditions counts the options that exclude each other.
	conditions int
	// err is the first mistake in the command, which is reported when the command is used.
	err error
}

type verb string

const (
	verbRegister   verb = "register"
	verbUnregister verb = "unregister"
	verbJoin       verb = "join"
	verbLeave      verb = "leave"
)

// commandFields is a command as a batch has it.
type commandFields struct {
	Name        string          `json:"name,omitempty"`
	Owner       string          `json:"owner,omitempty"`
	Group       string          `json:"group,omitempty"`
	Member      string          `json:"member,omitempty"`
	Meta        json.RawMessage `json:"meta,omitempty"`
	Lease       string          `json:"lease,omitempty"`
	Takeover    bool            `json:"takeover,omitempty"`
	Token       string          `json:"token,omitempty"`
	IfMatch     string          `json:"if_match,omitempty"`
	IfNoneMatch string          `json:"if_none_match,omitempty"`
}

// RegisterCommand returns the command of [Client.Register].
func RegisterCommand(name, owner string, options ...Option) Command {
	c := newCommand(verbRegister, commandFields{Name: name, Owner: owner}, options)
	c.fail(checkIdentifier("owner", owner))
	if c.conditions > 1 {
		c.fail(errors.New("use only one of Takeover, IfToken, IfRevision and IfAbsent"))
	}
	return c
}

// UnregisterCommand returns the command of [Client.Unregister].
func UnregisterCommand(name string, options ...Option) Command {
	return newCommand(verbUnregister, commandFields{Name: name}, options)
}

// JoinCommand returns the command of [Client.Join].
func JoinCommand(group, member string, options ...Option) Command {
	c := newCommand(verbJoin, commandFields{Group: group, Member: member}, options)
	if c.conditions > 0 {
		c.fail(errors.New("a join has no condition: use a Guard instead"))
	}
	return c
}

// LeaveCommand returns the command of [Client.Leave].
func LeaveCommand(group, member string, options ...Option) Command {
	return newCommand(verbLeave, commandFields{Group: group, Member: member}, options)
}

func newCommand(verb verb, fields commandFields, options []Option) Command {
	c := Command{verb: verb, fields: fields}
	if verb == verbRegister || verb == verbUnregister {
		c.fail(checkIdentifier("name", fields.Name))
	} else {
		c.fail(checkIdentifier("group", fields.Group))
		c.fail(checkIdentifier("member", fields.Member))
	}

	for _, option := range options {
		option.applyTo(&c)
	}

	hasOnlyToken := c.conditions == 1 && c.fields.Token != ""
	if c.isDelete() && (c.fields.Meta != nil || (c.conditions > 0 && !hasOnlyToken)) {
		c.fail(errors.New("a deletion takes only IfToken and guards: leave out the other options"))
	}
	return c
}

// deleteCommand returns the command that deletes exactly this grant.
func deleteCommand(entry *Entry) Command {
	if entry.Name != "" {
		return UnregisterCommand(entry.Name, IfToken(entry.Token))
	}
	return LeaveCommand(entry.Group, entry.Member, IfToken(entry.Token))
}

func (c *Command) fail(err error) {
	if c.err == nil {
		c.err = err
	}
}

// takeTTL removes the option TTL from a command that gets a lease of its own.
func (c *Command) takeTTL() time.Duration {
	ttl := c.ttl
	c.ttl = 0
	if ttl == 0 {
		return defaultTTL
	}
	return ttl
}

// mistake returns what is wrong with a command that is about to be sent.
func (c *Command) mistake() error {
	switch {
	case c.verb == "":
		return errors.New("a Command is empty: create it with a function such as RegisterCommand")
	case c.err == nil && c.ttl != 0:
		return errors.New("the option TTL is only for Lead, Campaign, Acquire and KeepJoined " +
			"of a Client: use one of those, or write through a lease from NewLease")
	}
	return c.err
}

// check returns the error of a call whose command cannot be sent.
func (c *Command) check() error {
	if err := c.mistake(); err != nil {
		return notSent(c.String(), err)
	}
	return nil
}

// String describes the command.
func (c Command) String() string {
	if c.verb == verbRegister || c.verb == verbUnregister {
		return fmt.Sprintf("%s %q", c.verb, c.fields.Name)
	}
	return fmt.Sprintf("%s %q as %q", c.verb, c.fields.Group, c.fields.Member)
}

func (c *Command) key() key {
	return key{name: c.fields.Name, group: c.fields.Group, member: c.fields.Member}
}

func (c *Command) isDelete() bool {
	return c.verb == verbUnregister || c.verb == verbLeave
}

func (c *Command) mayNeedLargeMeta() bool {
	return c.verb == verbRegister && !c.allowsLargeMeta && len(c.fields.Meta) > 16<<10
}

// isHarmlessLate returns whether an abandoned attempt does no harm at any later time, so that the
// command may be sent again (protocol C6). hasEpoch says whether it carries its lease's epoch.
func (c *Command) isHarmlessLate(hasEpoch bool) bool {
	switch {
	case len(c.guards) > 0:
		return false
	case c.isDelete():
		return c.fields.Token != ""
	}
	return hasEpoch && c.conditions == 0
}

// item returns the command as an element of a batch.
func (c *Command) item() json.RawMessage {
	return fmt.Appendf(nil, `{"%s":%s}`, c.verb, encode(&c.fields))
}

// request returns the request that has only this command, and that is sent once.
func (c *Command) request() *request {
	fields := &c.fields
	r := &request{method: http.MethodDelete, path: c.key().path(), isWrite: true, command: c}
	r.header = http.Header{}
	if fields.Token != "" {
		r.query = "&token=" + url.QueryEscape(fields.Token)
	}
	if c.isDelete() {
		r.decode = decodeAs[deletion]
		if c.isOverdue {
			r.header.Set(causeHeader, causeExpiry)
		}
		return r
	}

	r.method = http.MethodPut
	r.decode = decodeEntry
	maps.Copy(r.header, asRows)
	r.body = encode(struct {
		Owner  string        `json:"owner,omitempty"`
		Lease  string        `json:"lease,omitempty"`
		Guards []guardFields `json:"guards,omitempty"`
	}{fields.Owner, fields.Lease, c.guards})
	r.body = withMeta(r.body, fields.Meta)

	switch {
	case fields.Takeover:
		r.query = "&takeover=true"
	case fields.IfMatch != "":
		r.header.Set("If-Match", `"`+fields.IfMatch+`"`)
	case fields.IfNoneMatch != "":
		r.header.Set("If-None-Match", "*")
	}
	if c.allowsLargeMeta {
		r.header.Set(largeMetaHeader, "true")
	}
	return r
}

// withMeta adds metadata to a JSON object. The encoder would check all of it once more.
func withMeta(object []byte, meta json.RawMessage) []byte {
	if len(meta) == 0 {
		return object
	}
	if len(object) > len("{}") {
		object[0] = ','
	} else {
		object = object[1:]
	}
	return slices.Concat([]byte(`{"meta":`), meta, object)
}

// mayShareGuards returns whether the command can be in one transaction with others that have the
// same guards. Those are checked only once, so no command may change their result.
func (c *Command) mayShareGuards() bool {
	return !slices.ContainsFunc(c.guards, func(g guardFields) bool { return g.Name == c.fields.Name })
}

// deletion is the body of a successful deletion.
type deletion struct {
	Ended string `json:"ended"`
}

// encode returns the JSON of a value that cannot fail to have one.
func encode(v any) []byte {
	text, err := marshal(v)
	if err != nil {
		panic("quorate: " + err.Error())
	}
	return text
}

// marshal is like [json.Marshal], but does not escape HTML, which would inflate metadata.
func marshal(v any) ([]byte, error) {
	var text bytes.Buffer
	encoder := json.NewEncoder(&text)
	encoder.SetEscapeHTML(false)
	err := encoder.Encode(v)
	return bytes.TrimSuffix(text.Bytes(), []byte("\n")), err
}

func encodeMeta(v any) (json.RawMessage, error) {
	if raw, ok := v.(json.RawMessage); ok && raw != nil && len(raw) == 0 {
		return nil, ErrMetaOmitted
	}

	meta, err := marshal(v)
	switch {
	case err != nil:
		return nil, fmt.Errorf("the metadata cannot be encoded as JSON: %w", err)
	case string(meta) == "null":
		return nil, nil
	case meta[0] != '{':
		return nil, fmt.Errorf("metadata is a JSON object, unlike a %T: use a struct or a map", v)
	}
	return meta, nil
}

// checkIdentifier rejects what would reach the servers as another identifier: an empty segment
// changes a path, and JSON replaces invalid UTF-8. The servers check the rest.
func checkIdentifier(what, text string) error {
	if text == "" {
		return fmt.Errorf("the %s is empty: give it at least one character", what)
	}
	if !utf8.ValidString(text) {
		return fmt.Errorf("the %s %q is not UTF-8: write binary data in hex", what, text)
	}
	return nil
}

// checkPosition checks a fencing token or revision. An empty one would drop its condition.
func checkPosition(what, text string) error {
	if text == "" || !isVisibleASCII(text) {
		return fmt.Errorf("%q is not a %s: use that of an Entry", text, what)
	}
	return nil
}
