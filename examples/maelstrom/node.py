"""The base class of the example nodes: message I/O and a periodic tick. One thread runs all handlers."""

import json
import queue
import sys
import threading
import time

# With `python3 -u` or PYTHONUNBUFFERED, sys.stdout drops the rest of a write that a pause interrupts.
OUTPUT = open(sys.stdout.fileno(), "w", closefd=False)


class Node:
    """Calls `on_TYPE(message, **body)` for each message, and `tick()` ten times a second."""

    name = None

    def send(self, dest, kind, **fields):
        self.forward({"src": self.name, "body": {"type": kind, **fields}}, dest)

    def forward(self, message, dest):
        print(json.dumps({**message, "dest": dest}), file=OUTPUT, flush=True)

    def reply(self, request, kind, **fields):
        self.send(request["src"], kind, in_reply_to=request["body"]["msg_id"], **fields)

    def on_init(self, message, node_id, node_ids):
        self.name = node_id
        self.peers = [peer for peer in node_ids if peer != node_id]
        self.reply(message, "init_ok")

    def handle(self, message):
        fields = {key: value for key, value in message["body"].items() if key != "msg_id"}
        if handler := getattr(self, "on_" + fields.pop("type"), None):
            handler(message, **fields)
        else:
            self.reply(message, "error", code=10, text="not supported")

    def run(self):
        lines = queue.Queue()

        def read():
            for line in sys.stdin:
                lines.put(line)
            lines.put(None)

        threading.Thread(target=read, daemon=True).start()
        next_tick = 0
        while True:
            try:
                if (line := lines.get(timeout=0.02)) is None:
                    return
                self.handle(json.loads(line))
            except queue.Empty:
                pass
            if self.name and time.monotonic() >= next_tick:
                next_tick = time.monotonic() + 0.1
                self.tick()
