"""Shared configuration loses no update, and applies none twice."""

import asyncio

import quorate

from .servers import SOON, ClusterTest, in_thread


def increment(value):
    return {"count": value.get("count", 0) + 1}


class ConfigTest(ClusterTest):
    def test_concurrent_updates_are_all_applied_and_watched(self):
        config = self.client().config(self.name)
        local = self.closing(config.watch())
        self.assertEqual((config.get(), local.value), (None, None))
        updates = [in_thread(lambda: config.update(increment, timeout=SOON)) for _ in range(10)]
        self.assertEqual({update.result(SOON)["count"] for update in updates}, {*range(1, 11)})
        while local.value != {"count": 10}:
            self.assertTrue(local.wait(SOON))

        async def first():
            async for value in config.watch():
                return value

        self.assertEqual(asyncio.run(first()), {"count": 10})

    def test_an_update_whose_response_is_lost_is_not_applied_twice(self):
        proxy = self.proxies()[0]
        config = self.client(urls=[proxy.url]).config(self.name)
        for count in [1, 2]:
            proxy.loses_response_to = b"PUT"
            self.assertRaises(quorate.OutcomeUnknown, config.update, increment)
            self.assertEqual(config.get(), {"count": count})

    def test_an_update_keeps_the_owner_and_rejects_misuse(self):
        client = self.client()
        config = client.config(self.name)
        with client.election(self.name, "leader"):
            self.assertRaises(quorate.Incompatible, config.update, increment)
        client.register(self.name, "admin")
        config.update(increment)
        self.assertRaises(TypeError, config.update, lambda value: None)
        self.assertRaises(ValueError, self.client("ap").config(self.name).update, increment)
        self.assertEqual((client.whereis(self.name).owner, config.get()), ("admin", {"count": 1}))
        with self.assertRaises(quorate.NotApplied):
            quorate.Client("127.0.0.1:1").config(self.name).update(increment, timeout=0.05)
