"""The requests with which `record` fills a server."""

from __future__ import annotations

import contextlib
import hashlib
import http.client
import json
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import Any

HTTP_PORT = 17401
# No timer of this length fires during a test, so the table stays as it was recorded.
DAY_MS = 86_400_000
SHORT_TTL_MS = 2_000
# A lease with this many entries is released in two log entries.
LARGE_LEASE_ENTRIES = 10_001
LARGE = {"Quorate-Large-Meta": "true"}


@dataclass(frozen=True)
class Client:
    """Sends requests below /v1/, with an access token if it has one."""

    token: str | None = None

    def send(
        self, request: str, body: Any = None, headers: dict[str, str] | None = None
    ) -> tuple[http.client.HTTPResponse, bytes]:
        method, path = request.split(" ")
        bearer = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        content = None if body is None else json.dumps(body)
        connection = http.client.HTTPConnection("127.0.0.1", HTTP_PORT, timeout=60)
        with contextlib.closing(connection):
            connection.request(method, f"/v1/{path}", content, {**bearer, **(headers or {})})
            response = connection.getresponse()
            return response, response.read()

    def expect(
        self, status: int, request: str, body: Any = None, headers: dict[str, str] | None = None
    ) -> Any:
        response, content = self.send(request, body, headers)
        assert response.status == status, f"{request}: {response.status} {content[:500]!r}"
        return json.loads(content)

    def download(self, path: str) -> bytes:
        response, content = self.send(f"GET {path}")
        assert response.status == 200, f"{path}: {response.status} {content[:500]!r}"
        return content

    def batch(self, commands: list[Any]) -> list[int]:
        """Returns the status of each command."""
        response = self.expect(200, "POST cp/batch?timeout_ms=30000", {"commands": commands})
        return [result["status"] for result in response["results"]]

    def has_ended(self, lease: str) -> bool:
        leases = self.expect(200, "GET cp/leases?limit=1000&consistency=stale")["leases"]
        return all(listed["lease"] != lease for listed in leases)

    @contextlib.contextmanager
    def slow_disk(self, sync_delay_ms: int) -> Iterator[None]:
        self.expect(200, "PUT faults", {"disk": {"sync_delay_ms": sync_delay_ms}})
        yield
        self.expect(200, "PUT faults", {"disk": {}})


def until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.01)


def large_meta(kibibytes: int, tag: str) -> dict[str, str]:
    return {"tag": tag, "fill": "x" * (kibibytes * 1024 - 100)}


def sha256(token: str) -> str:
    return hashlib.sha256(token.encode()).hexdigest()


@dataclass(frozen=True)
class Workload:
    """Writes whose names, groups and leases begin with `prefix`.

    Each write has entries of its own, so that a replay which ignores one of its options ends with
    another table. `user` holds the leases, and `admin` intervenes.
    """

    prefix: str
    user: Client
    admin: Client

    def id(self, name: str) -> str:
        return f"{self.prefix}-{name}"

    def name(self, name: str) -> str:
        return f"cp/names/{self.id(name)}"

    def member(self, member: str) -> str:
        return f"cp/groups/{self.id('web')}/members/{member}"

    def lease(self, name: str, ttl_ms: int = DAY_MS, **terms: object) -> str:
        body = {"lease": self.id(name), "ttl_ms": ttl_ms, **terms}
        self.user.expect(201, "POST cp/leases", body)
        return self.id(name)

    def hold(self, name: str, lease: str | None = None, owner: str = "alice") -> Any:
        body = {"owner": owner, "lease": lease, "meta": {"of": name}}
        return self.user.expect(201, f"PUT {self.name(name)}", body)

    def join(self, member: str, lease: str | None = None, query: str = "") -> Any:
        body = {"lease": lease, "meta": {"of": member}}
        return self.user.expect(201, f"PUT {self.member(member)}{query}", body)

    def wait(self, name: str, owner: str, lease: str, meta: Any = None) -> None:
        body = {"owner": owner, "lease": lease, "meta": meta or {}}
        response = self.user.expect(
            409, f"PUT {self.name(name)}", body, {"Quorate-Wait": "1", **LARGE}
        )
        assert response["code"] == "queued", response

    def write_version_3(self) -> None:
        self.write_conditions()
        self.write_members()
        self.write_ends()
        self.write_batches()
        self.write_concurrently()

    def write_all(self) -> None:
        self.write_version_3()
        self.write_metadata()
        self.write_epochs()
        self.write_guards()
        self.write_queues()
        self.write_terms()
        self.write_yields()
        self.write_values()
        self.write_prefix_guards()

    def write_conditions(self) -> None:
        """Lets each condition hold for one name, and fail for another."""
        expect = self.user.expect
        bob = {"owner": "bob"}
        lease = self.lease("kept")

        expect(201, f"PUT {self.name('bare')}", bob)
        expect(201, f"PUT {self.name('own-lease')}", {**bob, "ttl_ms": DAY_MS})
        self.hold("taken", lease)
        expect(409, f"PUT {self.name('taken')}", bob)
        self.hold("updated", lease)
        expect(200, f"PUT {self.name('updated')}", {"owner": "alice", "lease": lease})

        self.hold("taken-over", lease)
        self.admin.expect(201, f"PUT {self.name('taken-over')}?takeover=true", bob)
        token = self.hold("handed-over", lease)["token"]
        expect(201, f"PUT {self.name('handed-over')}?token={token}", bob)
        expect(412, f"PUT {self.name('taken')}?token={token}", bob)

        unchanged = {"If-Match": f'"{self.hold("unchanged", lease)["revision"]}"'}
        expect(201, f"PUT {self.name('unchanged')}", bob, unchanged)
        expect(412, f"PUT {self.name('taken')}", bob, unchanged)

        self.hold("present")
        expect(201, f"PUT {self.name('present')}", bob, {"If-Match": "*"})
        expect(412, f"PUT {self.name('not-present')}", bob, {"If-Match": "*"})
        expect(201, f"PUT {self.name('absent')}", bob, {"If-None-Match": "*"})
        expect(412, f"PUT {self.name('bare')}", {**bob, "meta": {"n": 1}}, {"If-None-Match": "*"})

    def write_members(self) -> None:
        expect = self.user.expect
        lease = self.lease("members")

        expect(201, f"PUT {self.member('bare')}", {})
        self.join("leased", lease)
        expect(409, f"PUT {self.member('leased')}", {})
        self.join("updated")
        expect(200, f"PUT {self.member('updated')}", {"meta": {"n": 2}})

        self.join("left", lease)
        expect(200, f"DELETE {self.member('left')}")
        token = self.join("left-by-token", lease)["token"]
        expect(200, f"DELETE {self.member('left-by-token')}?token={token}")
        self.user.send(f"DELETE {self.member('leased')}?token={token}")

    def write_ends(self) -> None:
        """Ends grants for each reason and by each cause that the history knows."""
        lease = self.lease("ends")
        token = self.hold("released", lease)["token"]
        self.user.expect(200, f"DELETE {self.name('released')}?token={token}")
        self.hold("deleted", lease)
        self.user.send(f"DELETE {self.name('deleted')}?token={token}")
        self.admin.expect(200, f"DELETE {self.name('deleted')}")

        for name, client in [("revoked", self.user), ("revoked-by-admin", self.admin)]:
            lease = self.lease(name)
            self.hold(name, lease)
            self.join(name, lease)
            client.expect(200, f"DELETE cp/leases/{lease}")

        # The table, and not the server that takes the request, protects another's lease.
        if self.user != self.admin:
            foreign = replace(self, user=self.admin).lease("foreign")
            self.user.expect(403, f"PUT {self.name('foreign')}", {"owner": "o", "lease": foreign})
            self.user.expect(403, f"DELETE cp/leases/{foreign}")

        lease = self.lease("expired", SHORT_TTL_MS)
        self.hold("expired", lease)
        self.join("expired", lease)
        until("the lease expires", lambda: self.admin.has_ended(lease))

    def write_batches(self) -> None:
        lease = self.lease("batch")
        group = self.id("staff")
        for bound in [None, lease]:
            name = self.id("batch-leased" if bound else "batch")
            statuses = self.user.batch(
                [
                    {"register": {"name": name, "owner": "alice", "lease": bound}},
                    {"register": {"name": name, "owner": "bob"}},
                    {"register": {"name": f"{name}-gone", "owner": "bob"}},
                    {"unregister": {"name": f"{name}-gone"}},
                ]
            )
            assert statuses == [201, 409, 201, 200], statuses
            statuses = self.user.batch(
                [
                    {"join": {"group": group, "member": name, "lease": bound}},
                    {"join": {"group": group, "member": name, "meta": {"n": 2}}},
                    {"leave": {"group": group, "member": "nobody"}},
                ]
            )
            assert statuses == [201, 409 if bound else 200, 404], statuses

    def write_concurrently(self) -> None:
        """Lets writes queue up behind a slow disk, so that the leader merges them."""
        lease = self.lease("merged")
        with self.admin.slow_disk(100), ThreadPoolExecutor(16) as pool:
            list(pool.map(lambda number: self.hold(f"merged-{number}", lease), range(16)))

    def write_metadata(self) -> None:
        expect = self.user.expect
        body = {"owner": "alice", "meta": large_meta(20, "large")}
        expect(201, f"PUT {self.name('large')}", body, LARGE)
        expect(201, f"PUT {self.name('large')}?takeover=true&keep_meta=true", {"owner": "alice"})
        self.join("kept-meta")
        expect(200, f"PUT {self.member('kept-meta')}?keep_meta=true", {})
        self.join("hidden", query="?hidden=true")
        self.join("hidden-leased", self.lease("hidden"), "?hidden=true")

    def write_epochs(self) -> None:
        lease = self.id("epoch")
        response, _ = self.user.send("POST cp/leases", {"lease": lease, "ttl_ms": DAY_MS})
        incarnation = int(response.headers["Quorate-Incarnation"])

        def write(status: int, name: str, incarnation: int, epoch: int) -> None:
            headers = {"Quorate-Epoch": f"{lease} {incarnation} {epoch}"}
            body = {"owner": "alice", "lease": lease}
            self.user.expect(status, f"PUT {self.name(name)}", body, headers)

        write(201, "epoch", incarnation, 7)
        write(409, "stale-epoch", incarnation, 6)
        write(410, "stale-incarnation", incarnation - 1, 8)

        # The holder is known by its epoch, so a revocation without one is an intervention.
        headers = {"Quorate-Epoch": f"{lease} {incarnation} 7"}
        token = self.hold("epoch-released", lease)["token"]
        self.user.expect(200, f"DELETE {self.name('epoch-released')}?token={token}", None, headers)
        self.hold("epoch-deleted", lease)
        self.user.expect(200, f"DELETE {self.name('epoch-deleted')}")

    def write_guards(self) -> None:
        # After an update, the fencing token differs from the revision.
        self.hold("guard")
        entry = self.user.expect(200, f"PUT {self.name('guard')}", {"owner": "alice"})
        name = entry["name"]
        holding = [
            {"name": name, "token": entry["token"]},
            {"name": name, "revision": entry["revision"]},
            {"name": self.id("nobody"), "absent": True},
        ]
        failing = [
            {"name": name, "token": entry["revision"]},
            {"name": name, "revision": entry["token"]},
            {"name": name, "absent": True},
        ]
        self.user.expect(201, f"PUT {self.name('guarded')}", {"owner": "o", "guards": holding})
        for number, guard in enumerate(failing):
            body = {"owner": "o", "guards": [guard]}
            self.user.expect(412, f"PUT {self.name(f'unguarded-{number}')}", body)

        def register(name: str) -> Any:
            return {"register": {"name": self.id(name), "owner": "bob"}}

        commands = [register("committed-1"), register("committed-2")]
        self.user.expect(200, "POST cp/batch", {"guards": holding, "commands": commands})
        commands = [register("rolled-back"), register("guard")]
        self.user.expect(409, "POST cp/batch", {"guards": [], "commands": commands})

    def write_queues(self) -> None:
        # The order of arrival is neither that of the owners nor that of their leases.
        leases = {owner: self.lease(f"waits-{owner}") for owner in ["bob", "carol", "dave"]}
        self.hold("queue", self.lease("queue"))
        self.wait("queue", "carol", leases["carol"], {"place": 1})
        self.wait("queue", "dave", leases["dave"], large_meta(20, "dave"))
        self.wait("queue", "bob", leases["bob"])

        # One waiter gives up, one loses its lease, one gets the name, and one keeps waiting.
        holder = self.lease("served")
        revoked = self.lease("waits-erin")
        self.hold("served", holder)
        self.wait("served", "bob", leases["bob"])
        self.wait("served", "erin", revoked)
        self.wait("served", "dave", leases["dave"], large_meta(20, "served"))
        self.wait("served", "carol", leases["carol"])
        body = {"owner": "bob", "lease": leases["bob"]}
        self.user.expect(409, f"PUT {self.name('served')}", body)
        self.user.expect(200, f"DELETE cp/leases/{revoked}")
        self.user.expect(200, f"DELETE cp/leases/{holder}")

    def write_terms(self) -> None:
        """Leaves leases with terms in each state: live, lingering, and past their lingering."""

        def fill(name: str, ttl_ms: int = DAY_MS, **terms: object) -> str:
            lease = self.lease(name, ttl_ms, **terms)
            self.hold(name, lease)
            self.join(name, lease)
            return lease

        fill("terms", linger_ms=DAY_MS - 1)
        fill("terms-heir", linger_ms=DAY_MS - 2, heir="heir")
        later = {"lease": fill("terms-later"), "ttl_ms": DAY_MS, "heir": "heir"}
        self.user.expect(200, "POST cp/leases", later)

        # An heir replaces only the lease's id in an owner that begins with it.
        terms = {"lease": "w1", "ttl_ms": DAY_MS, "linger_ms": 100, "heir": "free"}
        self.user.expect(201, "POST cp/leases", terms)
        self.hold("inherited-in-part", "w1", "w1:8080")
        self.hold("inherited", "w1")
        revoked = [
            "w1",
            fill("lingers-revoked", linger_ms=DAY_MS - 3, heir="heir"),
            fill("inherited-immediately", heir="heir"),
            fill("lingered", linger_ms=100),
        ]
        for lease in revoked:
            self.user.expect(200, f"DELETE cp/leases/{lease}")

        waiter = self.lease("waits-for-expiry")
        fill("lingers-expired", SHORT_TTL_MS, linger_ms=DAY_MS - 4)
        self.wait("lingers-expired", "bob", waiter)
        self.hold("served-at-expiry", self.lease("served-at-expiry", SHORT_TTL_MS))
        self.wait("served-at-expiry", "bob", waiter)
        fill("inherited-expired", SHORT_TTL_MS, linger_ms=100, heir="heir")

        def owner(name: str) -> Any:
            return self.user.expect(200, f"GET {self.name(name)}")["owner"]

        until("the last timer fires", lambda: owner("inherited-expired") == "heir")
        assert owner("inherited-in-part") == "free:8080"

    def write_yields(self) -> None:
        """Leaves one holder that was asked to yield, and two ends that their sender explains."""
        for name in ["asked", "yielded"]:
            self.hold(name, self.lease(name))
            self.admin.expect(202, f"POST {self.name(name)}/yield")
        self.user.expect(200, f"DELETE cp/leases/{self.id('yielded')}")

        self.hold("cleaned-up", self.lease("cleaned-up"))
        late = {"Quorate-Cause": "expiry"}
        self.user.expect(200, f"DELETE cp/leases/{self.id('cleaned-up')}", None, late)

    def write_values(self) -> None:
        def edit(name: str, writer: str, value: int, lease: str | None = None) -> None:
            body = {"owner": f"{writer}:{value:032x}", "lease": lease, "meta": {"is": value}}
            response, content = self.user.send(f"PUT {self.name(name)}?edit=kv", body)
            assert response.status in (200, 201), content

        lease = self.lease("editor")
        for name in ["value-locked", "value-unlocked", "value-deleted"]:
            edit(name, "kv", 1)
            edit(name, lease, 2, lease)
            edit(name, "kv", 3)
        edit("value-unlocked", "kv", 4, lease)
        self.user.expect(200, f"DELETE {self.name('value-deleted')}?edit=kv")

    def write_prefix_guards(self) -> None:
        revision = self.hold("tree-1")["revision"]
        for status, count in [(200, 1), (412, 2)]:
            guard = {"prefix": self.id("tree-"), "count": count, "revision": revision}
            command = {"register": {"name": self.id(f"beside-tree-{count}"), "owner": "bob"}}
            self.user.expect(status, "POST cp/batch", {"guards": [guard], "commands": [command]})

    def end_lingering(self) -> None:
        """Revokes all leases of a credential, which cuts the lingering of one of them short."""
        token = {"name": self.id("revoked"), "permissions": {"write": [""]}}
        (created,) = self.admin.expect(200, "POST credentials", {"tokens": [token]})["tokens"]
        own = replace(self, user=Client(created["token"]))
        lease = own.lease("cut-short", linger_ms=DAY_MS)
        own.join("cut-short", lease)
        own.user.expect(200, f"DELETE cp/leases/{lease}")
        self.admin.expect(200, f"DELETE cp/credentials/{token['name']}/leases")

    def fill_large_lease(self, name: str, ttl_ms: int) -> str:
        """Returns a lease that takes two log entries to release, and that has just been renewed."""
        lease = self.lease(name, ttl_ms)
        join = {"group": self.id(name), "lease": lease}
        joins = [{"join": {**join, "member": str(at)}} for at in range(LARGE_LEASE_ENTRIES)]
        for first in range(0, len(joins), 1000):
            assert set(self.user.batch(joins[first : first + 1000])) == {201}
            self.user.expect(200, f"POST cp/leases/{lease}/keepalive")
        return lease

    def revoke_large_lease(self) -> None:
        lease = self.fill_large_lease("many", DAY_MS)
        self.user.expect(200, f"DELETE cp/leases/{lease}?timeout_ms=30000")

    def snapshot_while_large_lease_ends(self) -> None:
        """Takes a snapshot between the two log entries that release an expired lease."""
        lease = self.fill_large_lease("lost", SHORT_TTL_MS)
        with self.admin.slow_disk(500):
            until("the lease expires", lambda: self.admin.has_ended(lease))
            self.admin.expect(200, "POST cluster/snapshot?timeout_ms=30000")

        def has_applied_more() -> bool:
            status = self.admin.expect(200, "GET cluster")
            return bool(status["applied"] > status["cp"]["snapshot"])

        until("the last entry is released after the snapshot", has_applied_more)

    def overwrite_wal(self) -> None:
        """Moves the log so far to sled, and fills the WAL with bytes that compress well."""
        for number in range(3):
            body = {"owner": "alice", "meta": large_meta(500, str(number))}
            self.admin.expect(201, f"PUT {self.name('filler')}?takeover=true", body, LARGE)
        self.admin.expect(200, f"DELETE {self.name('filler')}")

    def write_credentials(self) -> None:
        """Makes each kind of edit, and gives each permission to a credential that has no other."""
        self.end_lingering()

        def add(name: str, token: str = "", **fields: object) -> None:
            new = {"name": self.id(name), "sha256": sha256(self.id(token or name)), **fields}
            self.admin.expect(200, "POST credentials", {"tokens": [new]})

        add("discarded", ttl_ms=1, permissions={})
        for permission in ["read", "write", "read_exact", "write_exact", "read_groups"]:
            add(permission, permissions={permission: [f"{permission}-1", f"{permission}-2"]})
        for permission in ["inspect", "backup", "admin"]:
            add(permission, permissions={permission: True})
        add("expiring", ttl_ms=100 * 365 * DAY_MS, permissions={})

        add("updated", permissions={"read": ["before"]})
        self.admin.expect(200, f"PUT credentials/{self.id('updated')}", {"write": ["after"]})
        add("read", "rotated")
        rotated = sha256(self.id("rotated"))[:12]
        self.admin.expect(200, f"DELETE credentials/{self.id('read')}/tokens/{rotated}")
        add("forgotten", permissions={})
        self.admin.expect(200, f"DELETE credentials/{self.id('forgotten')}")
