"""Joining while the registry is down, and reading a group slowly."""

import asyncio
import os

import quorate

from .servers import SOON, ClusterTest


class GroupsTest(ClusterTest):
    def test_a_member_starts_while_the_registry_is_down_and_joins_later(self):
        for mode in ["cp", "ap"]:
            with self.subTest(mode):
                self.join_in_an_outage(mode)

    def join_in_an_outage(self, mode):
        proxy = self.proxies()[0]
        proxy.accepts = False
        client = quorate.Client(proxy.url, mode=mode, timeout=0.05)
        room = client.group(self.name)
        room.join("gone").close()
        member = self.closing(room.join("a"))
        invalid = self.closing(room.join("x" * 1000))
        member.set_meta({"x": 1})
        self.assertFalse(member.wait_joined(0))

        client.timeout, proxy.accepts = SOON, True
        self.assertTrue(member.wait_joined(SOON))
        self.assertRaisesRegex(quorate.Error, "malformed", invalid.wait_joined, SOON)
        self.assertRaisesRegex(quorate.Error, "malformed", room.join, "x" * 1000)
        self.assertEqual([(one.member, one.meta) for one in room.members()], [("a", {"x": 1})])

    def test_metadata_that_is_set_during_an_outage_is_written_later(self):
        proxy = self.proxies()[0]
        client = self.client(urls=[proxy.url])
        with client.group(self.name).join("a", ttl=4) as member:
            proxy.freeze()
            client.timeout = 0.05
            member.set_meta({"x": 1})
            client.timeout = SOON
            proxy.thaw()
            self.until("the meta is written", lambda: client.group(self.name).members()[0].meta)

    def test_a_slow_reader_gets_the_newest_list(self):
        client = self.client()
        lease = self.closing(client.lease())
        view = self.closing(client.group(self.name).watch())

        def deploy(version):
            for at in range(5):
                lease.join(self.name, f"{version}.{at}")
            self.until("the changes have arrived", lambda: view.entries == lease.entries)

        async def read():
            lists = view.__aiter__()
            for version in [2, 3]:
                deploy(version)
                self.assertEqual(await lists.__anext__(), lease.entries)

        self.assertEqual(next(view), [])
        deploy(1)
        self.assertEqual(next(view), lease.entries)
        self.assertIsNone(view.next(0))
        asyncio.run(read())

    def test_a_view_works_after_a_fork_and_ends_when_it_is_dropped(self):
        view = self.client().view(names=[self.name])
        self.assertEqual(next(view), [])
        child = os.fork()
        if not child:
            try:
                os._exit(0 if view.next(SOON) else 1)
            finally:
                os._exit(1)
        entry = self.client().register(self.name, "a")
        self.assertEqual((os.waitpid(child, 0)[1], view.next(SOON)), (0, [entry]))
        thread = view._local_copy()._thread
        del view
        self.until("the thread has ended", lambda: not thread.is_alive())
