"""The client's record of the entries that are bound to a lease.

A *binding* is a name or a membership that the application wants the lease to hold. A *grant* is one
registration or join of that entry, identified by its fencing token. If the entry goes missing and
is restored, the binding stays, and gets a new grant.

A *digest* is the XOR of the hashes of all current fencing tokens, or of all revisions. The server
sends its digests with each keep-alive, so comparing two numbers shows that nothing is missing or
outdated (protocol H1 and H11). XOR lets the client add or remove one grant without the others.
"""

from __future__ import annotations

import hashlib
import threading
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from ..entries import Entry, Token, entry_path
from ..errors import LeaseLost
from ..transport.epoch import HeldName
from .cleanup import Orphan
from .losses import entry_lost

#: Maximum number of loss reasons that a lease remembers. Older losses get a generic reason.
LOSSES_MAX = 1000
#: Maximum number of deleted grants that a lease remembers.
DELETED_MAX = 10_000


@dataclass(eq=False)
class Binding:
    """A name or a membership that was bound to a lease, and not released."""

    path: str
    #: The body of the request that binds it again, without the lease.
    body: Mapping[str, Any]
    #: The last entry that a server showed for it.
    entry: Entry
    #: The fencing token that keep-alives check. None while the entry is missing, or while
    #: another process with the same member id has it.
    token: Token | None = None
    #: The revision of the last acknowledged write. None while `token` is None.
    revision: str | None = None
    #: All fencing tokens of this binding, with their leases. The user may know only the first.
    tokens: dict[Token, str] = field(default_factory=dict)
    #: True if the whole lease is lost together with this entry.
    is_required: bool = False
    #: True if the registry may have other metadata than `body`.
    is_outdated: bool = False
    #: Identifies the repair in flight. None once the application has overtaken that repair.
    repair: object | None = None
    #: Keeps a name of `cp` listed in `Epochs`.
    held: HeldName | None = None
    #: The thread that bound the entry first.
    thread: threading.Thread = field(default_factory=threading.current_thread)

    @property
    def is_pending(self) -> bool:
        """True if the entry has to be written to the registry again."""
        return self.token is None or self.is_outdated

    @property
    def is_missing_name(self) -> bool:
        return self.token is None and bool(self.entry.name)


class Digests(NamedTuple):
    """The server's and the client's digest of the same thing."""

    server: int
    client: int


class Bindings:
    """The bindings of one lease, by path. The lease's lock guards changes to a binding.

    `digest` always covers the bindings' current fencing tokens, and `meta_digest` their revisions.
    So only `set_grant` may change a binding's `token` or `revision`.
    """

    def __init__(self) -> None:
        self.by_path: dict[str, Binding] = {}
        self.digest = 0
        self.meta_digest = 0

        # The digests differ without any harm if the lease has an entry that the client does not
        # know. These are the digests at the last check that found nothing missing, or outdated.
        self.checked = Digests(0, 0)
        self.checked_meta = Digests(0, 0)

        #: The paths of the application's writes that are in flight.
        self.writing: list[str] = []
        #: Abandoned grants that could not be deleted yet, with their paths.
        self.orphans: dict[Orphan, str] = {}
        #: The `ap` grants that the client has deleted. A deletion is lost if its server fails
        #: before it has replicated it.
        self.deleted: deque[Token] = deque(maxlen=DELETED_MAX)
        self._losses: dict[Token, LeaseLost] = {}

    def get(self, path: str) -> Binding | None:
        return self.by_path.get(path)

    def all(self) -> list[Binding]:
        """Returns a snapshot of the bindings, oldest first. This needs no lock."""
        return list(self.by_path.values())

    def find(self, path: str, token: Token) -> Binding | None:
        """Returns the binding that has or had this fencing token, unless it is released or lost."""
        binding = self.by_path.get(path)
        # The application may pass a `cp` token as a string.
        if binding and str(token) in map(str, binding.tokens):
            return binding
        return None

    def loss(self, entry: Entry) -> LeaseLost | None:
        """Returns why an entry is permanently gone, or None if it is still bound."""
        if self.find(entry_path(entry), entry.token):
            return None
        return self._losses.get(entry.token) or entry_lost(entry, "is not held by this lease")

    def lose(self, binding: Binding, reason: LeaseLost) -> None:
        """Removes a binding, and remembers the reason for `loss`."""
        self.remove(binding)
        self._losses.update(dict.fromkeys(binding.tokens, reason))
        while len(self._losses) > LOSSES_MAX:
            oldest = next(iter(self._losses))
            del self._losses[oldest]

    def has(self, binding: Binding) -> bool:
        """Returns false if the binding was released or lost."""
        return self.by_path.get(binding.path) is binding

    def set_grant(self, binding: Binding, written: Entry | None) -> None:
        """Records an acknowledged write of a live binding, or that its entry is missing."""
        self._toggle_in_digests(binding)
        binding.entry = written or binding.entry
        binding.token = written.token if written else None
        binding.revision = written.revision if written else None
        self._toggle_in_digests(binding)

    def _toggle_in_digests(self, binding: Binding) -> None:
        """Adds a binding's grant to the digests, or removes it if it is included."""
        self.digest ^= digest(binding.token)
        self.meta_digest ^= digest(binding.revision)

    def remove(self, binding: Binding) -> None:
        """Removes a binding and updates the digests. `binding.token` is left unchanged."""
        self._toggle_in_digests(binding)
        del self.by_path[binding.path]

    def copy(self) -> list[Binding]:
        """Returns copies of all bindings, to be read without the lock."""
        return [replace(binding, tokens=dict(binding.tokens)) for binding in self.all()]

    def by_token(self) -> dict[str, Binding]:
        """Returns the bindings that have a fencing token, keyed by its string form."""
        return {str(binding.token): binding for binding in self.all() if binding.token is not None}

    def is_meta_confirmed_by(self, server_digest: int | None) -> bool:
        """Returns true if the `meta_digest` of a keep-alive needs no check."""
        if server_digest is None or server_digest == self.meta_digest:
            return True
        return Digests(server_digest, self.meta_digest) == self.checked_meta

    def add_deleted(self, tokens: list[Token]) -> None:
        """Records the deletion of grants, so that it is repeated if a server still lists them."""
        self.deleted.extend(tokens)
        # The last check may have passed over these grants.
        self.checked_meta = Digests(0, 0)

    def pending(self) -> list[Binding]:
        """Returns the bindings whose entry is missing or has outdated metadata."""
        return [binding for binding in self.by_path.values() if binding.is_pending]

    def has_pending(self) -> bool:
        # This runs for each keep-alive, and a loop is several times faster than `any`.
        for binding in self.by_path.values():
            if binding.is_pending:
                return True
        return False

    def has_missing_name(self) -> bool:
        return any(binding.is_missing_name for binding in self.by_path.values())


def digest(token: Token | None) -> int:
    """Returns the first 8 bytes of the SHA-256 of a fencing token or a revision."""
    if token is None:
        return 0
    return int.from_bytes(hashlib.sha256(str(token).encode()).digest()[:8], "big")
