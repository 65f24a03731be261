#!/usr/bin/env python3
"""Recounts the outages and the lost writes of a comparison from its histories, and compares them
with report.json. It shares no code with the referee, and assumes that faults do not overlap.

    recount.py HISTORIES [REPORT]
"""

import itertools
import json
import math
import statistics
import sys
from pathlib import Path

MS = 1_000_000
WRITES = {"register", "unregister", "join", "leave", "create-lease", "revoke"}


def milliseconds(begin, end):
    return range(round(begin / MS), round(end / MS))


def is_read(request):
    return request["f"] in {"whereis", "members"}


def is_write(request):
    result = request["value"].get("result")
    if request["f"] in {"create-lease", "revoke"} or request["type"] != "ok":
        return request["f"] in WRITES
    changed = result == "now" or (isinstance(result, dict) and ("granted" in result or result.get("new")))
    return request["f"] in WRITES and bool(changed)


class History:
    def __init__(self, path):
        self.header, *self.events = map(json.loads, path.read_text().splitlines())
        self.nodes = self.header["nodes"]
        self.regions = self.header.get("regions", [])
        ends = [event for event in self.events if isinstance(event["process"], int) and "end_of" in event]
        self.requests = [{**end, "sent": self.events[end["end_of"]]["time"]} for end in ends]
        self.requests.sort(key=lambda request: request["sent"])
        faults = {}
        for event in self.events:
            if event["f"] == "fault":
                fault = faults.setdefault(event["value"]["id"], {**event["value"], "times": []})
                fault["times"].append(event["time"])
        self.faults = list(faults.values())

    def place(self, node, time):
        """Returns the region of a server, or its side in the latest fault."""
        if self.regions:
            return next(region["name"] for region in self.regions if node in region["servers"])
        if not any("cut" in fault for fault in self.faults):
            return "all servers"
        fault = [self.faults[0], *(fault for fault in self.faults if fault["times"][0] <= time)][-1]
        lost_peers = sum(source == node for source, _ in fault.get("cut", []))
        return "minority" if 2 * lost_peers >= len(self.nodes) else "majority"

    def stops(self, node):
        return [fault for fault in self.faults if node in fault.get("nodes", [])]

    def down_ms(self, node):
        """Returns the set of the milliseconds in which a server was stopped, or had a request that a stop caught."""
        stops = [(fault["times"][0], fault["times"][-1]) for fault in self.stops(node)]
        requests = [(request["sent"], request["time"]) for request in self.requests if request["node"] == node]
        caught = [(sent, end) for sent, end in requests if any(sent <= last and first <= end for first, last in stops)]
        return set().union(*(milliseconds(*span) for span in stops + caught))

    def outage_ms(self, node, is_chosen):
        """Returns the set of the milliseconds in which a server served none of the chosen requests."""
        requests = [request for request in self.requests if request["node"] == node]
        chosen = list(filter(is_chosen, requests))
        served = sorted(request["time"] for request in chosen if request["type"] == "ok")
        edges = [0, *served, math.inf]
        median = statistics.median_high(it["time"] - it["sent"] for it in requests if it["type"] == "ok")
        troubled = [it for it in requests if it["type"] != "ok" or it["time"] - it["sent"] > 500 * MS + 2 * median]
        outage = set().union(*(milliseconds(*fault["times"][1:3]) for fault in self.stops(node)))
        for begin, end in zip(edges, edges[1:]):
            within = [request for request in troubled if begin <= request["sent"] < end]
            if any(map(is_chosen, within)):
                last = min(end, max(request["time"] for request in within))
                if last - within[0]["sent"] >= 100 * MS:
                    outage.update(milliseconds(within[0]["sent"], last))
        return outage

    def outages(self, is_chosen):
        """Returns each server's outage. Failures of another kind count while the chosen kind fails somewhere."""
        own = {node: self.outage_ms(node, is_chosen) for node in self.nodes}
        anywhere = set().union(*(own[node] - self.down_ms(node) for node in self.nodes))
        return {node: own[node] | (self.outage_ms(node, lambda _: True) & anywhere) for node in self.nodes}

    def downtime_ms(self, place, is_chosen):
        outages = self.outages(is_chosen)
        stopped = {node: self.down_ms(node) for node in self.nodes}
        total = 0
        for ms in set().union(*outages.values()):
            here = [node for node in self.nodes if self.place(node, ms * MS) == place]
            down = [node for node in here if ms in outages[node]]
            total += bool(down) and (down == here or not all(ms in stopped[node] for node in down))
        return total

    def is_cut(self, link, ms):
        cuts = (fault["times"] for fault in self.faults if link in fault.get("cut", []))
        return any(times[0] <= ms * MS < times[-1] for times in cuts)

    def failover_downtime_ms(self, place, is_chosen):
        """Counts the milliseconds in which some client of a place reached no server that served it."""
        outages = self.outages(is_chosen)
        down = set()
        for home in self.nodes:
            stuck = [ms for ms in outages[home] if all(ms in outages[to] or self.is_cut([home, to], ms) for to in self.nodes)]
            for _, numbered in itertools.groupby(enumerate(sorted(stuck)), lambda pair: pair[1] - pair[0]):
                period = [ms for _, ms in numbered]
                down.update(ms for ms in period if len(period) >= 100 and self.place(home, ms * MS) == place)
        return len(down)

    def writer_downtime_ms(self, place):
        """Counts the milliseconds in which a writer of a place was blocked, or would have been."""
        noticed = [{**event["value"], "time": event["time"]} for event in self.events if event["f"] == "noticed"]
        if not noticed:
            return self.failover_downtime_ms(place, is_write)
        down = set()
        for home in self.nodes:
            own = [it for it in noticed if it["home"] == home and (it.get("request") == "write" or it["event"] == "stopped")]
            for begin, end in zip(own[::2], own[1::2]):
                down.update(ms for ms in milliseconds(begin["since"], end["time"]) if self.place(home, ms * MS) == place)
        return len(down)

    def lost_writes(self, place):
        """Counts the entries without a lease that no request can have deleted, and that no last view has."""
        views = {event["node"]: event["value"] for event in self.events if event["f"] == "view" and event["type"] == "ok"}
        lost = 0
        for write in self.requests:
            value = write["value"]
            if write["f"] not in {"register", "join"} or write["type"] != "ok" or not is_write(write) or "lease" in value:
                continue
            if write["f"] == "register":
                is_there = any(view["names"].get(value["name"], [None])[0] == value["owner"] for view in views.values())
            else:
                is_there = any(value["member"] in view["groups"].get(value["group"], []) for view in views.values())
            is_here = self.place(write["node"], write["sent"]) == place
            lost += is_here and not is_there and not any(self.may_delete(it, write) for it in self.requests)
        return lost

    def may_delete(self, request, write):
        deletion, value = request["value"], write["value"]
        is_same_entry = all(deletion.get(field) == value.get(field) for field in ("name", "group", "member"))
        if request["f"] not in {"unregister", "leave"} or request["type"] == "fail" or not is_same_entry:
            return False
        if deletion.get("result") in {"absent", "never"} or (request["type"] == "ok" and request["time"] < write["sent"]):
            return False
        token = value["result"].get("granted", value["result"])["token"]
        # Without consensus, leaving with any token of a member removes all memberships of that member.
        removes_all = request["f"] == "leave" and not self.header["promises"]["one_order"] and deletion.get("result") != "before"
        return deletion.get("token", token) == token or removes_all


def main(histories, report=None):
    mistakes = 0
    for system in json.loads(Path(report or f"{histories}/report.json").read_text())["systems"]:
        history = History(Path(histories, system["system"], "history.ndjson"))
        for figures in system["impact"]:
            place = figures["place"]
            # Each end of an outage is rounded to a millisecond here.
            for what, reported, counted, tolerance in [
                ("ms without writes", figures["no_writes"]["total_ms"], history.downtime_ms(place, is_write), 20),
                ("ms without reads", figures["no_reads"]["total_ms"], history.downtime_ms(place, is_read), 20),
                ("ms despite failover", figures["write_outage"]["total_ms"], history.writer_downtime_ms(place), 20),
                ("lost writes", figures["lost_writes"]["count"], history.lost_writes(place), 0),
            ]:
                is_wrong = abs(reported - counted) > tolerance
                mistakes += is_wrong
                print(f"{'WRONG' if is_wrong else 'ok'}: {system['system']}, {place}: {reported:.0f} {what}, recounted {counted}")
    sys.exit(mistakes > 0)


if __name__ == "__main__":
    main(*sys.argv[1:])
