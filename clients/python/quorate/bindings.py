"""What a client believes that its lease holds."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from .entry import Entry, Token


@dataclass(eq=False)
class Binding:
    """A name or a membership that was bound to a lease, and not released."""

    path: str
    #: The body of the request that binds it again, without the lease.
    body: Mapping[str, Any]
    #: The last entry that a server showed for it.
    entry: Entry
    #: The token that keep-alives check. None while the entry is absent, or a twin has it.
    token: Token | None = None
    #: Every token that it has had, with its lease. The user may know only the first.
    tokens: dict[Token, str] = field(default_factory=dict)


class Bindings:
    """The bindings of one lease, by path. The lease's lock guards them.

    `digest` is always that of the believed tokens, as a server computes it for a keep-alive.
    """

    def __init__(self) -> None:
        self.by_path: dict[str, Binding] = {}
        self.digest = 0

    def has(self, binding: Binding) -> bool:
        """Returns false if the binding was released."""
        return self.by_path.get(binding.path) is binding

    def believe(self, binding: Binding, token: Token | None) -> None:
        """Replaces the token of a binding that was not released."""
        self.digest ^= digest(binding.token) ^ digest(token)
        binding.token = token

    def remove(self, binding: Binding) -> None:
        """Removes a binding, which keeps its token."""
        self.digest ^= digest(binding.token)
        del self.by_path[binding.path]

    def copy(self) -> list[Binding]:
        """Returns copies of all bindings, to be read without the lock."""
        return [replace(one, tokens=dict(one.tokens)) for one in self.by_path.values()]

    def believed(self) -> dict[str, Binding]:
        """Returns the bindings that have a token, by the token's text."""
        return {str(one.token): one for one in self.by_path.values() if one.token is not None}

    def absent(self) -> list[Binding]:
        """Returns the bindings that the lease does not hold at present, names first."""
        absent = [one for one in self.by_path.values() if one.token is None]
        return sorted(absent, key=lambda one: not one.entry.name)


def digest(token: Token | None) -> int:
    """Returns the first 8 bytes of the SHA-256 of a token's text."""
    if token is None:
        return 0
    return int.from_bytes(hashlib.sha256(str(token).encode()).digest()[:8], "big")
