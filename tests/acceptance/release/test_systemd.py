"""Tests the Debian package in three containers with a real systemd, following install.md and recovery.md.

The tests share one cluster, and each of them leaves it healthy.
"""

import contextlib
import json
import os
import re
import secrets
import tempfile
import time
import unittest

from support import documented_commands, release_file, run, until

SERVER_SETTINGS = "/etc/quorate.env"
AGENT_SETTINGS = "/etc/quorate-agent.env"
# The container is not privileged, so that its systemd cannot change the host's devices or kernel
# settings. It needs to set up the sandboxes of units, and to write to its own cgroup.
CONTAINER = "--cap-add SYS_ADMIN --cap-add SYS_PTRACE --security-opt apparmor=unconfined --cgroupns private --tmpfs /run --env container=docker"
BOOT = """
umount --recursive /sys/fs/cgroup
mount -t cgroup2 none /sys/fs/cgroup
test -e /sys/fs/cgroup/cgroup.type || { echo "the container has no cgroup of its own"; exit 1; }
mount --make-rshared /
exec /lib/systemd/systemd
"""
# Stands in for scp, because all machines have the same working directory. A remote source is read on this machine.
SCP = """scp() { set -- "${@/%*:/.}"; cp "${@#*:}"; }\n"""
# Stands in for ssh, in a line that runs on the remote machine itself.
SSH = """set -o pipefail; ssh() { (cd /root && sh -c "$2"); }\n"""


class Machine:
    """A container in which /var/lib/quorate is a mount point. All machines share /operator."""

    def __init__(self, number, image, network, shared):
        self.address = f"10.0.0.{number}"
        place = ["--hostname", f"db{number}", "--network", network, "--ip", self.address]
        # Docker would let every user listen on ports below 1024.
        place += ["--sysctl", "net.ipv4.ip_unprivileged_port_start=1024"]
        volumes = ["--volume", "/var/lib/quorate", "--volume", f"{shared}:/operator"]
        volumes += ["--volume", f"{shared}/backups:/var/backups/quorate"]
        self.id = run("docker", "create", *CONTAINER.split(), *place, *volumes, image, "sh", "-ec", BOOT).split()[-1]

    def boot(self):
        run("docker", "start", self.id)
        state = "systemctl is-system-running"
        until("the boot is complete", lambda: self.shell(state, check=False).strip() in ("running", "degraded"))

    def shell(self, script, **options):
        return run("docker", "exec", "--workdir", "/operator", self.id, "bash", "-euc", script, timeout=150, **options)

    def quorate(self, command, port=7401, token="admin.token", **options):
        access = f"--endpoints https://{self.address}:{port} --tls-roots ca.crt --credential-file {token}"
        return self.shell(f"quorate {command} {access}", **options)

    def health(self, flags=""):
        return self.shell(f"set -a; . {SERVER_SETTINGS}; quorate health --ready {flags}")

    def show(self, name, unit="quorate"):
        return self.shell(f"systemctl show --value --property {name} {unit}").strip()

    def log(self, unit="quorate"):
        return self.shell(f"journalctl --sync; journalctl --unit {unit} --output cat --lines 30")

    @contextlib.contextmanager
    def settings(self, *lines, file=SERVER_SETTINGS):
        """Temporarily adds lines to an environment file."""
        before = self.shell(f"stat --format %s {file}").strip()
        self.shell(f"printf '%s\\n' {' '.join(lines)} >> {file}")
        try:
            yield
        finally:
            self.shell(f"truncate --size {before} {file}")


class Package(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        shared = cls.enterClassContext(tempfile.TemporaryDirectory())
        run("cp", release_file("*.deb"), shared)
        name = f"quorate-test-{secrets.token_hex(4)}"
        run("docker", "import", os.environ["QUORATE_DEBIAN"], name)
        cls.addClassCleanup(run, "docker", "rmi", name)
        # The host gets no address or route in this network, because it may use the same range.
        isolated = ["--opt", "com.docker.network.bridge.inhibit_ipv4=true", "--opt", "com.docker.network.bridge.enable_ip_masquerade=false"]
        run("docker", "network", "create", *isolated, "--subnet", "10.0.0.0/28", "--gateway", "10.0.0.14", name)
        cls.addClassCleanup(run, "docker", "network", "rm", name)
        cls.place = (name, name, shared)
        cls.machines = [cls.new_machine(number, cls.addClassCleanup) for number in (1, 2, 3)]
        cls.db1, cls.db2, cls.db3 = cls.machines

        cls.install, provision, starts, look = documented_commands("install.md", "Three machines")
        script = 3 * cls.install + provision + starts + look
        assert len(script.splitlines()) == 10 and not re.search("[;&|]", script), "the page promises ten commands"
        for machine in cls.machines:
            machine.shell(cls.install)
        cls.db1.shell(SCP + provision + "cp secrets/ca.crt secrets/admin.token .")
        first, second, third = starts.splitlines()
        cls.db1.shell(first)
        # Simulate an operator who starts the other servers only after the first one's start
        # timeout.
        until("the first start is complete", lambda: cls.db1.show("SubState") == "running")
        cls.db2.shell(second)
        cls.db3.shell(third)
        until("the cluster is bootstrapped", lambda: cls.db1.shell(look))
        assert cls.db1.show("NRestarts") == "0", cls.db1.log()
        until("a name is registered", lambda: cls.db1.quorate("register kept --owner me"))

        # No later machine or restore may bring the first access token back, whose hash stays in `secrets`.
        cls.db1.shell("cp admin.token revoked.token")
        cls.db1.shell("secrets/admin credential create admin --output admin.token; cp admin.token secrets")
        cls.revoke_oldest_admin_token()
        cls.db1.shell("secrets/admin credential create team --write team/ --read-exact kept > team.token")

    @classmethod
    def revoke_oldest_admin_token(cls):
        listed = json.loads(cls.db1.quorate("credential list --json"))["credentials"]
        (admin,) = (credential for credential in listed if credential["name"] == "admin")
        cls.db1.shell(f"secrets/admin credential revoke admin {admin['tokens'][0]['id']}")

    @classmethod
    def new_machine(cls, number, add_cleanup):
        machine = Machine(number, *cls.place)
        add_cleanup(run, "docker", "rm", "--force", "--volumes", machine.id)
        machine.boot()
        return machine

    def setUp(self):
        self.check_cluster()

    def tearDown(self):
        self.check_cluster()

    def check_cluster(self):
        for machine in self.machines:
            try:
                machine.health("--wait 60")
                until("the name is found", lambda: machine.quorate("whereis kept"), seconds=20)
            except AssertionError:
                print(machine.log())
                raise

    def assert_restart_fails(self, machine, within, unit="quorate"):
        began = time.monotonic()
        code = machine.shell(f"systemctl restart {unit} && echo 0 || echo $?").split()[-1]
        seconds = time.monotonic() - began
        self.assertTrue(code != "0" and seconds < within, f"exit code {code} after {seconds:.0f} s\n{machine.log(unit)}")

    def assert_has_current_tokens(self, machine):
        until("the team's access token works", lambda: machine.quorate("whereis kept", token="team.token"), seconds=20)
        self.assertIn("unauthorized", machine.quorate("whereis kept", token="revoked.token", check=False))

    def provision_again(self, script):
        cluster = json.loads(self.db1.quorate("cluster --json"))["cluster"]
        self.db1.shell(SCP + script.replace("CLUSTER_ID", cluster))

    def test_a_fourth_machine_joins_and_rejects_a_revoked_admin_token(self):
        provision, start = documented_commands("recovery.md", "Adding or replacing")
        self.assertRegex(provision + start, r"\A([^;&|\n]+\n){5}\Z", "the page promises five commands")
        self.provision_again(provision)

        # The machine was first set up as a cluster of one, and follows the script's advice.
        db4 = self.new_machine(4, self.addCleanup)
        db4.shell(self.install + f"quorate provision alone db4={db4.address}; alone/db4/install")
        db4.health("--wait 60")
        db4.shell("systemctl stop quorate; rm -r /etc/quorate/cluster.key /var/lib/quorate/*")

        db4.shell(start)
        self.assertNotIn("\nQUORATE_BOOTSTRAP_EXPECT", db4.shell(f"cat {SERVER_SETTINGS}"))
        db4.health("--wait 60")
        self.assert_has_current_tokens(db4)
        until("it is removed", lambda: self.db1.shell("secrets/admin cluster remove db4"))
        self.db1.shell("sed -i /^db4=/d secrets/servers")

    def test_a_backup_is_restored_onto_new_machines_with_its_access_tokens(self):
        (recipe,) = documented_commands("recovery.md", "Restoring onto")
        provision, *starts, look = recipe.splitlines()
        self.assertEqual(len(starts), 3, "the page promises five commands")
        first, *others = machines = [self.new_machine(number, self.addCleanup) for number in (11, 12, 13)]
        for machine in machines:
            machine.shell(self.install)

        # The old cluster and its directory are needed again after this test.
        # Nobody takes the backup by hand, but the schedule is cut short.
        self.db1.shell("mkdir drill; cp -a secrets drill; rm -f backups/*; systemctl restart quorate-backup.timer")
        until("a backup is taken", lambda: self.db1.shell("quorate backup --verify backups"))
        self.db1.shell("cp -a backups drill/table.backup")
        self.assertIn("forbidden", self.db1.quorate("whereis kept", token="secrets/backup.token", check=False))

        # The backup lacks the admin's current access token.
        self.db1.shell("secrets/admin credential create admin --output drill/secrets/admin.token")
        for machine in self.machines:
            machine.shell("systemctl stop quorate")
        self.assertIn("another admin's access token", first.shell("cd drill; " + provision))

        # Not even an empty server in the first machine's place makes the others bootstrap.
        for machine, start in zip(others, starts[1:]):
            machine.shell(SSH + "cd drill; " + start)
        first.shell("cp -r drill/secrets/db1 /root/empty; sed -i s/^restores=.*/restores=false/ /root/empty/install; /root/empty/install")
        for machine in machines:
            until("it refuses to bootstrap", lambda: "has been in the cluster" in machine.log())
        first.shell("systemctl stop quorate; rm /etc/quorate/cluster.key")
        self.assertIn("needs empty machines", first.shell("drill/secrets/db1/install", check=False))
        first.shell("rm -r /var/lib/quorate/*")

        began = time.monotonic()
        first.shell(SSH + "cd drill; " + starts[0])
        self.assertGreater(time.monotonic() - began, 60, "the restore has to wait for the old holders")
        for machine in machines:
            machine.health("--wait 60")
            self.assert_has_current_tokens(machine)
        until("the admin sees the cluster", lambda: first.shell("cd drill; " + look))
        others[0].quorate("register team/after --owner me", token="team.token")
        first.shell("systemctl start quorate-backup")

        # A repeated restore must not serve beside the cluster that it has created before.
        first.shell("systemctl stop quorate; rm -r /etc/quorate/cluster.key /var/lib/quorate/*; drill/secrets/db1/install --wait 0s")
        until("it finds the other cluster", lambda: "another cluster" in first.log())
        self.assertIn("not applied", first.quorate("register team/after --owner other", check=False))

        for machine in machines:
            machine.shell("systemctl stop quorate")
        for machine in self.machines:
            machine.shell("systemctl start --no-block quorate")

        # The drill has left the admin a second access token.
        self.check_cluster()
        listed = json.loads(self.db1.quorate("credential list --json"))["credentials"]
        self.db1.shell(f"secrets/admin credential revoke admin {listed[0]['tokens'][-1]['id']}")

    def test_a_backup_without_access_tokens_gets_the_first_admin(self):
        db5 = self.new_machine(5, self.addCleanup)
        db5.shell(self.install)
        db5.shell("""
            quorate serve --data /root/open & quorate health --ready --wait 60
            quorate register open --owner me; quorate backup open.backup; kill $!; wait
        """)

        # The directory has the file of release 0.6.0.
        db5.shell("quorate provision open db1=10.0.0.99; mv open/initial-credentials open/credentials")
        db5.shell(f"quorate provision open db5={db5.address} --restore open.backup; open/db5/install --wait 0s")
        until("the cluster has its admin", lambda: "--admin" in db5.shell("open/admin credential list"))
        db5.shell("open/admin whereis open")
        self.assertIn("unauthorized", db5.shell("quorate whereis open --tls-roots open/ca.crt", check=False))

    def test_a_lost_admin_token_is_replaced_through_a_follower(self):
        recipe, _ = documented_commands("recovery.md", "A lost admin")
        self.db1.quorate("cluster transfer db1")
        self.db1.shell("mv admin.token lost.token")
        self.db2.shell(recipe + "cp admin.token secrets")
        self.revoke_oldest_admin_token()
        self.assertIn("unauthorized", self.db2.quorate("whereis kept", token="lost.token", check=False))
        self.assertNotIn("rescue", self.db2.shell(f"cat {SERVER_SETTINGS}; secrets/admin credential list"))

    def test_a_certificate_is_renewed_without_a_restart(self):
        provision, install = documented_commands("install.md", "Renewing")
        self.provision_again(provision)
        self.assertIn("already set up", self.db2.shell("secrets/db2/install", check=False))
        self.assertIn("for db3, but this machine is db2", self.db2.shell("secrets/db3/install", check=False))

        process = self.db2.show("MainPID")
        self.db2.shell("cd secrets/db2; " + install)
        renewed = self.db2.shell("cat secrets/db2/node.crt")
        served = f"openssl s_client -connect {self.db2.address}:7401 < /dev/null"
        until("the new certificate is served", lambda: renewed in self.db1.shell(served, check=False))
        self.assertEqual(self.db2.show("MainPID"), process)

    def test_a_restart_returns_when_the_server_is_ready(self):
        for machine in self.machines:
            machine.shell("systemctl restart quorate")
            machine.health()

    def test_a_restart_fails_immediately_with_an_invalid_setting(self):
        for setting, reason in {
            "QUORATE_MEMORY=plenty": "expected a size",
            "QUORATE_TLS_KEY=/etc/quorate/missing.key": "missing.key",
            "QUORATE_SEED=10.0.0.1:7501": "QUORATE_SEED is not a setting",
            "QUORATE_DATA=/var/tmp/quorate": "cannot keep data",
        }.items():
            with self.db2.settings(setting):
                self.assert_restart_fails(self.db2, within=9)
                self.assertIn(reason, self.db2.log())
        self.db2.shell("systemctl restart quorate")

    def test_a_restart_fails_with_a_wrong_cluster_key(self):
        self.db2.shell("openssl rand -hex 32 > /etc/quorate/wrong.key; chmod 640 /etc/quorate/wrong.key")
        with self.db2.settings("QUORATE_CLUSTER_KEY_FILE=/etc/quorate/wrong.key"):
            self.assert_restart_fails(self.db2, within=25)
            self.assertRegex(self.db2.show("StatusText"), "Not ready.*key")
        self.db2.shell("systemctl restart quorate")

    def test_a_restart_works_with_client_certificates(self):
        other = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=other -keyout other.key"
        self.db2.shell(f"openssl req -x509 {other} -out /etc/quorate/other.crt")
        for authority in ["ca.crt", "other.crt"]:
            with self.db2.settings(f"QUORATE_TLS_CLIENT_CA=/etc/quorate/{authority}"):
                self.db2.shell("systemctl restart quorate")
                self.assertIn("Started successfully", self.db2.show("StatusText"))
        self.db2.shell("systemctl restart quorate")

    def test_after_a_power_failure_the_first_server_serves_ap_and_waits_for_the_others(self):
        run("docker", "kill", *(machine.id for machine in self.machines))
        self.db3.boot()
        self.db3.health("--mode ap --wait 20")
        self.assert_restart_fails(self.db3, within=25)
        process = self.db3.show("MainPID")
        self.db3.quorate("register alone --owner me --mode ap")
        self.db1.boot()
        self.db2.boot()
        until("the server reports its recovery", lambda: self.db3.show("StatusErrno") == "0")
        self.assertEqual((self.db3.show("MainPID"), self.db3.show("NRestarts")), (process, "0"))

    def test_the_data_move_to_another_directory_as_the_error_advises(self):
        with self.db3.settings("QUORATE_DATA=/srv/moved/quorate"):
            self.assert_restart_fails(self.db3, within=9)
            self.db3.shell(re.findall("or run: (.*)", self.db3.log())[-1])
            self.db3.quorate("whereis kept")
            self.assertEqual(self.db3.shell("ls /var/lib/quorate"), "")
        self.db3.shell("systemctl stop quorate; mv /srv/moved/quorate/* /var/lib/quorate; systemctl start quorate")

    def test_a_server_replaces_its_old_node_from_a_new_directory(self):
        with self.db3.settings("QUORATE_DATA=/srv/new/quorate", "QUORATE_REPLACE=true"):
            self.db3.shell("systemctl stop quorate; rm -r /var/lib/quorate/*; systemctl start quorate")
            self.db3.health()
        self.db3.shell("systemctl stop quorate; mv /srv/new/quorate/* /var/lib/quorate; systemctl start quorate")

    def test_a_low_port_and_a_long_drain_take_effect(self):
        with self.db2.settings("QUORATE_HTTP=0.0.0.0:443", "QUORATE_DRAIN_MS=23000"):
            self.db2.shell("systemctl restart quorate")
            self.db2.quorate("whereis kept", port=443)
            self.db2.shell("systemctl stop quorate")
            self.assertEqual(self.db2.show("Result"), "success")
        self.db2.shell("systemctl start quorate")

    def test_the_agent_reaches_the_cluster_but_not_the_keys_of_the_server(self):
        token, start = documented_commands("install.md", "An agent")
        self.db1.shell(token)
        self.db1.quorate("join web 10.0.0.9:80")
        self.addCleanup(self.db1.shell, "systemctl disable --now quorate-agent")
        self.db1.shell(start)
        request = r"GET /v1/catalog/service/web HTTP/1.0\r\nHost: localhost\r\n\r\n"
        response = self.db1.shell(f"exec 3<>/dev/tcp/127.0.0.1/8500; printf '{request}' >&3; cat <&3", check=False)
        self.assertIn("10.0.0.9", response, self.db1.log("quorate-agent"))

        def send_to_agent(request_line, body=""):
            head = rf"{request_line} HTTP/1.0\r\nX-Consul-Token: %s\r\nContent-Length: {len(body)}\r\n\r\n"
            return self.db1.shell(f"exec 3<>/dev/tcp/127.0.0.1/8500; printf '{head}{body}' $(cat admin.token) >&3; cat <&3")

        self.assertIn("200 OK", send_to_agent("PUT /v1/agent/service/register", '{"Name":"db","Address":"10.0.0.8","Port":1}'))
        self.db1.shell("systemctl stop quorate-agent; systemctl start quorate-agent")
        self.assertIn("10.0.0.8", send_to_agent("GET /v1/agent/services"))

        status = self.db1.shell(f"grep -E '^(Uid|Gid|Groups):' /proc/{self.db1.show('MainPID', 'quorate-agent')}/status")
        self.assertFalse(set(status.split()) & {"0", *self.db1.shell("id -u quorate; id -g quorate").split()})

        self.db1.shell("install -m 600 admin.token /etc/quorate/agent.token; systemctl reload quorate-agent")
        self.db1.shell("cmp admin.token /run/quorate-agent/QUORATE_CREDENTIAL_FILE; systemctl is-active quorate-agent")

        # Only Consul's group may read the definitions, as its package arranges it.
        self.db1.shell("groupadd consul; install -d -m 750 -g consul /etc/consul.d")
        drop_in = "/etc/systemd/system/quorate-agent.service.d"
        self.db1.shell(rf"mkdir {drop_in}; printf '[Service]\nSupplementaryGroups=consul\n' > {drop_in}/consul.conf")
        with self.db1.settings("QUORATE_CONFIG_DIR=/etc/consul.d", file=AGENT_SETTINGS):
            self.db1.shell("systemctl daemon-reload; systemctl restart quorate-agent")
            admin = self.db1.shell("cat admin.token").strip()
            definition = json.dumps({"service": {"name": "cache", "address": "10.0.0.7", "port": 1, "token": admin}})
            self.db1.shell(f"echo '{definition}' > /etc/consul.d/cache.json; systemctl reload quorate-agent")
            until("the definition is loaded", lambda: "10.0.0.7" in send_to_agent("GET /v1/catalog/service/cache"))

        certificate = ["QUORATE_TLS_CERT=/operator/secrets/db1/node.crt", "QUORATE_TLS_KEY=/operator/secrets/db1/node.key"]
        with self.db1.settings("QUORATE_DNS=127.0.0.1:53", *certificate, file=AGENT_SETTINGS):
            self.db1.shell("systemctl restart quorate-agent; exec 3<>/dev/tcp/127.0.0.1/53")
            self.assertIn("Permission denied", self.db1.shell("runuser -u nobody ls /run/quorate-agent/", check=False))
        for setting, seconds in {"QUORATE_TLS_ROOTS=/missing": 9, "QUORATE_CREDENTIAL_FILE=/etc/hostname": 25}.items():
            with self.db1.settings(setting, file=AGENT_SETTINGS):
                self.assert_restart_fails(self.db1, within=seconds, unit="quorate-agent")

    def restore(self, source):
        set_aside, restore = documented_commands("recovery.md", "When two of the three")
        for machine in (self.db2, self.db3):
            machine.shell(set_aside)
        printed = self.db1.shell(set_aside + restore.replace("--from /var/lib/quorate-old", f"{source} --wait 0s"))
        cluster = re.search(r"of the new cluster (\w+)", printed)[1]
        for machine in self.machines:
            machine.shell(f"echo QUORATE_CLUSTER_ID={cluster} >> {SERVER_SETTINGS}; systemctl start quorate")
            machine.shell("rm -r /var/lib/quorate-old")
        status = json.loads(self.db3.quorate("cluster --json"))
        self.assertEqual((status["cluster"], len(status["nodes"])), (cluster, 3))
        self.assert_has_current_tokens(self.db3)

    def test_the_restore_recipe_works_on_a_mount_point_with_a_survivor(self):
        self.db1.shell("mountpoint /var/lib/quorate; mkdir /var/lib/quorate/lost+found")
        for machine in (self.db2, self.db3):
            machine.shell("systemctl stop quorate; rm -r /var/lib/quorate/*; systemctl start --no-block quorate")
        self.restore("--from /var/lib/quorate-old")

    def test_the_restore_recipe_works_on_a_mount_point_with_a_backup(self):
        self.db1.quorate("backup table.backup")
        for machine in self.machines:
            machine.shell("systemctl stop quorate; rm -r /var/lib/quorate/*; systemctl start --no-block quorate")
        until("the servers stay empty", lambda: "has been in the cluster" in self.db1.shell("journalctl -u quorate"))
        self.restore("table.backup")

    def test_a_purge_stops_the_server_and_keeps_its_data_and_keys(self):
        self.db2.shell(f"cp {SERVER_SETTINGS} settings; dpkg --purge quorate; test ! -e /usr/bin/quorate")
        self.assertEqual(self.db2.show("MainPID"), "0")
        self.db2.shell(f"dpkg --install *.deb; cp settings {SERVER_SETTINGS}; systemctl enable --now quorate")
