"""Clients and agents of the previous release beside current ones, on an upgraded cluster."""

import json
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import quorate
from fleet import running
from harness import ProgramTest, http
from releases import CURRENT, PREVIOUS, MixedCluster
from support import PROGRAM, run, until

# The command of a holder, which logs its start and its end.
WORK = "echo + >> log; sleep 0.2; echo - >> log"


class PreviousClients(ProgramTest):
    def setUp(self):
        super().setUp()
        self.nodes = MixedCluster(self.box, CURRENT)
        self.urls = ",".join(self.nodes.urls)

    def lock(self, program, name, *flags, command):
        return [program, "lock", name, *flags, "--endpoints", self.urls, "--", "sh", "-c", command]

    def most_holders(self):
        counts = [0]
        for line in (self.box.dir / "log").read_text().split():
            counts.append(counts[-1] + int(f"{line}1"))
        return max(counts)

    def run_in_turns(self, commands):
        def repeat(command):
            for _ in range(10):
                run(*command, cwd=self.box.dir)

        with ThreadPoolExecutor(len(commands)) as pool:
            list(pool.map(repeat, commands))

    def test_they_share_a_semaphore(self):
        programs = (PREVIOUS[0], PROGRAM) * 3
        self.run_in_turns([self.lock(it, "pair", "--limit", "2", command=WORK) for it in programs])
        self.assertEqual(self.most_holders(), 2)

    def test_a_permit_excludes_a_plain_lock(self):
        cases = [(it, flags) for it in (PREVIOUS[0], PROGRAM) for flags in ([], ["--limit", "1"])]
        self.run_in_turns([self.lock(it, "one", *flags, command=WORK) for it, flags in cases])
        self.assertEqual(self.most_holders(), 1)

    def test_a_holder_stops_before_it_yields(self):
        hang = "trap '' TERM; echo $$ > pid; echo held; exec sleep 1d"
        check = "kill -0 $(cat pid) 2>/dev/null && echo overlaps || echo alone; exec sleep 1d"
        options = {"cwd": self.box.dir, "stdout": subprocess.PIPE}
        with running(*self.lock(PREVIOUS[0], "job", command=hang), **options) as old:
            old.stdout.readline()
            with running(*self.lock(PROGRAM, "job", command=check), **options) as new:
                run(PROGRAM, "yield", "job", "--endpoints", self.urls)
                self.assertIn("alone", str(new.stdout.readline()))

    def test_a_local_copy_gets_whole_transactions(self):
        client = self.enterContext(quorate.Client(self.urls))
        client.transact([quorate.Join("room", "0")], guards=[])

        def move():
            for at in range(1_000):
                client.transact(
                    [quorate.Leave("room", str(at)), quorate.Join("room", str(at + 1))], guards=[]
                )

        with client.group("room").watch() as view:
            mover = threading.Thread(target=move)
            mover.start()
            self.addCleanup(mover.join)
            for members in view:
                self.assertEqual(len(members), 1)
                if members[0].member == "1000":
                    break

    def test_keys_sessions_and_services_survive_the_upgrade_of_their_agent(self):
        address = f"127.0.0.1:{self.box.port()}"
        flags = ["--endpoints", self.urls, "--consul", address, "--dns", "off"]
        flags += ["--registrations", self.box.dir / "registrations.json"]

        def start(program):
            agent = self.box.start(program, "agent", *flags)
            until("the agent is ready", lambda: http(f"http://{address}/readyz").status == 200)
            return agent

        def send(method, path, body=None):
            return http(f"http://{address}/v1/{path}", method, body)

        old = start(PREVIOUS[0])
        holder, standby = (
            send("PUT", "session/create", {"TTL": "1m"}).json()["ID"] for _ in range(2)
        )
        self.assertTrue(send("PUT", "kv/config?flags=7", {"port": 1}).json())
        self.assertTrue(send("PUT", f"kv/leader?acquire={holder}", {"node": 1}).json())
        send("PUT", "agent/service/register", {"Name": "web", "Address": "10.0.0.1", "Port": 80})
        keys = send("GET", "kv/?recurse").json()
        paths = ["kv/config?raw", "kv/?recurse", "health/service/web?passing"]
        indexes = [send("GET", path).headers["X-Consul-Index"] for path in paths]
        self.assertEqual(old.stop(), 0)

        start(PROGRAM)
        for before, after in zip(keys, send("GET", "kv/?recurse").json(), strict=True):
            for field in ("Key", "Value", "Flags", "Session", "ModifyIndex"):
                self.assertEqual(before.get(field), after.get(field), field)
        self.assertEqual(len(send("GET", paths[2]).json()), 1)
        self.assertEqual(send("PUT", f"session/renew/{holder}").status, 200)
        self.assertFalse(send("PUT", f"kv/leader?acquire={standby}").json())
        self.assertTrue(send("PUT", f"kv/leader?release={holder}").json())
        self.assertTrue(send("PUT", f"kv/leader?acquire={standby}").json())

        # A client repeats its blocking query with the index that it had before the upgrade.
        with ThreadPoolExecutor() as pool:
            queries = [
                pool.submit(send, "GET", f"{path}&index={index}")
                for path, index in zip(paths, indexes)
            ]
            self.assertTrue(
                send("PUT", f"kv/config?cas={keys[0]['ModifyIndex']}", {"port": 2}).json()
            )
            send(
                "PUT", "agent/service/register", {"Name": "web", "Address": "10.0.0.1", "Port": 81}
            )
            self.assertEqual([query.result().status for query in queries], [200] * 3)
        self.assertEqual(json.loads(queries[0].result().body), {"port": 2})
