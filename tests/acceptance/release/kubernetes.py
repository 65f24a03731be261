"""A real single-node Kubernetes. It must run in separate network, mount and PID namespaces.

It pulls no image. Its volumes are directories, and it has no kube-proxy.
"""

import json
import os
import secrets
import subprocess
from pathlib import Path

from support import run, until

ADDRESS = "10.200.0.1"
PAUSE_IMAGE = "quorate-test-pause:1"
# The kubelet requires these values, and would otherwise set them for the whole machine.
KERNEL_SETTINGS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}


class Kubernetes:
    def __init__(self, directory, image):
        self.dir = Path(directory)
        self._processes = []
        images = [image, self._build_pause_image()]
        self._isolate()
        self._start_control_plane()
        self._start_machine(images)
        until("pods can be created", lambda: kubectl("get", "serviceaccount", "default"))

    def add_volumes(self, count):
        """Creates empty persistent volumes, each of which can satisfy one claim."""
        volumes = []
        for number in range(count):
            (path := self.dir / f"volume-{number}").mkdir()
            os.chown(path, 65532, 65532)
            spec = {"capacity": {"storage": "2Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": str(path)}}
            volumes.append({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": path.name}, "spec": spec})
        kubectl("create", "--filename", "-", input=json.dumps({"apiVersion": "v1", "kind": "List", "items": volumes}))

    def stop(self):
        # Only the container runtime cleans up the cgroups of its containers.
        kubectl("delete", "statefulsets,jobs,pods", "--all", "--timeout", "40s", check=False)
        for process in self._processes:
            process.kill()
            process.wait()
        run("umount", "--lazy", "/var/lib")
        # rmdir removes only empty cgroups, so this does not affect another Kubernetes installation.
        run("rmdir", *Path("/sys/fs/cgroup").glob("*/k8s.io"), "/sys/fs/cgroup/k8s.io", check=False)

    def _write(self, name, content):
        path = self.dir / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(content if isinstance(content, str) else json.dumps(content))
        return path

    def _start(self, program, **flags):
        command = [program] + [f"--{flag.replace('_', '-')}={value}" for flag, value in flags.items()]
        with open(self.dir / f"{program}.log", "w") as log:
            self._processes.append(subprocess.Popen(command, cwd=self.dir, stdout=log, stderr=log))

    def _build_pause_image(self):
        """Returns the image of the program that keeps a pod's namespaces open."""
        source = self._write("pause/pause.c", "#include <unistd.h>\nint main(void) { while (1) sleep(3600); }\n")
        run("cc", "-static", "-o", source.with_suffix(""), source)
        self._write("pause/Dockerfile", 'FROM scratch\nCOPY pause /\nCMD ["/pause"]\n')
        run("docker", "build", "--tag", PAUSE_IMAGE, source.parent)
        run("docker", "save", "--output", self.dir / "pause.tar", PAUSE_IMAGE)
        run("docker", "rmi", PAUSE_IMAGE)
        return self.dir / "pause.tar"

    def _isolate(self):
        """Hides the machine's own state, and lets this process use the cluster's DNS."""
        run("hostname", "machine")
        resolver = f"nameserver {ADDRESS}\nsearch default.svc.cluster.local svc.cluster.local cluster.local\noptions ndots:5\n"
        run("mount", "--bind", self._write("resolv.conf", resolver), "/etc/resolv.conf")
        for path in ("/run", "/var/log", "/opt"):
            run("mount", "-t", "tmpfs", "none", path)
        (self.dir / "lib").mkdir()
        run("mount", "--bind", self.dir / "lib", "/var/lib")
        for setting, value in KERNEL_SETTINGS.items():
            if (real := Path("/proc/sys", setting)).exists():
                run("mount", "--bind", self._write(f"kernel/{real.name}", str(value)), real)
        run("mount", "--make-rshared", "/")
        for command in ("link add outside up type bridge", f"address add {ADDRESS}/24 dev outside", "route add default dev outside"):
            run("ip", *command.split())

    def _start_control_plane(self):
        token, key = secrets.token_hex(), self.dir / "accounts.key"
        run("openssl", "genrsa", "-out", key)
        self.config = self._write("kubeconfig", {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": {"server": f"https://{ADDRESS}:6443", "insecure-skip-tls-verify": True}}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        })
        os.environ.update(KUBECONFIG=str(self.config), KUBECACHEDIR=str(self.dir / "cache"))
        self._start("etcd", data_dir="etcd")
        self._start(
            "kube-apiserver",
            etcd_servers="http://127.0.0.1:2379",
            advertise_address=ADDRESS,
            cert_dir="api",
            token_auth_file=self._write("tokens", f"{token},test,test,system:masters\n"),
            service_account_issuer="https://test",
            service_account_key_file=key,
            service_account_signing_key_file=key,
            service_cluster_ip_range="10.201.0.0/24",
            kubelet_preferred_address_types="InternalIP",
        )
        until("the API server is ready", lambda: kubectl("get", "--raw", "/readyz"))
        alone = {"kubeconfig": self.config, "leader_elect": "false"}
        self._start("kube-controller-manager", **alone, root_ca_file="api/apiserver.crt", flex_volume_plugin_dir="plugins")
        self._start("kube-scheduler", **alone)
        zone = f"cluster.local {{\n  kubernetes {{\n    kubeconfig {self.config}\n  }}\n}}\n"
        self._start("coredns", conf=self._write("Corefile", zone))

    def _start_machine(self, images):
        bridge = {"type": "bridge", "isDefaultGateway": True, "ipam": {"type": "host-local", "subnet": "10.202.0.0/24"}}
        network = self._write("network/pods.conflist", {"cniVersion": "0.4.0", "name": "pods", "plugins": [bridge]})
        runtime = f"""
            version = 2
            [plugins."io.containerd.grpc.v1.cri"]
            sandbox_image = "{PAUSE_IMAGE}"
            cni = {{ bin_dir = "/usr/lib/cni", conf_dir = "{network.parent}" }}
            # These features are not available to tests on every machine.
            disable_apparmor = true
            disable_hugetlb_controller = true
            restrict_oom_score_adj = true
        """
        self._start("containerd", config=self._write("containerd.toml", runtime))
        for image in images:
            until("an image is loaded", lambda: [run("ctr", "--namespace", "k8s.io", "images", "import", image)])
        settings = {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
            "clusterDomain": "cluster.local",
            "clusterDNS": [ADDRESS],
            "resolvConf": "",
            # The API server has no client certificate. This is safe, because the network is
            # private.
            "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            "authorization": {"mode": "AlwaysAllow"},
            # The machine is shared, so the kubelet must not manage cgroups, swap or disk space.
            "cgroupsPerQOS": False,
            "enforceNodeAllocatable": [],
            "failCgroupV1": False,
            "failSwapOn": False,
            "oomScoreAdj": 0,
            "imageGCHighThresholdPercent": 100,
            "evictionHard": {"nodefs.available": "0%"},
        }
        config = self._write("kubelet.json", settings)
        self._start("kubelet", config=config, kubeconfig=self.config, node_ip=ADDRESS, volume_plugin_dir=self.dir / "plugins")


def kubectl(*command, **options):
    return run("kubectl", *command, **options)
