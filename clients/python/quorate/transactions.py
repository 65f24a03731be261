"""The commands of a transaction, which is applied as a whole or not at all (protocol C22)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Union

from .entries import Entry, Guard, Meta, Token, copy_meta
from .runtime.steps import Steps
from .session import Session
from .transport.epoch import Epochs
from .transport.request import Request, guard_bodies, register_command, register_request
from .transport.response import read_deletion


@dataclass(frozen=True)
class Register:
    """A registration with the options of `Client.register`. With the id of a `lease`, the name ends
    with that lease, but no `Lease` checks whether it is still held."""

    name: str
    owner: str
    meta: Meta | None = None
    takeover: bool = False
    if_match: str | None = None
    if_absent: bool = False
    lease: str | None = None


@dataclass(frozen=True)
class Unregister:
    """The deletion of the registration with this fencing token, or else of the current one."""

    name: str
    token: Token | None = None


@dataclass(frozen=True)
class Join:
    """A membership that stays until it is deleted, or until the `lease` with this id ends. The
    client never joins again, because the guards might no longer hold."""

    group: str
    member: str
    meta: Meta | None = None
    lease: str | None = None


@dataclass(frozen=True)
class Leave:
    """The deletion of the membership with this fencing token, or else of the current one."""

    group: str
    member: str
    token: Token | None = None


Command = Union[Register, Unregister, Join, Leave]


def registration(
    client: Session, command: Mapping[str, Any], guards: Iterable[Guard] | None
) -> Request:
    """Returns the request of `Client.register`."""
    if guards is None:
        return register_request(command)
    guards = list(guards)
    return register_request(command, guards)._replace(epoch=client._shared(Epochs).find(guards))


def transact(
    client: Session, commands: Iterable[Command], guards: Iterable[Guard], timeout: float | None
) -> Steps[list[Entry | bool]]:
    """The steps of `Client.transact`."""
    guards = list(guards)
    bodies = [_command_body(command) for command in commands]
    leases = [each["lease"] for body in bodies for each in body.values() if each.get("lease")]
    epoch = client._shared(Epochs).find(guards, leases)

    def read(body: Mapping[str, Any]) -> list[Entry | bool]:
        if len(body["results"]) != len(bodies):
            raise ValueError(f"{len(body['results'])} results for {len(bodies)} commands")
        return [read_success(result) for result in body["results"]]

    # The field `guards` makes a batch a transaction, even if the list is empty.
    body = {"commands": bodies, "guards": guard_bodies(guards)}
    request = Request("POST", "batch", body, epoch=epoch)
    return (yield from client.call_steps(request, read, timeout)).get()


def read_success(result: Mapping[str, Any]) -> Entry | bool:
    """Parses a successful result of a batch: an entry, or whether a deletion has found one."""
    return Entry.read(result["entry"]) if "entry" in result else read_deletion(result)


def _command_body(command: Command) -> dict[str, Any]:
    if isinstance(command, Register):
        fields = register_command(
            command.name,
            command.owner,
            command.meta,
            takeover=command.takeover,
            if_match=command.if_match,
            if_absent=command.if_absent,
        )
        return {"register": {**fields, "lease": command.lease}}
    if isinstance(command, Join):
        fields = {"group": command.group, "member": command.member, "lease": command.lease}
        return {"join": {**fields, "meta": copy_meta(command.meta)}}
    if not isinstance(command, (Unregister, Leave)):
        raise TypeError(f"a command must be a Register, Unregister, Join or Leave, not {command!r}")

    token = None if command.token is None else str(command.token)
    if isinstance(command, Unregister):
        return {"unregister": {"name": command.name, "token": token}}
    return {"leave": {"group": command.group, "member": command.member, "token": token}}
