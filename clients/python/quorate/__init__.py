"""The Python client for Quorate, a replicated registry of names and groups.

with quorate.Client("http://127.0.0.1:7401").election("scheduler", owner="worker-1") as leader:
    while leader.valid:
        work(leader.token)
"""

from .aio import Stop
from .block import LeaseBlock
from .client import Client
from .config import Config, ConfigWatch
from .election import Election, Leader
from .entry import Change, Entry, Event, Meta, Token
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
from .group import Group, Membership
from .handlers import Shard
from .lease import Lease
from .listing import Listing, Pages
from .losses import end_process
from .semaphore import Permit, Semaphore
from .shards import Shards
from .view import View
from .watch import Watch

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
