"""Tests the lifecycle of a cluster on Kubernetes, under load, with the commands of docs/operations/kubernetes.md."""

import json
import os
import re
import shutil
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

from kubernetes import Kubernetes, kubectl
from harness import ROOT
from support import PROGRAM, Load, documented_commands, release_file, run, until, upgrade_commands

PODS = ("--selector", "app.kubernetes.io/name=quorate")
IN_POD = ("exec", "--stdin", "statefulset/quorate", "--", "/quorate")


def secret():
    return json.loads(kubectl("get", "secret/quorate", "--output", "json"))["data"]


class Lifecycle(unittest.TestCase):
    def setUp(self):
        self.began = time.monotonic()
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        self.manifests = Path(shutil.copytree(ROOT / "deploy/kubernetes", self.dir / "deploy/kubernetes"))
        (self.dir / "quorate").symlink_to(PROGRAM)
        os.environ["PATH"] = f"{self.dir}:{os.environ['PATH']}"
        kubernetes = Kubernetes(self.dir, release_file("*-image.tar"))
        self.addCleanup(kubernetes.stop)
        kubernetes.add_volumes(24)
        start, self.renewal = documented_commands("kubernetes.md", "Start")
        self.with_secrets(start.split("kubectl apply")[0])
        self.admin_function = next(line for line in start.splitlines() if line.startswith("admin()"))
        self.token = (self.dir / "secrets/admin.token").read_text().strip()

    def with_secrets(self, script):
        run("bash", "-euc", script.replace("~/quorate-secrets", "secrets"), cwd=self.dir)

    def step(self, what):
        print(f"\n{time.monotonic() - self.began:4.0f} s: {what}", end="", flush=True)

    def apply(self, **settings):
        """Changes values in kustomization.yaml, and applies it."""
        text = (file := self.manifests / "kustomization.yaml").read_text()
        for key, value in settings.items():
            text = re.sub(rf"({key}(=|: ))[^}}\n]*", rf"\g<1>{value}", text)
        file.write_text(text)
        kubectl("apply", "--kustomize", self.manifests)
        # The test starts a backup itself, at a time that it knows.
        kubectl("patch", "cronjob/quorate-backup", "--patch", json.dumps({"spec": {"suspend": True}}))

    def cluster(self, *command):
        return kubectl(*IN_POD, "cluster", *command, "--credential-file", "/dev/stdin", input=self.token)

    def status(self):
        """Returns the cluster's status. A note on standard error may come before or after it."""
        output = self.cluster("--json")
        statuses = [line for line in output.splitlines() if line.startswith("{")]
        self.assertEqual(len(statuses), 1, output)
        return json.loads(statuses[0])

    def wait_for_voters(self, count):
        """Waits until `count` pods are ready and are voters. Returns their node ids by name."""

        def voters():
            run("timeout", "20", self.manifests / "rollout")
            nodes = self.status()["nodes"]
            healthy = [node for node in nodes if node["role"] != "learner" and node["state"] in ("me", "alive")]
            return len(nodes) == len(healthy) == count and {node["name"]: node["id"] for node in nodes}

        return until(f"{count} pods vote", voters, seconds=180)

    def lose_volumes(self, *pods):
        kubectl("delete", "persistentvolumeclaims", *(f"data-{pod}" for pod in pods), "--wait=false")
        kubectl("delete", "pods", *pods)

    def test_lifecycle(self):
        try:
            self.check_placement()
            self.check_lifecycle()
        except Exception:
            print(kubectl("get", "pods,persistentvolumeclaims", check=False))
            print(kubectl("logs", *PODS, "--prefix", "--tail", 15, check=False))
            raise

    def check_placement(self):
        """Lets the real scheduler place the pods on machines that exist only in the API server."""
        self.step("the servers are spread over machines and zones")
        until("the real machine is excluded", lambda: kubectl("cordon", "machine"))
        # The scheduler would otherwise prefer the large machines, which are all in one zone.
        machines = {"a-1": 64, "a-2": 64, "a-3": 64, "b-1": 1, "c-1": 1}
        for name, size in machines.items():
            labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": name[0]}
            capacity = {"cpu": size, "memory": f"{size}Gi", "pods": 10}
            status = {"capacity": capacity, "conditions": [{"type": "Ready", "status": "True"}]}
            node = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": labels}, "status": status}
            kubectl("create", "--filename", "-", input=json.dumps(node))
        until("the machines accept pods", lambda: "NoSchedule" not in kubectl("get", "nodes", *machines, "--output", "json"))

        def placed(count):
            names = kubectl("get", "pods", "--output", "jsonpath={..nodeName}").split()
            return len(names) >= count and sorted(names)

        self.apply()
        self.assertEqual([name[0] for name in until("three pods are placed", lambda: placed(3))], ["a", "b", "c"])
        kubectl("scale", "statefulset/quorate", "--replicas", 6)
        until("the sixth pod finds no machine", lambda: placed(6) or "anti-affinity" in kubectl("get", "events"))
        self.assertEqual(until("five pods are placed", lambda: placed(5)), sorted(machines))

        kubectl("delete", "statefulset/quorate")
        kubectl("delete", "pods", *PODS, "--force")
        kubectl("delete", "persistentvolumeclaims", "--all")
        kubectl("delete", "nodes", *machines)
        kubectl("uncordon", "machine")

    def check_network_policy(self):
        """Compares the policy with the running pods, because nothing here enforces it."""
        policy = json.loads(kubectl("get", "networkpolicy/quorate", "--output", "json"))["spec"]
        pod = json.loads(kubectl("get", "pod/quorate-1", "--output", "json"))
        ports = {port["name"]: port["containerPort"] for port in pod["spec"]["containers"][0]["ports"]}
        sources = {port["port"]: rule["from"] for rule in policy["ingress"] for port in rule["ports"]}
        self.assertLessEqual(policy["podSelector"]["matchLabels"].items(), pod["metadata"]["labels"].items())
        self.assertEqual(set(sources), set(ports.values()))
        self.assertEqual(sources[ports["peer"]], [{"podSelector": policy["podSelector"]}])

    def check_move_of_the_secrets_key(self):
        """Gives the Secret and the directory the file name of release 0.6.0, and follows the changelog."""
        before = secret()
        renamed = {"credentials": before["initial-credentials"], "initial-credentials": None}
        kubectl("patch", "secret/quorate", "--patch", json.dumps({"data": renamed}))
        for directory in (self.dir / "secrets", self.dir / "secrets/pods"):
            (directory / "initial-credentials").rename(directory / "credentials")

        self.with_secrets(upgrade_commands("kubectl get secret") + upgrade_commands('"credentials": null'))
        self.assertEqual(secret(), before)
        self.assertIn("sha256", (self.dir / "secrets/pods/initial-credentials").read_text())

    def check_renewal(self):
        kubectl("patch", "secret/quorate", "--patch", json.dumps({"stringData": {"added": "later"}}))
        before = secret()
        self.with_secrets(self.renewal)
        self.assertEqual({key for key, _ in before.items() ^ secret().items()}, {"tls.crt", "tls.key"})

    def check_replacement_of_the_admin_token(self):
        before = secret()
        (file := self.dir / "secrets/admin.token").unlink()
        _, recipe = documented_commands("recovery.md", "A lost admin token")
        self.with_secrets(f"{self.admin_function}\n{recipe}")
        self.token = file.read_text().strip()

        listed = kubectl(*IN_POD, "credential", "list", "--credential-file", "/dev/stdin", input=self.token)
        self.assertEqual(len(re.findall(r"^admin ", listed, re.MULTILINE)), 2, listed)
        self.assertEqual(secret(), before)
        self.assertNotIn("rescue", kubectl("get", "pods", *PODS, "--output", "json"))

    def check_rollout_with_a_pod_down(self):
        def ready():
            fields = '{range .items[*]}{.status.conditions[?(@.type=="Ready")].status}{.metadata.deletionTimestamp} {.metadata.uid}{"\\n"}{end}'
            lines = kubectl("get", "pods", *PODS, "--output", f"jsonpath={fields}").splitlines()
            return {line.split()[1] for line in lines if line.startswith("True ")}

        kubectl("cordon", "machine")
        kubectl("delete", "pod", "quorate-1")
        survivors = until("two pods are left", lambda: len(pods := ready()) == 2 and pods)
        kubectl("rollout", "restart", "statefulset/quorate")
        rollout = subprocess.Popen(self.manifests / "rollout")
        self.addCleanup(rollout.kill)
        for _ in range(15):
            time.sleep(1)
            self.assertEqual(ready(), survivors)

        kubectl("uncordon", "machine")
        while rollout.poll() is None:
            self.assertGreaterEqual(len(ready()), 2)
        self.assertEqual((rollout.returncode, len(ready() - survivors)), (0, 3))

    def check_lifecycle(self):
        self.step("apply, with the patch for one machine")
        self.check_move_of_the_secrets_key()
        file = self.manifests / "kustomization.yaml"
        file.write_text(re.sub(r"^#(?=patches|  )", "", file.read_text(), flags=re.MULTILINE))
        self.apply()
        # The StatefulSet of release 0.6.0 has the default strategy, which applying has to replace.
        rolling = {"spec": {"updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": 0}}}}
        kubectl("patch", "statefulset/quorate", "--patch", json.dumps(rolling))
        self.apply()
        self.wait_for_voters(3)
        self.check_network_policy()
        cluster = self.status()["cluster"]
        endpoints = {mode: f"https://quorate-{mode}:7401" for mode in ("cp", "ap")}

        # The load's access token is not in the Secret, so every new pod and restore has to get it from the cluster.
        command = ["kubectl", *IN_POD, "credential", "create", "team", "--write", "", "--credential-file", "/dev/stdin"]
        team_token = subprocess.check_output(command, input=self.token, text=True).strip()
        access = {"credential": team_token, "tls_roots": str(self.dir / "secrets/ca.crt")}
        load = Load(endpoints, ttl=15, **access)

        self.step("a new certificate, and a rolling restart, which sets the cluster's id")
        self.check_renewal()
        self.apply(QUORATE_CLUSTER_ID=cluster)
        self.wait_for_voters(3)
        load.check()

        self.step("a rollout waits while a pod is down")
        self.check_rollout_with_a_pod_down()
        load.check()

        self.step("the admin's access token is lost")
        self.check_replacement_of_the_admin_token()
        load.check()

        self.step("from 3 pods to 5, and back")
        self.apply(count=5)
        self.wait_for_voters(5)
        load.check()
        for pod in ("quorate-5", "quorate-4"):
            until(f"{pod} is removed", lambda: self.cluster("remove", pod))
        self.apply(count=3)
        kubectl("delete", "persistentvolumeclaims", "data-quorate-4", "data-quorate-5")
        ids = self.wait_for_voters(3)
        load.check()

        for pod in ("quorate-2", "quorate-1", "quorate-3"):
            self.step(f"{pod} loses its volume")
            self.lose_volumes(pod)
            until(f"{pod} has a new id", lambda: self.wait_for_voters(3)[pod] > max(ids.values()))
            load.check()

        self.step("a backup")
        backed_up = set(load.acknowledged["cp"])
        kubectl("create", "job", "--from", "cronjob/quorate-backup", "scheduled")
        kubectl("wait", "--for", "condition=complete", "job/scheduled", "--timeout", "120s")
        kubectl("delete", "job/scheduled")
        (download,) = re.findall(r"To download one,\*\* run `(.*?)`", (ROOT / "docs/operations/kubernetes.md").read_text())
        download = f"{self.admin_function}\n{download}"
        self.with_secrets(download)

        self.step("all pods are deleted at the same time")
        kubectl("delete", "pods", *PODS)
        self.wait_for_voters(3)
        load.wait_for_writes()
        load.check_written("cp")
        load.stop()

        self.step("two volumes of three are lost")
        self.lose_volumes("quorate-1", "quorate-2")
        for pod in ("quorate-1", "quorate-2"):
            until(f"{pod} logs how to recover", lambda: "quorate restore" in kubectl("logs", pod))
        time.sleep(15)
        self.assertNotIn("1/1", kubectl("get", "pods", *PODS))
        self.with_secrets(f"({download}) || true; quorate backup --verify table.backup")

        self.step("recovery from the surviving volume")
        kubectl("scale", "statefulset/quorate", "--replicas", 0)
        kubectl("wait", "--for", "delete", "pods", *PODS, "--timeout", "60s")
        job = (self.manifests / "restore.yaml").read_text().replace("quorate-1", "quorate-3")
        kubectl("create", "--filename", "-", input=job)
        kubectl("wait", "--for", "condition=complete", "job/quorate-restore", "--timeout", "120s")
        restored = re.search(r"of the new cluster (\w+)", kubectl("logs", "job/quorate-restore"))[1]
        kubectl("delete", "job/quorate-restore")
        self.apply(QUORATE_CLUSTER_ID=restored, QUORATE_DATA="/data/2")
        self.wait_for_voters(3)
        load.check_written("cp")

        scheduled, upload = documented_commands("kubernetes.md", "Restoring a backup")
        downloaded = re.sub(r"kubectl patch .*\n.*\n", lambda _: upload, scheduled)
        for source, recipe in {"scheduled": scheduled, "downloaded": downloaded}.items():
            self.step(f"everything is lost, and the {source} backup is restored")
            kubectl("delete", "statefulset/quorate")
            kubectl("delete", "persistentvolumeclaims", *PODS)
            self.apply(QUORATE_CLUSTER_ID=cluster, QUORATE_DATA="/data/1")
            until("the first pod logs how to recover", lambda: "quorate restore" in kubectl("logs", "quorate-1"))
            restored = re.search(r"of the new cluster (\w+)", run("bash", "-euc", recipe, cwd=self.dir))[1]
            self.apply(QUORATE_CLUSTER_ID=restored, QUORATE_DATA="/data/2")
            self.wait_for_voters(3)
            load.acknowledged["cp"] = backed_up
            load.check_written("cp")
        self.step("done")
