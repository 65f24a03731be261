package quorate

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"time"
)

// Entry is a registered name, with Name and Owner, or a member of a group, with Group and Member.
type Entry struct {
	Name   string `json:"name,omitempty"`
	Owner  string `json:"owner,omitempty"`
	Group  string `json:"group,omitempty"`
	Member string `json:"member,omitempty"`

	// Meta is a JSON object. The client may share it between entries, so do not modify it.
	// If it is omitted, it has no bytes, so that decoding it or writing it back fails.
	Meta json.RawMessage `json:"meta,omitempty"`
	// MetaOmitted says that Meta is above 16 KiB, or was not asked for. A lookup returns it.
	MetaOmitted bool `json:"meta_omitted,omitempty"`
	// Lease is the id of the lease with which the entry ends, or empty.
	Lease string `json:"lease,omitempty"`
	// Lingering says that the lease has ended, and that the entry only stays for a while. Its owner
	// no longer holds it, and its fencing token is no longer current.
	Lingering bool `json:"lingering,omitempty"`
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

// DecodeMeta stores the metadata in v, like [json.Unmarshal], or fails with [ErrMetaOmitted].
func (e Entry) DecodeMeta(v any) error {
	if e.MetaOmitted {
		return ErrMetaOmitted
	}
	return json.Unmarshal(e.Meta, v)
}

// dropPlaceholder removes the empty object that JSON has in place of omitted metadata.
func (e *Entry) dropPlaceholder() {
	if e != nil && e.MetaOmitted {
		e.Meta = json.RawMessage{}
	}
}

// emptyMeta is shared by all rows without metadata. It has no spare capacity to append to.
var emptyMeta = json.RawMessage{'{', '}'}

// appendRows parses tab-separated rows, each of which ends with a line break. The strings of the
// entries are parts of the text, so that most rows need no allocation.
func appendRows(entries []Entry, text string) ([]Entry, error) {
	for text != "" {
		var row string
		row, text, _ = strings.Cut(text, "\n")
		var columns [9]string
		hasNext := true
		for i := range columns {
			if !hasNext {
				return nil, fmt.Errorf("a row has only %d columns", i)
			}
			columns[i], row, hasNext = strings.Cut(row, "\t")
		}

		node, nodeErr := strconv.ParseUint(columns[6], 10, 64)
		millis, timeErr := strconv.ParseInt(columns[7], 10, 64)
		if nodeErr != nil || timeErr != nil {
			return nil, cmp.Or(nodeErr, timeErr)
		}
		revision := Revision(cmp.Or(columns[4], columns[3]))
		e := Entry{Token: Token{columns[3]}, Revision: revision, Lease: columns[5], Node: node}
		e.Lingering = strings.Contains(columns[0], "l")

		switch flags := columns[0]; {
		case strings.HasPrefix(flags, "n"):
			e.Name, e.Owner, e.RegisteredAt = columns[1], columns[2], time.UnixMilli(millis).UTC()
		case strings.HasPrefix(flags, "m"):
			e.Group, e.Member, e.JoinedAt = columns[1], columns[2], time.UnixMilli(millis).UTC()
		default:
			return nil, fmt.Errorf("a row has the flags %q", flags)
		}

		e.Meta = emptyMeta
		if meta := columns[8]; meta != "{}" {
			e.Meta = json.RawMessage(meta)
			e.MetaOmitted = meta == ""
		}
		entries = append(entries, e)
	}
	return entries, nil
}

// asRows asks for entries as rows, whose metadata neither end has to parse. Do not modify it.
var asRows = http.Header{"Quorate-Rows": {"true"}}

// decodeEntry parses a row, or the JSON that a server may send instead.
func decodeEntry(body []byte) (any, error) {
	if bytes.HasPrefix(body, []byte("{")) {
		return decodeAs[Entry](body)
	}
	entries, err := appendRows(nil, string(body))
	if err != nil || len(entries) != 1 {
		return nil, cmp.Or(err, errors.New("no entry"))
	}
	return &entries[0], nil
}

// id returns the name, or the member within its group.
func (e *Entry) id() string {
	return cmp.Or(e.Name, e.Member)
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
