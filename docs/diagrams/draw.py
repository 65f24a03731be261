#!/usr/bin/env python3
"""Writes the sequence diagrams in this directory. Run it after you change a diagram below."""

from html import escape
from pathlib import Path

WIDTH = 840
INK = "#1f2933"
RED = "#b42318"


class Diagram:
    """A sequence diagram that grows downwards. Participants are numbered from 0."""

    def __init__(self, title, *participants):
        self.title = title
        self.columns = [WIDTH * (2 * at + 1) // (2 * len(participants)) for at in range(len(participants))]
        self.shapes = []
        self.y = 26
        for x, name in zip(self.columns, participants):
            self._box(x, 170, name, "#dbe7fb")
        self.y += 46

    def _text(self, x, y, text, colour=INK):
        self.shapes.append(f'<text x="{x}" y="{y}" fill="{colour}">{escape(text)}</text>')

    def _box(self, x, width, text, fill):
        self.shapes.append(
            f'<rect x="{x - width // 2}" y="{self.y - 14}" width="{width}" height="26" rx="4" fill="{fill}"/>'
        )
        self._text(x, self.y + 4, text)

    def message(self, sender, receiver, text, colour=INK):
        start = self.columns[sender]
        end = self.columns[receiver]
        direction = 1 if receiver > sender else -1
        # The label stays beside the sender, so that it crosses no lifeline.
        self._text((start + self.columns[sender + direction]) // 2, self.y - 1, text, colour)
        head = f"m{-8 * direction} -4l{8 * direction} 4l{-8 * direction} 4"
        self.shapes.append(f'<path d="M{start} {self.y + 6}H{end}{head}" fill="none" stroke="{colour}"/>')
        self.y += 32

    def note(self, participant, text):
        self._box(self.columns[participant], 7 * len(text) + 36, text, "#fdf1c7")
        self.y += 34

    def event(self, text):
        self._box(WIDTH // 2, WIDTH - 24, text, "#e8eaed")
        self.y += 36

    def save(self, name):
        lines = [
            f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" viewBox="0 0 {WIDTH} {self.y}"'
            ' font-family="Helvetica, Arial, sans-serif" font-size="14" text-anchor="middle">',
            f"<title>{escape(self.title)}</title>",
            '<rect width="100%" height="100%" rx="8" fill="white"/>',
            *(f'<path d="M{x} 30V{self.y - 10}" stroke="#c3c9d1"/>' for x in self.columns),
            *self.shapes,
            "</svg>\n",
        ]
        Path(__file__).with_name(name).write_text("\n".join(lines))


def election():
    diagram = Diagram("An election after the leader crashes", "Node 1 (leader)", "Node 2", "Node 3")
    diagram.message(0, 1, "heartbeat, term 4")
    diagram.event("Node 1 crashes")
    diagram.message(1, 0, "probe of the peer port fails", RED)
    diagram.note(1, "the lowest id campaigns first")
    diagram.message(1, 2, "pre-vote (changes no term)")
    diagram.message(2, 1, "granted: it has no live leader either")
    diagram.note(1, "stores its vote for term 5")
    diagram.message(1, 2, "vote request, term 5")
    diagram.note(2, "compares logs, stores its vote")
    diagram.message(2, 1, "vote granted")
    diagram.note(1, "has a quorum, becomes leader")
    diagram.message(1, 2, "heartbeat, term 5")
    diagram.save("election.svg")


def lease():
    diagram = Diagram("A lease in cp is renewed, and then expires", "Holder", "Raft leader", "Followers")
    diagram.message(0, 1, "keep-alive, sent at time t")
    diagram.message(1, 2, "confirm the leadership")
    diagram.message(2, 1, "a quorum confirms")
    diagram.message(1, 0, "renewed: valid until t + TTL")
    diagram.event("The holder can no longer reach any server")
    diagram.note(0, "stops working before t + TTL")
    diagram.note(1, "its timer fires after t + TTL")
    diagram.message(1, 2, "replicate the expiry")
    diagram.message(2, 1, "a quorum has stored it")
    diagram.note(1, "deletes the entries: the name is free")
    diagram.save("lease.svg")


def fencing():
    diagram = Diagram("A new holder fences before it reads, which stops a late write", "Alice", "Your storage", "Bob")
    diagram.note(0, "owns the name, fencing token 7")
    diagram.message(0, 1, "fence with token 7, then read")
    diagram.event("Alice is paused before her write, and her lease expires")
    diagram.note(2, "owns the name, fencing token 9")
    diagram.message(2, 1, "fence with token 9")
    diagram.note(1, "records token 9")
    diagram.message(2, 1, "read")
    diagram.event("Alice resumes")
    diagram.message(0, 1, "write with token 7")
    diagram.message(1, 0, "rejected, because 7 < 9", RED)
    diagram.note(2, "what he has read is still true")
    diagram.message(2, 1, "write with token 9")
    diagram.save("fencing.svg")


def merge():
    diagram = Diagram("Two ap servers merge after a partition", "Alice", "Server 1", "Server 2", "Bob")
    diagram.event("A partition separates the servers")
    diagram.message(0, 1, "register scheduler")
    diagram.message(1, 0, "granted")
    diagram.message(3, 2, "register scheduler")
    diagram.message(2, 3, "granted: split brain", RED)
    diagram.event("The partition heals")
    diagram.message(1, 2, "Alice's registration")
    diagram.message(2, 1, "Bob's registration")
    diagram.event("Both servers choose Alice, because her registration is older")
    diagram.message(2, 1, "remove Bob, record conflict")
    diagram.message(2, 3, "you lost the name", RED)
    diagram.save("merge.svg")


def bootstrap():
    diagram = Diagram("Three empty nodes bootstrap a cluster", "Node b", "Node a (coordinator)", "Node c")
    diagram.event("Each node polls its seeds, and sees exactly the three expected empty nodes")
    diagram.message(1, 0, "proposal: a, b, c")
    diagram.message(1, 2, "proposal: a, b, c")
    diagram.note(0, "stores its commitment")
    diagram.message(0, 1, "committed")
    diagram.note(2, "stores its commitment")
    diagram.message(2, 1, "committed")
    diagram.note(1, "stores a new cluster id and the members, initialises its log")
    diagram.message(1, 0, "cluster id and members")
    diagram.message(1, 2, "cluster id and members")
    diagram.save("bootstrap.svg")


def tour_write():
    diagram = Diagram("A registration in cp", "Alice", "Server 2", "Server 1 (leader)", "Server 3")
    diagram.message(0, 1, "register billing")
    diagram.message(1, 2, "forward the command")
    diagram.note(2, "admits it, appends a log entry")
    diagram.message(2, 3, "replicate the entry")
    diagram.message(2, 1, "replicate the entry")
    diagram.message(3, 2, "stored")
    diagram.note(2, "committed: applies it to the table")
    diagram.message(2, 1, "the outcome")
    diagram.message(1, 0, "granted, fencing token 7")
    diagram.save("tour-write.svg")


def tour_cp():
    diagram = Diagram("A leased name in cp during a partition", "Alice", "Server 1", "Servers 2 and 3", "Bob")
    diagram.event("A partition isolates Alice and server 1, the leader of term 4")
    diagram.note(2, "elect server 2 in term 5")
    diagram.note(2, "give her lease a full TTL")
    diagram.message(0, 1, "keep-alive")
    diagram.message(1, 2, "quorum round: lost", RED)
    diagram.message(1, 0, "not renewed", RED)
    diagram.note(0, "stops at her deadline")
    diagram.note(2, "commit the expiry")
    diagram.message(3, 2, "register billing")
    diagram.message(2, 3, "granted, fencing token 9")
    diagram.event("The partition heals")
    diagram.message(2, 1, "term 5, and the log")
    diagram.save("tour-cp.svg")


def tour_ap():
    diagram = Diagram("A leased name in ap during a partition", "Alice", "Server 1", "Servers 2 and 3", "Bob")
    diagram.event("A partition isolates Alice and server 1")
    diagram.message(0, 1, "keep-alive")
    diagram.message(1, 0, "renewed, but unsure")
    diagram.note(2, "hide her lease after TTL + 1 s")
    diagram.message(3, 2, "register billing")
    diagram.message(2, 3, "granted: split brain", RED)
    diagram.event("The partition heals")
    diagram.message(2, 1, "Bob's grant")
    diagram.note(2, "her lease is live, her grant is older")
    diagram.message(2, 1, "remove Bob's grant")
    diagram.message(3, 2, "keep-alive")
    diagram.message(2, 3, "you lost the name", RED)
    diagram.save("tour-ap.svg")


def tour_comparison():
    diagram = Diagram("The referee finds two owners of a name in ap", "Minority", "Referee", "Majority")
    diagram.note(1, "plan: which fault comes when")
    diagram.event("run: the nemesis installs the partition, and probes the links")
    diagram.message(1, 0, "Alice registers scheduler")
    diagram.message(0, 1, "granted")
    diagram.message(1, 2, "Bob registers scheduler")
    diagram.message(2, 1, "granted: split brain", RED)
    diagram.event("The partition heals, the servers converge and stop, and only the history remains")
    diagram.note(1, "analysis: the two holds overlap")
    diagram.note(1, "guarantees: one-owner is violated")
    diagram.note(1, "report: violated, not claimed")
    diagram.save("tour-comparison.svg")


def tour_holder():
    diagram = Diagram("A holder in cp, with a TTL of 10 s", "Alice", "Her client", "Servers")
    diagram.message(0, 1, "campaign")
    diagram.message(1, 2, "0 s: create a lease, register billing")
    diagram.message(2, 1, "granted, fencing token 7")
    diagram.message(1, 0, "held, with a deadline at 9 s")
    diagram.message(1, 2, "3 s: keep-alive")
    diagram.message(2, 1, "renewed, with a digest")
    diagram.note(1, "the digests match: deadline at 12 s")
    diagram.event("A partition separates Alice from the majority")
    diagram.message(1, 2, "keep-alives to each server fail", RED)
    diagram.message(1, 0, "12 s: the name is lost", RED)
    diagram.note(0, "stops working")
    diagram.note(2, "13 s or later: may free the name")
    diagram.save("tour-holder.svg")


if __name__ == "__main__":
    tours = (tour_write, tour_cp, tour_ap, tour_comparison, tour_holder)
    for draw in (election, lease, fencing, merge, bootstrap, *tours):
        draw()
