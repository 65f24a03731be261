"""The Python client for Quorate, a replicated registry of names and groups.

with quorate.Client("http://127.0.0.1:7401").election("scheduler", owner="worker-1") as leader:
    while leader.valid:
        work(leader.token)

Applications need only the names that this module exports. A member of those classes that begins
with an underscore is internal, even if other modules of the package use it.

Inside the package, each of these layers imports only the ones below it:

- `client`: the entry point.
- `recipes`: elections, groups, semaphores, shards and shared configuration.
- `leases` and `watches`: holding entries, and following their changes.
- `batching` and `listing`: several calls in one request, and lists that are read page by page.
- `session`: the client as the layers above see it.
- `transport` and `aio`: requests with failover, and support for asyncio.
- `runtime`: threads, timers and signals.
- `errors`, `entries` and `encoding`: plain values.
"""

from .aio import Stop
from .client import Client
from .entries import Change, Entry, Event, Meta, Token
from .errors import (
    Error,
    HandlerStuck,
    Incompatible,
    LeaseLost,
    NoAnswer,
    NotApplied,
    OutcomeUnknown,
    Refused,
)
from .leases.block import LeaseBlock
from .leases.lease import Lease
from .leases.losses import end_process
from .listing import Listing, Pages
from .recipes.config import Config, ConfigWatch
from .recipes.election import Election, Leader
from .recipes.group import Group, Membership
from .recipes.semaphore import Permit, Semaphore
from .recipes.shards.handlers import Shard
from .recipes.shards.shards import Shards
from .watches.view import View
from .watches.watch import Watch

__all__ = [
    "Change",
    "Client",
    "Config",
    "ConfigWatch",
    "Election",
    "Entry",
    "Error",
    "Event",
    "Group",
    "HandlerStuck",
    "Incompatible",
    "Leader",
    "Lease",
    "LeaseBlock",
    "LeaseLost",
    "Listing",
    "Membership",
    "Meta",
    "NoAnswer",
    "NotApplied",
    "OutcomeUnknown",
    "Pages",
    "Permit",
    "Refused",
    "Semaphore",
    "Shard",
    "Shards",
    "Stop",
    "Token",
    "View",
    "Watch",
    "end_process",
]
