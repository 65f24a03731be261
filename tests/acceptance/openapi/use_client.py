"""Tests the client that `run` has generated against a node: use_client.py URL TOKEN_FILE."""

import sys
from pathlib import Path

from generated import AuthenticatedClient, Client, models
from generated.api.groups import join, list_members
from generated.api.leases import create_lease, keep_alive
from generated.api.names import register, whereis


def expect(response, status, kind):
    """Asserts the status and type of a response, and returns its parsed body."""
    assert response.status_code == status and isinstance(response.parsed, kind), response
    return response.parsed


url, token = sys.argv[1], Path(sys.argv[2]).read_text().strip()
client = AuthenticatedClient(url, token, raise_on_unexpected_status=True)
for mode in ["cp", "ap"]:
    body = models.CreateLeaseBody(ttl_ms=60_000)
    lease = expect(create_lease.sync_detailed(mode, client=client, body=body), 201, models.LeaseBody).lease

    # The next two requests have no body. The client would fail if the schema made the body
    # nullable.
    kept = expect(keep_alive.sync_detailed(mode, lease, client=client), 200, models.KeptAliveBody)
    assert 0 < kept.expires_in_ms <= 60_000 and len(kept.digest) == 16, kept
    joined = expect(join.sync_detailed(mode, "web", "10.0.0.5:80", client=client), 201, models.Membership)
    members = expect(list_members.sync_detailed(mode, "web", client=client), 200, models.MembersBody).members
    assert [(member.member, member.token) for member in members] == [("10.0.0.5:80", joined.token)], members

    body = models.RegisterBody(owner="alice", lease=lease)
    expect(register.sync_detailed(mode, "jobs/a", client=client, body=body), 201, models.NameEntry)
    body = models.RegisterBody(owner="bob")
    taken = expect(register.sync_detailed(mode, "jobs/a", client=client, body=body), 409, models.ProblemBody)
    assert (taken.code, taken.current.owner, taken.current.lease) == ("name_taken", "alice", lease), taken
    expect(whereis.sync_detailed(mode, "jobs/a", client=Client(url)), 401, models.ProblemBody)
