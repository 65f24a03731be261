"""Runs the election of docs/clients/other-languages.md.

A step of its work lasts until the test sends a line.
"""

import re

from harness import TIMEOUT, Cluster, ProgramTest, doc_block, http, throughout, until
from languages import PAGE, start

STEPS = 10
TTL = 10


def tokens(process):
    """Returns the fencing token of each step that a candidate has begun."""
    return [int(token) for token in re.findall(r"fencing token (\d+)\n", process.output())]


def end_step(process):
    process.popen.stdin.write(b"\n")
    process.popen.stdin.flush()


def take_step(process):
    """Ends the current step, and waits until the next one has begun."""
    begun = len(tokens(process))
    end_step(process)
    until("the next step begins", lambda: len(tokens(process)) > begun or not process.is_running())
    assert process.is_running(), process.output()


def start_candidate(box, urls, **variables):
    work = {"Thread.sleep(1000); // Do your work here.": "System.in.read();"}
    source = doc_block("java", "class Election", work, PAGE)
    return start(box, "Election.java", source, {"QUORATE_ENDPOINTS": ",".join(urls), **variables})


class Election(ProgramTest):
    def setUp(self):
        self.cluster = Cluster(self.box)
        self.name = f"{self.cluster.url(1)}/v1/cp/names/scheduler"

    def start(self):
        return start_candidate(self.box, self.cluster.urls)

    def assert_no_lease_is_left(self):
        self.assertEqual(http(f"{self.cluster.url(1)}/v1/cp/leases").json()["leases"], [])

    def test_the_first_in_the_queue_leads_until_it_loses_the_name(self):
        # The test holds the name until both candidates are running, however slowly they start.
        http(self.name, "PUT", {"owner": "test"})
        first = self.start()
        until("the first waits", lambda: "waiting in the queue" in first.output())
        second = self.start()
        until("the second waits", lambda: "waiting in the queue" in second.output())
        http(self.name, "DELETE")

        until("the first leads", lambda: tokens(first))
        take_step(first)
        throughout(2, lambda: self.assertEqual(tokens(second), []))

        http(self.name, "DELETE")
        end_step(first)
        self.assertEqual(first.popen.wait(TIMEOUT), 1)
        self.assertRegex(first.output(), "keepalive.* was rejected: .*412")

        for _ in range(STEPS):
            end_step(second)
        self.assertEqual(second.popen.wait(TIMEOUT), 0)
        self.assertEqual(len(tokens(second)), STEPS)
        self.assertGreater(min(tokens(second)), max(tokens(first)))
        self.assert_no_lease_is_left()

    def test_the_leader_keeps_its_name_through_failovers_and_an_outage(self):
        leader = self.start()
        until("it leads", lambda: tokens(leader))

        # The first of these servers is the one that the program uses.
        for choose in [lambda: 1, self.cluster.leader]:
            self.cluster.kill(choose())
            take_step(leader)
            self.cluster.start()
            take_step(leader)

        # Without keep-alives, the leader must not work.
        self.cluster.kill()
        begun = len(tokens(leader))
        end_step(leader)
        throughout(TTL + 2, lambda: self.assertEqual(len(tokens(leader)), begun))

        self.cluster.start()
        until("it continues", lambda: len(tokens(leader)) > begun)
        self.assertEqual(set(tokens(leader)), {int(http(self.name).json()["token"])})

    def test_a_leader_that_finishes_during_an_outage_frees_its_name_afterwards(self):
        leader = self.start()
        until("it leads", lambda: tokens(leader))
        for _ in range(STEPS - 1):
            take_step(leader)

        self.cluster.kill()
        end_step(leader)
        until("all servers have failed it", lambda: leader.output().count("trying another server") > 3)

        self.cluster.start()
        self.assertEqual(leader.popen.wait(TIMEOUT), 0)
        self.assert_no_lease_is_left()


class Secured(ProgramTest):
    def certificate(self, name):
        """Returns the path of a self-signed certificate, whose key is in `NAME.key`."""
        flags = ["-x509", "-newkey", "rsa:2048", "-nodes", "-keyout", f"{name}.key", "-out", name]
        flags += ["-subj", f"/CN={name}", "-addext", "subjectAltName=IP:127.0.0.1"]
        self.box.run("openssl", "req", *flags)
        return str(self.box.dir / name)

    def test_a_candidate_needs_the_right_ca_and_access_token(self):
        roots = self.certificate("server")
        created = self.box.run("quorate", "credential", "new", "java", "--write", "scheduler")
        token, line = created.stdout.splitlines()
        address = f"127.0.0.1:{self.box.port()}"
        flags = ["--http", address, "--peer", f"127.0.0.1:{self.box.port()}"]
        flags += ["--tls-cert", roots, "--tls-key", f"{roots}.key"]
        flags += ["--credentials", self.box.write("credentials", line), "--allow-open-peer-port"]
        self.box.start("quorate", "serve", *flags)

        def candidate(roots, token):
            file = str(self.box.write(f"token-{len(self.box.processes)}", f"{token}\n"))
            variables = {"QUORATE_TLS_ROOTS": roots, "QUORATE_CREDENTIAL_FILE": file}
            return start_candidate(self.box, [f"https://{address}"], **variables)

        leader = candidate(roots, token)
        until("it leads", lambda: tokens(leader))
        for rejected, reason in [
            (candidate(roots, "wrong"), "unauthorized"),
            (candidate(self.certificate("other"), token), "SSLHandshakeException"),
        ]:
            self.assertEqual(rejected.popen.wait(TIMEOUT), 1)
            self.assertIn(reason, rejected.output())
            self.assertNotIn("trying another server", rejected.output())
