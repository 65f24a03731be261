"""A candidate that appends its fencing token to a file while it is the leader."""

import os
import time

import quorate

client = quorate.Client(os.environ["QUORATE_ENDPOINTS"])
tokens = os.open(os.environ["HOLDERS_FILE"], os.O_WRONLY | os.O_APPEND)
# The injected bug: a leader that never checks whether it is still the leader.
is_careless = "HOLDERS_BUG" in os.environ
while True:
    try:
        with client.election("job", owner="python", ttl=float(os.environ["HOLDERS_TTL"])) as leader:
            while is_careless or leader.valid:
                os.write(tokens, f"{leader.token} Python\n".encode())
                time.sleep(0.02)
    except quorate.Error:
        time.sleep(0.1)
