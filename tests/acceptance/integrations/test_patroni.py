"""Tests unmodified Patroni with two PostgreSQL servers, set up by examples/patroni/sites.py.

There is a split brain if both databases commit rows. The tests that check for it use asynchronous
replication, since a commit that waits for its replica would hide a second primary.
"""

import re
import sys
import time
from xml.etree import ElementTree

from harness import ROOT, ProgramTest, doc_block, throughout, until

sys.path.insert(0, str(ROOT / "examples/patroni"))
from sites import CONFIG, SLOW, Sites, Span, Write, overlaps, spans

# Patroni's defaults, which leave a primary the least time to step down before its key expires.
DEFAULT_TIMINGS = {"ttl": 30, "loop_wait": 10, "retry_timeout": 10}
# Longer than the `ttl` in patroni.yml, so a session that is no longer renewed would have expired.
BEYOND_TTL = 25


class PatroniTest(ProgramTest):
    def assert_never_two_primaries(self, sites):
        self.assertEqual(sites.two_primaries(), [])

    def assert_b_takes_over_alone(self, sites):
        """Checks that `a` stops committing before `b` starts, and becomes a replica afterwards."""
        sites.until_commits(sites.b)
        throughout(3, lambda: self.assert_never_two_primaries(sites))
        sites.heal()
        sites.until_follows(sites.a, sites.b)
        self.assert_never_two_primaries(sites)
        last_of_a = sites.writers[sites.a].committed()[-1]
        first_of_b = sites.writers[sites.b].committed()[0]
        self.assertLess(last_of_a.completed, first_of_b.sent)
        print(f"(no primary for {first_of_b.sent - last_of_a.completed:.1f} s) ", end="", file=sys.stderr)


class SwitchoverAndFailover(PatroniTest):
    def switch_over_and_crash(self, mode):
        sites = Sites(self.box, mode)
        a, b = sites.a, sites.b

        def patronictl(*arguments):
            return self.box.run("patronictl", "--config-file", a.config, *arguments).stdout

        until("patronictl lists b", lambda: "streaming" in patronictl("list"), period=1)
        output = patronictl("switchover", "--leader", "a", "--candidate", "b", "--force")
        self.assertIn('Successfully switched over to "b"', output)
        sites.until_commits(b)
        sites.until_follows(a, b)
        before_crash = "SELECT count(*) FROM orders WHERE site = 'a'"
        self.assertEqual(b.query(before_crash), [(len(sites.writers[a].committed()),)])

        b.kill()
        sites.until_commits(a)
        b.start()
        sites.until_follows(b, a)
        self.assert_never_two_primaries(sites)

    def test_cp(self):
        self.switch_over_and_crash("cp")

    def test_ap(self):
        self.switch_over_and_crash("ap")


class NeverTwoPrimariesOnCp(PatroniTest):
    def test_during_a_partition_between_servers_with_the_default_timings(self):
        sites = Sites(self.box, "cp", DEFAULT_TIMINGS)
        sites.partition()
        self.assert_b_takes_over_alone(sites)

    def test_during_a_partition_between_an_agent_and_all_servers(self):
        sites = Sites(self.box, "cp")
        sites.partition_agent()
        # Otherwise site b would query site a, and wait for as long as a claims to be the primary.
        sites.a.network.partition()
        self.assert_b_takes_over_alone(sites)

    def test_a_killed_raft_leader_causes_no_failover(self):
        sites = Sites(self.box, "cp")
        sites.cluster.kill(sites.cluster.leader())
        throughout(BEYOND_TTL, lambda: self.assertEqual(sites.writers[sites.b].committed(), []))
        sites.until_follows(sites.b, sites.a)
        failed = [write for write in sites.writers[sites.a].writes if not write.is_committed]
        self.assertEqual(failed, [])


class Demonstration(ProgramTest):
    def output_of(self, command, *flags):
        path, *documented_flags = command.split()
        demo = self.box.start(str(ROOT / path), *documented_flags, *flags)
        self.addCleanup(demo.stop)
        length, grew_at = 0, time.monotonic()

        def has_ended():
            nonlocal length, grew_at
            if len(demo.output()) > length:
                length, grew_at = len(demo.output()), time.monotonic()
            self.assertLess(time.monotonic() - grew_at, 30, "the demo has printed nothing for 30 s")
            return not demo.is_running()

        until("the demonstration ends", has_ended, 4 * SLOW, period=0.5)
        self.assertEqual(demo.popen.returncode, 0, demo.output())
        return demo.output()

    def test_it_runs_as_documented_and_detects_split_brain_in_ap(self):
        command = doc_block("sh", "runs for three minutes").split("#")[0]
        output = self.output_of(command, "--picture", "run.svg")
        verdicts = re.findall(r"^(?:cp|ap): .*", output, re.M)
        print(*verdicts, "", sep="; ", end="", file=sys.stderr)
        self.assertRegex(verdicts[0], r"cp: never two primaries, \d+ of \d+ committed rows lost")
        self.assertRegex(verdicts[1], r"ap: two primaries for [1-9]\d* s, [1-9]\d* of \d+ committed rows lost")
        drawn = list(ElementTree.parse(self.box.dir / "run.svg").getroot().itertext())
        self.assertEqual([verdict for verdict in verdicts if verdict not in drawn], [])

    def test_synchronous_replication_loses_no_row_on_cp(self):
        command = doc_block("sh", "examples/patroni/run --mode cp --synchronous").split("#")[0]
        output = self.output_of(command)
        self.assertIn("cp: never two primaries, 0 of ", output)
        self.assertIn("b was primary from", output)

    def test_it_uses_the_documented_configuration(self):
        self.assertIn(doc_block("yaml", "scope: shop"), CONFIG.read_text())

    def test_only_commits_at_the_same_time_count_as_two_primaries(self):
        def commits(pattern):
            return spans([Write(at, at, at, mark == "x") for at, mark in enumerate(pattern)])

        self.assertEqual(overlaps(commits("xx...xx"), commits("..xxx..")), [])
        self.assertEqual(overlaps(commits("xxxx..x"), commits("..xxxxx")), [Span(2, 3), Span(6, 6)])
