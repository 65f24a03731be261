"""Keeps leases alive, and tells their holders in time when to stop.

The rules are in docs/internals/protocol/holders.md. These terms are used throughout:

- A *grant* is one registration or join, identified by its fencing token.
- A *binding* is an entry that the application wants a lease to hold. It may outlive many grants.
- A *former lease* is a lease that the client has replaced with a new one.
- A *twin* is another process that uses the same owner or member id.

What the client knows about a lease:

- `validity`: how long the client may rely on the lease.
- `losses`: the reasons why a lease or an entry is lost.
- `bindings`: the entries of the lease.
- `state`: all of the above under one lock. It decides when the holder has to stop.

The requests that act on that state:

- `requests`: creates and renews a lease.
- `ending`: revokes leases and deletes entries, with `broadcast`, `shortcut` and `cleanup`.
- `writes`: binds an entry to a lease.
- `repair`: restores missing entries and outdated metadata.
- `renewal`: handles the response to a keep-alive, and replaces a lease that is gone.
- `renewer`: the thread that decides when each lease is renewed.
- `opening`: starts the keep-alives of a new lease.

What the application uses:

- `block`: `with` and `async with` blocks that hold a lease.
- `lease`: the class `Lease`.
"""
