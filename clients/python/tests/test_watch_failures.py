"""No watch fails in silence."""

from unittest import mock

import quorate

from .servers import SOON, Server, WaitingTest, start_cluster


class WatchFailuresTest(WaitingTest):
    def test_a_view_beyond_the_limit_of_streams_logs_why_and_keeps_trying(self):
        cluster = start_cluster(self.addCleanup, 1, ["--max-streams", 1])
        client = self.closing(quorate.Client(cluster.urls))
        first = client.view(groups=["first"])
        self.assertEqual(first.next(SOON), [])

        second = client.view(groups=["second"])
        with self.assertLogs("quorate") as logs:
            self.assertIsNone(second.next(0))
            self.until("a warning", lambda: "limit of open streams" in str(logs.output))

        first.close()
        self.assertEqual(second.next(SOON), [])

    def test_a_watch_whose_url_is_too_long_fails(self):
        client = self.closing(quorate.Client(start_cluster(self.addCleanup, 1).urls))
        with self.assertRaisesRegex(quorate.Error, "fewer or shorter names") as raised:
            self.closing(client.watch(names=[f"{at:0500}" for at in range(200)])).next(SOON)
        self.assertFalse(raised.exception.retryable)

    @mock.patch("quorate.watches.stream.QUIET_MAX", 0.2)
    def test_a_reader_with_short_timeouts_learns_that_the_servers_are_silent(self):
        server = self.closing(Server(lambda _: True))
        watch = self.closing(quorate.Client(server.url)).watch(names=["x"])

        def has_stalled():
            event = watch.next(timeout=0.05)
            return event is not None and event.kind == "stalled"

        with self.assertLogs("quorate") as logs:
            self.until("the watch reports the outage", has_stalled)
            self.until("a warning", lambda: "changes may arrive late" in str(logs.output))
