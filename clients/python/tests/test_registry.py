"""Names, groups and watches on a real cluster."""

import json
import shutil
import threading
import time
import urllib.request

import quorate
from quorate.transport.request import Request

from .servers import SOON, ClusterTest, Proxy, start_cluster


class RegistryTest(ClusterTest):
    def test_a_name_has_one_owner_until_it_is_released(self):
        for mode in ["cp", "ap"]:
            with self.subTest(mode):
                client = self.client(mode)
                entry = client.register(self.name, "a", meta={"port": 80})
                self.assertEqual((entry.owner, entry.meta["port"]), ("a", 80))
                with self.assertRaises(quorate.Refused) as caught:
                    client.register(self.name, "b")
                error = caught.exception
                self.assertEqual((error.code, error.current.owner), ("name_taken", "a"))
                self.assertIn("The name is taken.", str(error))
                self.assertEqual([*client.names(self.name)], [entry])
                self.assertTrue(client.unregister(self.name, entry.token))
                self.assertFalse(client.unregister(self.name, entry.token))
                self.assertIsNone(client.whereis(self.name))

    def test_a_member_is_listed_until_it_leaves(self):
        for mode in ["cp", "ap"]:
            with self.subTest(mode):
                room = self.client(mode).group(self.name)
                seen = room.watch()
                self.assertEqual(next(seen), [])
                with room.join("alice", meta={"typing": True}):
                    self.assertEqual(len(next(seen)), 1)
                    with room.join("bob"):
                        self.assertEqual(len(next(seen)), 2)
                        names = [entry.member for entry in room.members()]
                        self.assertEqual(names, ["alice", "bob"])
                    self.assertEqual([entry.meta["typing"] for entry in room.members()], [True])
                    self.assertEqual(len(next(seen)), 1)
                self.assertEqual(room.members(), [])
                self.assertEqual(next(seen), [])
                seen.close()

    def test_a_member_that_was_away_for_too_long_joins_again(self):
        room = self.client().group(self.name)
        with room.join("alice", ttl=2):
            [entry] = room.members()
            self.client().call(Request("DELETE", f"leases/{entry.lease}"), bool)
            self.assertEqual(room.members(), [])
            self.until("alice is back", room.members)
        self.assertEqual(room.members(), [])

    def test_a_watch_continues_at_another_server_and_misses_nothing(self):
        proxies, direct = self.proxies(), self.client()
        with self.client(urls=[proxy.url for proxy in proxies]).watch(names=[self.name]) as watch:
            self.assertEqual(watch.next().kind, "progress")
            first = direct.register(self.name, "a")
            self.assertEqual(self.changes(watch, 1), [("registered", first)])
            proxies[0].cut()
            direct.unregister(self.name, first.token)
            second = direct.register(self.name, "b")
            self.assertEqual(self.changes(watch, 2), [("ended", first), ("registered", second)])

    def test_an_ap_watch_reads_the_state_again_at_another_server(self):
        proxies = self.proxies()
        entries = [self.client("ap").register(self.name, "a")]
        for url in self.urls:
            self.until("all have it", lambda url=url: self.client("ap", [url]).whereis(self.name))
        client = self.client("ap", [proxy.url for proxy in proxies[:2]])
        with client.watch(names=[self.name], initial=True) as watch:
            events = iter(lambda: watch.next(SOON), None)
            self.assertIn(next(events).kind, ["sure", "unsure"])
            self.assertIn(quorate.Event("synced"), events)
            next(
                proxy for proxy in proxies if proxy.url == watch._stream._reconnector.server.name
            ).cut()
            self.assertIn(quorate.Event("resync"), events)
            self.assertIn(quorate.Event("state", tuple(entries)), events)

    def changes(self, watch, count):
        """Returns the next changes."""
        found = []
        while len(found) < count:
            event = watch.next(30)
            self.assertIsNotNone(event, f"nothing came after {found}")
            self.assertNotEqual(event.kind, "resync")
            found += [(change.kind, change.entry) for change in event.changes]
        return found

    def test_a_wait_for_an_event_ends_in_time_and_loses_nothing(self):
        client = self.client()
        with client.watch(names=[self.name]) as watch:
            self.assertEqual(watch.next().kind, "progress")
            self.assertIsNone(watch.next(0.2))
            client.register(self.name, "a")
            time.sleep(0.2)
            self.assertEqual([kind for kind, _ in self.changes(watch, 1)], ["registered"])

    def test_another_thread_can_close_a_watch(self):
        watch = self.client().watch(names=[self.name])
        self.assertEqual(watch.next().kind, "progress")
        threading.Timer(0.2, watch.close).start()
        self.assertEqual([*watch], [])

    def test_fencing_tokens_in_cp_are_integers_wherever_they_appear(self):
        client = self.client()
        with client.watch(names=[self.name]) as watch:
            watch.next()
            entry = client.register(self.name, "a", meta={"token": "1"})
            [change] = watch.next().changes
        tokens = [entry.token, change.entry.token, change.data["entry"]["token"]]
        self.assertEqual([type(token) for token in tokens], [int] * 3)
        self.assertEqual(change.data["entry"]["meta"], {"token": "1"})

    def test_unusual_metadata_is_read_written_and_watched(self):
        metas = [
            '{"a":1}',
            '{"a":true}',
            '{\r\n"a":\n\n"\u2028\x85\\u0000\\n\\ndata: x","a":-0.0,"":{"token":7}}',
            '{"a":%s}' % ("[" * 20 + "18446744073709551615" + "]" * 20),
            '{"a":"%s"}' % ("é" * 8000),
        ]
        client = self.client()
        seen = client.group(self.name).watch()
        timer = threading.Timer(SOON, seen.close)
        timer.start()
        self.addCleanup(timer.cancel)
        self.assertEqual(next(seen), [])
        url = f"{self.urls[0]}/v1/cp/groups/{self.name.replace('/', '%2F')}/members/a"
        for meta in metas:
            body = f'{{"meta":{meta}}}'.encode()
            urllib.request.urlopen(urllib.request.Request(url, body, method="PUT")).close()
            for [entry] in [next(seen), client.group(self.name).members()]:
                self.assertEqual(repr(entry.meta), repr(json.loads(meta)))
            client.register(self.name, "a", meta=entry.meta)

    def test_a_group_view_is_correct_after_its_cluster_is_recreated(self):
        cluster = start_cluster(self.addCleanup, 1)
        client = quorate.Client(cluster.urls, timeout=SOON)
        proxy = Proxy(cluster.url(1))
        self.addCleanup(proxy.cut)
        seen = quorate.Client(proxy.url, timeout=SOON).group("web").watch()
        timer = threading.Timer(2 * SOON, seen.close)
        timer.start()
        self.addCleanup(timer.cancel)
        # The second cluster is ahead of the watch, and the third one is behind.
        for members in [["a", "b"], ["c", "d", "e", "f"], ["g"]]:
            proxy.accepts = False
            cluster.kill()
            shutil.rmtree(cluster.data_dir(1))
            cluster.start()
            for member in members:
                client.call(Request("PUT", f"groups/web/members/{member}"), bool)
            proxy.accepts = True
            self.assertEqual([entry.member for entry in next(seen)], members)

    def test_a_candidate_can_stop_waiting(self):
        election = self.client().election(self.name, owner="a")
        with election as leader:
            self.assertEqual(leader.entry.owner, "a")
            with self.assertRaises(RuntimeError):
                election.__enter__()
            with self.assertRaises(TimeoutError):
                self.client().election(self.name, owner="b").campaign(timeout=0.3)
