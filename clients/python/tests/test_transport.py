"""HTTP as proxies speak it, and requests that need no thread, both blocking and awaited."""

import asyncio
import json
import signal
import socket
import ssl
import subprocess
import tempfile
import threading
import time
from unittest import mock

import quorate
from quorate.aio import Driver
from quorate.transport.epoch import Epoch
from quorate.transport.request import Request

from .servers import SOON, ClusterTest, Server, WaitingTest, responds
from .test_failover import ENTRY, GOOD, is_silent
from .test_signals import TimeLimit
from .test_slow_servers import JOIN

BODY = json.dumps(ENTRY)
SIZED = f"Content-Length: {len(BODY)}\r\n\r\n{BODY}"
CHUNKED = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
CHUNKS = f"A;x=y\r\n{BODY[:10]}\r\n{len(BODY) - 10:x}\r\n{BODY[10:]}\r\n0\r\n"


class TransportTest(WaitingTest):
    def client(self, *handlers, timeout=SOON):
        self.servers = [self.closing(Server(handler)) for handler in handlers]
        return quorate.Client([server.url for server in self.servers], timeout=timeout)

    def whereis(self, client):
        return client.whereis("x")

    def register(self, client, **options):
        return client.register("x", "a", **options)

    def forbid_threads(self):
        """Makes the test fail if its own thread starts another one."""
        start, own = threading.Thread.start, threading.current_thread()

        def checked_start(thread):
            self.assertIsNot(threading.current_thread(), own, f"{thread.name} was started")
            start(thread)

        patch = mock.patch("threading.Thread.start", checked_start)
        patch.start()
        self.addCleanup(patch.stop)

    def test_requests_start_no_thread_even_to_get_past_silent_servers(self):
        client = self.client(is_silent, is_silent, GOOD, GOOD, timeout=3)
        self.forbid_threads()
        self.assertEqual(self.whereis(client).owner, "a")
        self.assertEqual(self.register(client).owner, "a")
        client.call_keep_alive(Request("POST", "leases/a/keepalive"), dict, SOON)

    def test_a_deadline_during_a_handshake_means_not_applied(self):
        # The kernel accepts the connection, but nobody responds.
        listener = self.closing(socket.create_server(("127.0.0.1", 0)))
        client = quorate.Client(f"https://127.0.0.1:{listener.getsockname()[1]}", timeout=0.3)
        began = time.monotonic()
        with self.assertRaises(quorate.NotApplied) as caught:
            self.register(client)
        self.assertEqual(caught.exception.code, "timed_out")
        self.assertLess(time.monotonic() - began, 5)

    def test_a_deadline_ends_a_write_that_the_server_does_not_read(self):
        listener = self.closing(socket.create_server(("127.0.0.1", 0)))
        client = quorate.Client(f"http://127.0.0.1:{listener.getsockname()[1]}", timeout=1)
        with self.assertRaises(quorate.OutcomeUnknown) as caught:
            self.register(client, meta={"large": "x" * 8_000_000})
        self.assertEqual(caught.exception.code, "timed_out")

    def test_large_bodies_pass_through_tls_in_both_directions(self):
        meta = {"large": "x" * 6_000_000}
        server = self.closing(Server(responds(200, json.dumps({**ENTRY, "meta": meta}))))
        server.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        with tempfile.TemporaryDirectory() as directory:
            command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
            command += " -subj /CN=test -addext subjectAltName=IP:127.0.0.1 -out cert -keyout key"
            subprocess.run(command.split(), cwd=directory, check=True, capture_output=True)
            server.tls.load_cert_chain(f"{directory}/cert", f"{directory}/key")
            url = server.url.replace("http", "https")
            client = quorate.Client(url, tls_roots=f"{directory}/cert", timeout=SOON)

            self.assertTrue(self.register(client, meta=meta).meta == meta)
            self.assertTrue(meta["large"] in server.requests[0])
            self.assertTrue(self.whereis(client).meta == meta)

    def test_each_framing_is_read_in_any_pieces_and_only_a_complete_one_keeps_its_connection(self):
        framings = {
            f"HTTP/1.1 200 OK\r\n{SIZED}": True,
            f"HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 200\r\n{SIZED}": True,
            f"HTTP/1.1 200 OK\r\n{SIZED}".replace("\r", ""): True,
            f"{CHUNKED}{CHUNKS}\r\n": True,
            f"{CHUNKED}{CHUNKS}Trailer: 1\r\n\r\n": True,
            f"HTTP/1.1 200 OK\r\nConnection: Close\r\n{SIZED}": False,
            f"HTTP/1.0 200 OK\r\n{SIZED}": False,
            f"HTTP/1.1 200 OK\r\n\r\n{BODY}": False,
        }
        for text, is_kept in framings.items():
            for size in [1, 7, 65536]:

                def respond(connection, text=text, is_kept=is_kept):
                    connection.sendall(text.encode())
                    return is_kept

                with self.subTest(text=text, size=size):
                    client = self.client(respond)
                    with mock.patch("quorate.transport.connection.RECEIVE_SIZE", size):
                        self.assertEqual(self.register(client).owner, "a")
                    self.assertEqual(len(client.endpoints.known()[0]._idle), is_kept)

    def test_a_broken_response_means_an_unknown_outcome(self):
        codes = {
            "HTTP/1.1 200 OK\r\nContent-": "connection_lost",
            f"HTTP/1.1 200 OK\r\n{SIZED[:-1]}": "connection_lost",
            f"{CHUNKED}{CHUNKS[:-3]}": "connection_lost",
            f"{CHUNKED}-1\r\n": "unreadable",
            f"{CHUNKED}1\r\nab\r\n": "unreadable",
            "\x15\x03\x03\x00\x02\x02\x32": "unreadable",
            "HTTP/1.1 200 OK\r\n" + "a: b\r\n" * 20_000: "unreadable",
        }
        for text, code in codes.items():
            client = self.client(lambda connection, text=text: connection.sendall(text.encode()))
            with self.subTest(text[:80]):
                with self.assertRaises(quorate.OutcomeUnknown) as caught:
                    self.register(client)
                self.assertEqual(caught.exception.code, code)

    def test_an_argument_cannot_break_out_of_its_line(self):
        client = self.client(GOOD)
        self.assertRaises(ValueError, self.register, client, if_match="1\r\nA: b")
        self.assertRaises(ValueError, client.unregister, "x", "1 HTTP/1.1\r\n")
        self.assertEqual(self.servers[0].requests, [])

    def interrupt(self, client, request, has_arrived):
        """Abandons a request once it has arrived."""

        def on_alarm(*_):
            if has_arrived.is_set():
                signal.setitimer(signal.ITIMER_REAL, 0)
                raise TimeLimit

        self.addCleanup(signal.signal, signal.SIGALRM, signal.signal(signal.SIGALRM, on_alarm))
        signal.setitimer(signal.ITIMER_REAL, 0.05, 0.05)
        self.assertRaises(TimeLimit, client.call, request, dict)

    def test_an_abandoned_request_closes_its_connection_and_raises_the_epoch(self):
        for request in [Request("GET", "names/x"), JOIN._replace(epoch=Epoch("a", "ap"))]:
            has_arrived, is_closed = threading.Event(), threading.Event()

            def waits(connection):
                has_arrived.set()
                if not connection.recv(1):
                    is_closed.set()

            self.interrupt(self.client(waits, GOOD), request, has_arrived)
            self.assertTrue(is_closed.wait(SOON))
            self.assertEqual(self.servers[1].requests, [])
        self.assertEqual(request.epoch.number, 1)


class AwaitedTransportTest(TransportTest):
    """Repeats the tests above with asyncio. Each call has a new event loop."""

    def whereis(self, client):
        return asyncio.run(client.whereis_async("x"))

    def register(self, client, **options):
        return asyncio.run(client.register_async("x", "a", **options))

    def interrupt(self, client, request, has_arrived):
        async def cancel():
            task = asyncio.ensure_future(client._run_async(client.call_steps(request, dict)))
            while not has_arrived.is_set():
                await asyncio.sleep(0.01)
            task.cancel()
            await task

        self.assertRaises(asyncio.CancelledError, asyncio.run, cancel())

    def test_callers_that_cancel_early_still_leave_a_silent_server(self):
        async def call_impatiently(call):
            for _ in range(100):
                try:
                    return await asyncio.wait_for(call(), 0.1)
                except asyncio.TimeoutError:
                    pass

        for method, arguments in [("whereis_async", ["x"]), ("register_async", ["x", "a"])]:
            call = getattr(self.client(is_silent, GOOD, timeout=1), method)
            self.assertTrue(asyncio.run(call_impatiently(lambda: call(*arguments))), method)

    @mock.patch("quorate.aio.driver.CALLS_MAX", 2)
    @mock.patch("quorate.batching.REQUESTS_MAX", 20)
    def test_further_calls_wait_for_a_turn_until_their_deadline_and_lose_none(self):
        may_respond = threading.Event()
        client = self.client(lambda connection: may_respond.wait(SOON) and GOOD(connection))

        async def crowd():
            calls = [asyncio.ensure_future(client.whereis_async("x")) for _ in range(20)]
            await asyncio.sleep(0)
            with self.assertRaisesRegex(quorate.NotApplied, "other calls"):
                await client.register_async("x", "a", timeout=0.2)

            # These cancellations hit running calls, and a waiter that has just got its turn.
            for index in [0, 2, 1, 3, 4, 5]:
                calls[index].cancel()
                await asyncio.sleep(0)
            may_respond.set()
            await asyncio.gather(*calls[6:])

        asyncio.run(crowd())
        self.assertEqual(len(client.endpoints.known()[0]._idle), 2)
        self.assertFalse(any(text.startswith("PUT") for text in self.servers[0].requests))
        self.assertEqual(client._shared(Driver)._turns, {})

    def test_a_loop_that_cannot_watch_sockets_works_too(self):
        class Loop(asyncio.SelectorEventLoop):
            def unsupported(self, *_):
                raise NotImplementedError

            add_reader = remove_reader = add_writer = remove_writer = unsupported

        call = self.client(GOOD).whereis_async("x")
        self.assertEqual(self.closing(Loop()).run_until_complete(call).owner, "a")


class AwaitedCallsTest(ClusterTest):
    def test_names_and_members_are_written_read_and_deleted(self):
        async def use(client, lease):
            entry = await client.register_async(self.name, "a", meta={"port": 25})
            self.assertEqual(await client.whereis_async(self.name), entry)
            with self.assertRaises(quorate.Refused):
                await client.register_async(self.name, "b")
            self.assertEqual([each async for each in client.names(self.name)], [entry])
            self.assertTrue(await client.unregister_async(self.name, entry.token))
            self.assertIsNone(await client.whereis_async(self.name))

            [member] = await client.group(self.name).members_async()
            self.assertTrue(await client.leave_async(self.name, "m", member.token))
            self.assertEqual(list(lease.entries), [])

        client = self.closing(self.client())
        with client.lease(600) as lease:
            lease.join(self.name, "m")
            asyncio.run(use(client, lease))

    def test_concurrent_updates_of_a_configuration_all_count(self):
        config = self.closing(self.client()).config(self.name)

        def increment(old):
            return {"count": old.get("count", 0) + 1}

        async def count():
            await asyncio.gather(*(config.update_async(increment, timeout=SOON) for _ in range(8)))
            return await config.get_async()

        self.assertEqual(asyncio.run(count()), {"count": 8})
