"""A request of the HTTP API as a value, which also says whether it may be sent more than once."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from ..entries import Meta, copy_meta, name_path


class Request(NamedTuple):
    """A request. `path` is what follows the mode in the HTTP API, such as `names/scheduler`."""

    method: str
    path: str
    body: Mapping[str, Any] | None = None
    headers: Mapping[str, str] = {}
    #: True if the request may be retried although an earlier attempt may have been applied.
    is_idempotent: bool = True

    @property
    def is_keep_alive(self) -> bool:
        return self.method == "POST" and self.path.endswith("/keepalive")

    @property
    def is_hedged(self) -> bool:
        """True if a duplicate is harmless even after the response (protocol H10). A late join, for
        example, would undo a leave or restore old metadata, but an unused lease simply expires.
        """
        creates_fresh_lease = self.path == "leases" and "lease" not in (self.body or {})
        return self.method == "GET" or self.is_keep_alive or creates_fresh_lease


#: A read without a body or headers, for callers that pass the complete path separately.
PLAIN_GET = Request("GET", "")


def register_without_lease(
    name: str,
    owner: str,
    meta: Meta | None,
    *,
    takeover: bool = False,
    if_match: str | None = None,
    if_absent: bool = False,
) -> Request:
    """Returns the request of `Client.register`, which explains the options."""
    path = name_path(name) + ("?takeover=true" if takeover else "")
    body = {"owner": owner, "meta": copy_meta(meta)}

    headers = {}
    if if_match is not None:
        headers["If-Match"] = f'"{if_match}"'
    if if_absent:
        headers["If-None-Match"] = "*"
    return Request("PUT", path, body, headers, is_idempotent=False)
