"""The Python client for Quorate, a replicated registry of names and groups.

with quorate.Client("http://127.0.0.1:7401").election("scheduler", owner="worker-1") as leader:
    while leader.valid:
        work(leader.token)

Applications need only the names that this module exports. A member of those classes that begins
with an underscore is internal, even if other modules of the package use it.

Inside the package, each of these layers imports only the ones below it:

- `testing`: test doubles and a local server, which applications import as `quorate.testing`.
- `client`: the entry point.
- `recipes`: elections, groups, semaphores, shards and shared configuration.
- `leases` and `watches`: holding entries, and following their changes.
- `batching` and `listing`: several calls in one request, and whole lists.
- `transactions`: several commands that are applied together.
- `session`: the client as the layers above see it.
- `transport` and `aio`: requests with failover, and support for asyncio.
- `runtime`: threads, timers and signals.
- `errors`, `entries` and `encoding`: plain values.
"""

from .aio import Stop
from .client import Client
from .entries import Change, Entry, Event, Guard, History, Meta, MetaOmitted, PastGrant, Token
from .errors import (
    Denied,
    Error,
    GuardFailed,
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
from .transactions import Command, Join, Leave, Register, Unregister
from .watches.view import View
from .watches.watch import Watch

# The package takes its version from this line.
__version__ = "0.8.0"

__all__ = [
    "Change",
    "Client",
    "Command",
    "Config",
    "ConfigWatch",
    "Denied",
    "Election",
    "Entry",
    "Error",
    "Event",
    "Group",
    "Guard",
    "GuardFailed",
    "HandlerStuck",
    "History",
    "Incompatible",
    "Join",
    "Leader",
    "Lease",
    "LeaseBlock",
    "LeaseLost",
    "Leave",
    "Listing",
    "Membership",
    "Meta",
    "MetaOmitted",
    "NoAnswer",
    "NotApplied",
    "OutcomeUnknown",
    "Pages",
    "PastGrant",
    "Permit",
    "Refused",
    "Register",
    "Semaphore",
    "Shard",
    "Shards",
    "Stop",
    "Token",
    "Unregister",
    "View",
    "Watch",
    "end_process",
]
