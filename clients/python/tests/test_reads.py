"""Lists and views show whole versions, and never pass an omitted or outdated value for true."""

import asyncio
import json
import threading
import time

import quorate
from harness import http
from quorate import Join, Leave, Register
from quorate.entries import name_path
from quorate.listing import _Parser
from quorate.transport.connection import TransportError
from quorate.watches.lag import LagMeter

from .servers import SOON, ClusterTest, Proxy, Server, WaitingTest, responds
from .test_late_writes import Relay, fails

ROW = "nhx\ta\tb\t1\t\t\t1\t1000\t{}\ta later column\n"
HEAD = b"HTTP/1.1 200 OK\r\n\r\n"
LARGE = {"text": "x" * 20_000}


class ListsTest(WaitingTest):
    def client(self, *handlers, timeout=SOON):
        self.servers = [self.closing(Server(handler)) for handler in handlers]
        return self.closing(quorate.Client([each.url for each in self.servers], timeout=timeout))

    def test_a_list_that_is_cut_off_is_read_again_and_never_returned(self):
        for cut in ["", ROW, ROW[:-1]]:
            with self.assertRaisesRegex(quorate.NoAnswer, "cut off"):
                list(self.client(responds(200, cut)).names())
            client = self.client(responds(200, cut), responds(200, 2 * ROW + "\n"))
            self.assertEqual([entry.owner for entry in client.names()], ["b", "b"])

    def test_rows_may_be_split_anywhere(self):
        body = (2 * ROW + "\n").replace("b", "\u2028").encode()
        for at in range(len(body)):
            parser = _Parser()
            parser.feed(body[:at])
            self.assertRaises(TransportError, parser.finish, "names", "")
            parser.feed(body[at:])
            self.assertEqual([entry.owner for entry in parser.finish("names", "")], 2 * ["\u2028"])

    def test_a_page_of_an_old_server_counts_only_if_it_is_the_last(self):
        self.assertEqual(list(self.client(responds(200, '{"names":[],"next":null}')).names()), [])
        with self.assertRaisesRegex(quorate.NoAnswer, "Upgrade the servers"):
            list(self.client(responds(200, '{"names":[],"next":"a"}'), timeout=1).names())

    def test_a_list_may_outlast_the_timeout_only_while_it_arrives(self):
        def slowly(connection):
            connection.sendall(HEAD)
            for _ in range(25):
                connection.sendall(2000 * ROW.encode())
                time.sleep(0.05)
            connection.sendall(b"\n")

        self.assertEqual(len(list(self.client(slowly, slowly, timeout=1).names())), 50_000)
        self.assertEqual([len(server.requests) for server in self.servers], [1, 0])

        client = self.client(lambda connection: not connection.sendall(HEAD), timeout=0.1)
        self.assertRaises(quorate.NoAnswer, list, client.names())

    def test_a_delayed_heartbeat_does_not_make_a_stream_current(self):
        meter = LagMeter()
        meter.record(sent=0, lag=1, arrived=100)
        self.assertEqual(meter.current_until, 103)
        meter.record(sent=2, lag=0, arrived=110)
        self.assertLess(meter.current_until, 110)


class ReadsTest(ClusterTest):
    def setUp(self):
        super().setUp()
        self.cp = self.closing(self.client())

    def put_large(self, meta=LARGE):
        url = f"{self.urls[0]}/v1/cp/{name_path(self.name)}"
        response = http(url, "PUT", {"owner": "a", "meta": meta}, {"Quorate-Large-Meta": "true"})
        self.assertLess(response.status, 300)

    def test_a_long_list_is_one_request(self):
        for part in "ab":
            self.cp.transact([Register(f"{self.name}/{part}{at}", "a") for at in range(501)])
        relay = self.closing(Relay(self.urls[0]))
        self.assertEqual(len(list(self.client(urls=[relay.url]).names(self.name))), 1002)
        self.assertEqual(len(relay.requests), 1)

    def test_rows_have_the_same_entries_as_json(self):
        for mode in ["cp", "ap"]:
            client = self.closing(self.client(mode, self.urls[:1]))
            lease = self.closing(client.lease())
            client.register(self.name, " \u2028 ")
            name = client.register(self.name, " \u2028 ", meta={"a": "\t\n\u2028"})
            member = lease.join(self.name, " a ")
            self.assertEqual(list(client.names(self.name)), [name])
            self.assertEqual(asyncio.run(client.group(self.name).members_async()), [member])
            view = client.view(names=[self.name], groups=[self.name])
            self.assertEqual(view.next(SOON), [name, member])

            [bare] = client.names(self.name, meta=False)
            self.assertRaises(quorate.MetaOmitted, getattr, bare, "meta")
            self.assertTrue(client.group(self.name).members(meta=False)[0].meta_omitted)

    def test_a_view_shows_no_part_of_a_transaction(self):
        def members(kind, version):
            return [kind(self.name, f"{version}/{at}") for at in range(20)]

        self.cp.transact(members(Join, 0))
        view = self.cp.group(self.name).watch()
        sizes = {len(view.next(SOON))}
        view._local_copy().listeners.add(lambda: sizes.add(len(view.entries)))
        self.cp.transact(members(Leave, 0) + members(Join, 1))
        self.until("the change", lambda: "1/19" in [entry.member for entry in view.entries])
        view._local_copy().listeners.clear()
        self.assertEqual(sizes, {20})

    def test_a_large_value_is_fetched_or_marked_but_never_empty(self):
        self.put_large()
        local = self.closing(self.cp.config(self.name).watch())
        self.assertEqual(local.value, LARGE)
        self.put_large({**LARGE, "n": 1})
        self.until("the change", lambda: local.value != LARGE)
        self.assertEqual(local.value, {**LARGE, "n": 1})

        [listed] = self.cp.names(self.name)
        self.assertRaisesRegex(quorate.MetaOmitted, "whereis", getattr, listed, "meta")

    def test_a_view_repeats_a_failed_lookup_and_rejects_another_revision(self):
        self.put_large()
        relay = self.closing(Relay(self.urls[0]))
        client = self.closing(self.client(urls=[relay.url]))

        relay.hold_next("GET /v1/cp/names", fails(400, "failed", None, False))
        self.assertEqual(client.view(names=[self.name]).next(SOON)[0].meta, LARGE)
        self.assertIsNotNone(relay.held)

        newer = http(f"{self.urls[0]}/v1/cp/{name_path(self.name)}").json() | {"revision": "0"}
        relay.hold_next("GET /v1/cp/names", responds(200, json.dumps(newer)))
        self.assertTrue(client.view(names=[self.name]).next(SOON)[0].meta_omitted)

    def test_a_view_outlasts_a_rejected_access_token_and_says_that_it_is_not_current(self):
        relay = self.closing(Relay(self.urls[0]))
        proxy = Proxy(relay.url)
        self.addCleanup(proxy.cut)
        view = self.closing(self.client(urls=[proxy.url])).view(names=[self.name])
        self.assertEqual(view.next(SOON), [])

        rejections = threading.Semaphore(0)
        reject = fails(401, "unauthorized", None, False)
        relay._handler = lambda connection: rejections.release() or reject(connection)
        proxy.disconnect()
        for _ in range(4):
            self.assertTrue(rejections.acquire(timeout=SOON))
        self.assertFalse(view.is_current)

        entry = self.cp.register(self.name, "a")
        relay._handler = relay._relay
        self.assertEqual(view.next(SOON), [entry])
        self.until("the view is current", lambda: view.is_current)
        view.close()
        self.assertFalse(view.is_current)
