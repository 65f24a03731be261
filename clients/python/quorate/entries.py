"""Registry entries, changes and watch events, and the paths of entries in the HTTP API.

An *entry* is a name with its owner, or one member of a group. A *grant* is one registration or
membership from its creation to its deletion, and is identified by its fencing token.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Callable, Union

from .encoding import encode, segment

#: A fencing token, which identifies one grant: an increasing integer in `cp`, and an opaque string
#: in `ap`.
Token = Union[int, str]
#: Metadata: a JSON object that is stored with an entry.
Meta = Mapping[str, Any]


class MetaOmitted(RuntimeError):
    """The `meta` of an entry was read, although the server has left it out."""


@dataclass(frozen=True)
class Entry:
    """A `name` with its `owner`, or a `group` with one `member`. The unused pair is empty."""

    name: str
    owner: str
    group: str
    member: str
    #: Reading this raises `MetaOmitted` if `meta_omitted` is true.
    meta: Meta = field(hash=False)
    lease: str | None
    token: Token
    #: The time of the registration or join, in UTC.
    since: str
    #: An opaque version for `if_match`. Unlike the fencing token, it changes with the metadata.
    revision: str = ""
    #: True if the metadata is above 16 KiB, or was not asked for. `whereis` returns it.
    meta_omitted: bool = False
    #: True if the lease has ended, and the entry only stays for its `linger_ms`. Nobody holds it.
    lingering: bool = False

    @property
    def guard(self) -> Guard:
        """The guard that lets a write in `cp` succeed only while this grant of a name exists."""
        if not self.name:
            raise ValueError("a member cannot guard a write: use the guard of a name")
        return Guard(self.name, token=self.token)

    @classmethod
    def read(cls, body: Mapping[str, Any]) -> Entry:
        """Parses an entry from its JSON form in the HTTP API."""
        # The constructor of a frozen dataclass would take most of the time of a long list.
        entry = object.__new__(cls)
        fields = entry.__dict__
        fields["name"] = body.get("name", "")
        fields["owner"] = body.get("owner", "")
        fields["group"] = body.get("group", "")
        fields["member"] = body.get("member", "")
        fields["lease"] = body["lease"]
        fields["token"] = read_token(body["token"])
        fields["since"] = body["registered_at"] if "name" in body else body["joined_at"]
        fields["revision"] = body.get("revision", "")
        fields["meta_omitted"] = "meta_omitted" in body
        fields["lingering"] = body.get("lingering", False)
        if not entry.meta_omitted:
            fields["meta"] = body["meta"]
        return entry

    @classmethod
    def read_rows(cls, rows: Iterable[str]) -> list[Entry]:
        """Parses entries from the tab-separated rows of a list or of a watch's state. All but
        the first columns are left to `_Column`, because most are never read."""
        # Touching `__dict__` would create a second object for each entry, and the garbage collector
        # already takes half of the time.
        store = object.__setattr__
        entries = []
        for row in rows:
            flags, key, holder, rest = row.split("\t", 3)
            entry = object.__new__(cls)
            if flags[:1] == "n":
                store(entry, "name", key)
                store(entry, "owner", holder)
            elif flags[:1] == "m":
                store(entry, "group", key)
                store(entry, "member", holder)
            else:
                raise ValueError(f"a row has the flags {flags!r}")
            if "l" in flags:
                store(entry, "lingering", True)
            store(entry, "_columns", rest)
            entries.append(entry)
        return entries

    def __eq__(self, other: object) -> bool:
        return self._values() == other._values() if isinstance(other, Entry) else NotImplemented

    def _values(self) -> tuple[object, ...]:
        key = (self.name, self.owner, self.group, self.member)
        meta = None if self.meta_omitted else self.meta
        return (key, self.lease, self.token, self.since, self.revision, meta, self.lingering)

    def __repr__(self) -> str:
        key, holder = (self.name, self.owner) if self.name else (self.group, self.member)
        note = ", lingering" if self.lingering else ""
        return f"<Entry {key!r}: {holder!r}, token {self.token}{note}>"


class _Column:
    """Parses a field of an `Entry` from its row. Python asks only if the entry lacks the field. The
    columns are the fencing token, the revision, the lease, the node, the time and the metadata."""

    def __init__(self, parse: Callable[[list[str]], object]) -> None:
        self._parse = parse

    def __get__(self, entry: Any, _: type) -> object:
        return self if entry is None else self._parse(entry._columns.split("\t"))


class _MetaColumn:
    """Like `_Column`, but keeps the result, because metadata may be large."""

    def __get__(self, entry: Any, _: type) -> object:
        if entry is None:
            return self

        text = entry._columns.split("\t")[5]
        if not text:
            advice = "read it with client.whereis()" if entry.name else "list it with meta=True"
            raise MetaOmitted(f"the metadata of {entry!r} was omitted: {advice}")
        meta = {} if text == "{}" else json.loads(text)
        object.__setattr__(entry, "meta", meta)
        return meta


#: What an entry has in place of the fields that `read` or `read_rows` has left out.
_FALLBACKS = {
    "name": "",
    "owner": "",
    "group": "",
    "member": "",
    "token": _Column(lambda columns: read_token(columns[0])),
    "revision": _Column(lambda columns: columns[1] or columns[0]),
    "lease": _Column(lambda columns: columns[2] or None),
    "since": _Column(lambda columns: _format_time(int(columns[4]))),
    "meta_omitted": _Column(lambda columns: not columns[5]),
    "meta": _MetaColumn(),
    "_columns": "\t" * 5,
}
for _name, _fallback in _FALLBACKS.items():
    setattr(Entry, _name, _fallback)


def _format_time(millis: int) -> str:
    """Formats a time as the JSON of the HTTP API does, without trailing zeros."""
    seconds, rest = divmod(millis, 1000)
    fraction = f".{rest:03}".rstrip(".0")
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(seconds)) + fraction + "Z"


@dataclass(frozen=True)
class Guard:
    """A condition of a write in `cp`, with exactly one of the three options: the name has this
    fencing `token`, is unchanged since this `revision`, or is `absent`."""

    name: str
    token: Token | None = None
    revision: str | None = None
    absent: bool = False


@dataclass(frozen=True)
class PastGrant:
    """A registration with a lease that has ended. Its times are in UTC, by a server's clock."""

    owner: str
    token: Token
    since: str
    until: str
    #: `release` by the holder, `expiry`, or `intervention` by another client, such as a yield.
    cause: str
    #: `unregistered`, `lease_revoked`, `lease_expired` or `replaced`.
    reason: str
    #: The credential of the request that ended the grant, if there was one.
    credential: str | None

    @classmethod
    def read(cls, body: Mapping[str, Any]) -> PastGrant:
        """Parses a grant from its JSON form in the HTTP API."""
        return cls(
            owner=body["owner"],
            token=read_token(body["token"]),
            since=body["registered_at"],
            until=body["ended_at"],
            cause=body["cause"],
            reason=body["reason"],
            credential=body["credential"],
        )


@dataclass(frozen=True)
class History:
    """The latest grants of a name that have ended, oldest first, and its entry if it has one."""

    past: tuple[PastGrant, ...]
    current: Entry | None
    #: The entry of the name while it only lingers, so that it has no holder but is not free.
    lingering: Entry | None = None

    @classmethod
    def read(cls, body: Mapping[str, Any]) -> History:
        """Parses a history from its JSON form in the HTTP API."""
        past = tuple(map(PastGrant.read, body["past"]))
        current = body["current"]
        lingering = body.get("lingering")
        return cls(past, current and Entry.read(current), lingering and Entry.read(lingering))


@dataclass(frozen=True)
class Change:
    """One change: `registered`, `updated`, `ended`, `joined`, `left` and so on."""

    kind: str
    #: The entry after the change, or just before its deletion. None for a lease or a conflict.
    entry: Entry | None
    #: The complete JSON of the change, with fencing tokens converted as in `Entry`.
    data: Mapping[str, Any] = field(hash=False, repr=False)

    @property
    def cause(self) -> str | None:
        """That of `PastGrant`, if a name with a lease has `ended` in `cp`."""
        return self.data.get("cause")

    @property
    def credential(self) -> str | None:
        """The credential of the request that ended such a name, if there was one."""
        return self.data.get("credential")

    @classmethod
    def read(cls, body: Mapping[str, Any]) -> Change:
        """Parses a change from its JSON form in the HTTP API."""
        entry = body.get("entry")

        data = dict(body)
        for key, part in body.items():
            if isinstance(part, dict) and "token" in part:
                data[key] = {**part, "token": read_token(part["token"])}
        return cls(body["kind"], entry and Entry.read(entry), data)


@dataclass(frozen=True)
class Event:
    """One event of a watch.

    `kind` is one of:

    - `state`: `entries` is one page of the current state.
    - `synced`: the state is complete.
    - `change`: `changes` has the changes of one revision, or of one whole transaction.
    - `progress`: the watch is up to date.
    - `stalled`: changes may arrive late, because the server cannot currently provide them.
    - `resync`: changes were missed.
    - `sure`, in `ap`: from now on, the server lists all live entries.
    - `unsure`, in `ap`: the server may be missing live entries.
    """

    kind: str
    entries: tuple[Entry, ...] = ()
    changes: tuple[Change, ...] = ()


def copy_meta(meta: Meta | None) -> Meta:
    """Returns a deep copy that the caller cannot change. Raises `TypeError` unless it is JSON, and
    `ValueError` if two keys, such as 1 and "1", become the same string."""
    if not meta:
        return {}
    copy: Meta = json.loads(encode(dict(meta)), object_pairs_hook=_reject_duplicates)
    return copy


def _reject_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    result = {}
    for key, value in pairs:
        if key in result:
            raise ValueError(f"two keys both become {key!r} in JSON: use only strings as keys")
        result[key] = value
    return result


def check_recipe_name(name: str) -> None:
    """Rejects the invalid names that a server would accept once a recipe has added its suffix."""
    if name in ("", ".", ".."):
        raise ValueError(f"{name!r} is not a valid name: choose one that is not empty, '.' or '..'")


def check_not_empty(what: str, key: str) -> None:
    """Rejects an empty key. In a path, a server would take it for a route that does not exist."""
    if key == "":
        raise ValueError(f"{what} is empty: choose one of 1 to 512 bytes")


def entry_path(entry: Entry) -> str:
    return name_path(entry.name) if entry.name else member_path(entry.group, entry.member)


def name_path(name: str) -> str:
    check_not_empty("a name", name)
    return f"names/{segment(name)}"


def member_path(group: str, member: str) -> str:
    check_not_empty("a group", group)
    check_not_empty("a member", member)
    return f"groups/{segment(group)}/members/{segment(member)}"


def is_older(token: Token, than: Token) -> bool:
    """Compares two fencing tokens of one mode. In `ap` they are dot-separated hexadecimal numbers,
    starting with a timestamp.
    """
    return _numbers(token) < _numbers(than)


def _numbers(token: Token) -> list[int]:
    # Reading the decimal digits of a `cp` token as hexadecimal keeps the order of the tokens.
    return [int(part, 16) for part in str(token).split(".")]


def read_token(text: str) -> Token:
    """Parses a fencing token. In `cp` it becomes an integer, because "10" sorts before "9"."""
    return int(text) if text.isdecimal() else text
