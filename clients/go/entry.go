package quorate

import (
	"encoding/json"
	"strconv"
	"time"
)

// Entry is a registered name, with Name and Owner, or a member of a group, with Group and Member.
type Entry struct {
	Name   string `json:"name,omitempty"`
	Owner  string `json:"owner,omitempty"`
	Group  string `json:"group,omitempty"`
	Member string `json:"member,omitempty"`

	// Meta is a JSON object. The client may share it between entries, so do not modify it.
	Meta json.RawMessage `json:"meta"`
	// MetaOmitted says that Meta is empty only because it is above 16 KiB. A lookup returns it.
	MetaOmitted bool `json:"meta_omitted,omitempty"`
	// Lease is the id of the lease with which the entry ends, or empty.
	Lease string `json:"lease,omitempty"`
	// Token identifies the grant, and stays the same when the metadata changes.
	Token Token `json:"token"`
	// Revision identifies the last change of the entry.
	Revision Revision `json:"revision"`
	// Node is the id of the server that received the write.
	Node uint64 `json:"node"`

	// RegisteredAt is the time at which a name was granted.
	RegisteredAt time.Time `json:"registered_at"`
	// JoinedAt is the time at which a member joined.
	JoinedAt time.Time `json:"joined_at"`
}

// DecodeMeta stores the metadata in v, like [json.Unmarshal].
func (e Entry) DecodeMeta(v any) error {
	return json.Unmarshal(e.Meta, v)
}

// key is the identity of an entry. A name keeps its key when its owner changes.
type key struct {
	name, group, member string
}

func (e *Entry) key() key {
	return key{name: e.Name, group: e.Group, member: e.Member}
}

func (k key) String() string {
	if k.name != "" {
		return "the name " + strconv.Quote(k.name)
	}
	return "the member " + strconv.Quote(k.member) + " of " + strconv.Quote(k.group)
}

// Token is a fencing token. It is not a string, so that nobody orders two tokens as text.
type Token struct {
	text string
}

// TokenOf returns the fencing token whose [Token.String] is text.
func TokenOf(text string) Token {
	return Token{text}
}

// String returns the token as the servers and the command `quorate` write it.
func (t Token) String() string {
	return t.text
}

// Number returns a token of the mode cp, where each grant has a higher number than the one before.
// It returns 0 for a token of the mode ap, which cannot be used for fencing.
func (t Token) Number() uint64 {
	number, err := strconv.ParseUint(t.text, 10, 64)
	if err != nil {
		return 0
	}
	return number
}

// MarshalText implements [encoding.TextMarshaler].
func (t Token) MarshalText() ([]byte, error) {
	return []byte(t.text), nil
}

// UnmarshalText implements [encoding.TextUnmarshaler].
func (t *Token) UnmarshalText(text []byte) error {
	t.text = string(text)
	return nil
}

// Revision is a position in the history of a registry. Compare revisions only for equality.
type Revision string
