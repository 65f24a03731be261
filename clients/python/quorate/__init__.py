"""A client of Quorate, a replicated registry of names and groups.

with quorate.Client("http://127.0.0.1:7401").election("scheduler", owner="worker-1") as leader:
    while leader.valid:
        work(leader.token)
"""

from .client import Client
from .election import Election, Leader
from .entry import Change, Entry, Event
from .errors import Error, LeaseLost, NoAnswer, NotApplied, OutcomeUnknown, Refused
from .group import Group, GroupWatch, Membership
from .lease import Lease
from .losses import end_process
from .watch import Watch

__all__ = [
    "Change",
    "Client",
    "Election",
    "Entry",
    "Error",
    "Event",
    "Group",
    "GroupWatch",
    "Leader",
    "Lease",
    "LeaseLost",
    "Membership",
    "NoAnswer",
    "NotApplied",
    "OutcomeUnknown",
    "Refused",
    "Watch",
    "end_process",
]
