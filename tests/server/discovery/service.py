"""A service that stays in the group `web`, and prints who joins and leaves it."""

import os

import quorate

client = quorate.Client(os.environ["QUORATE_ENDPOINTS"], mode="ap")
web = client.group("web")
with web.join(os.environ["SERVICE_MEMBER"], ttl=float(os.environ["SERVICE_TTL"])):
    known = set()
    for entries in web.watch():
        members = {entry.member for entry in entries}
        for member in members ^ known:
            print("joined" if member in members else "left", member, flush=True)
        known = members
