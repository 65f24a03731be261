#!/usr/bin/env python3
"""A broadcast node. It resends each message to each neighbour until that neighbour confirms it."""

from node import Node


class Gossip(Node):
    def __init__(self):
        self.messages = set()
        self.confirmed = {}

    def on_topology(self, request, topology):
        self.confirmed = {neighbour: set() for neighbour in topology[self.name]}
        self.reply(request, "topology_ok")

    def on_broadcast(self, request, message):
        self.messages.add(message)
        self.reply(request, "broadcast_ok")

    def on_read(self, request):
        self.reply(request, "read_ok", messages=list(self.messages))

    def tick(self):
        for neighbour, confirmed in self.confirmed.items():
            if news := self.messages - confirmed:
                self.send(neighbour, "news", messages=list(news))

    def on_news(self, request, messages):
        self.messages.update(messages)
        self.send(request["src"], "confirm", messages=messages)

    def on_confirm(self, request, messages):
        self.confirmed[request["src"]].update(messages)


if __name__ == "__main__":
    Gossip().run()
