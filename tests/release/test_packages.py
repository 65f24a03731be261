"""Each file of a release is installed and started."""

import os
import re
import shlex
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from support import PROGRAM, ROOT, release_file, run, until


class Packages(unittest.TestCase):
    def setUp(self):
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def start(self, *command, **options):
        process = subprocess.Popen(command, stdout=subprocess.DEVNULL, **options)
        self.addCleanup(lambda: (process.terminate(), process.wait()))

    def test_the_checksums_cover_all_files(self):
        checked = run("sha256sum", "--check", "SHA256SUMS", cwd=PROGRAM.parent)
        self.assertEqual(checked.count(": OK"), 4)

    def test_the_program_serves_the_wheel(self):
        self.assertRegex(run(PROGRAM, "--version"), r"^quorate [\d.]+ \(protocol version")
        self.start(PROGRAM, "serve", "--data", self.dir / "data")
        run(PROGRAM, "health", "--ready", "--wait", 20)
        run(sys.executable, "-m", "venv", self.dir / "venv")
        # Isolated: the client of the source tree must not stand in for the wheel.
        python = [self.dir / "venv/bin/python", "-I"]
        run(*python, "-m", "pip", "install", "--no-index", release_file("*.whl"))
        script = "import quorate; print(quorate.Client('http://localhost:7401').register('a', 'b').owner)"
        self.assertEqual(run(*python, "-c", script), "b\n")

    def test_the_image_serves_without_root_and_resolves_names(self):
        image = run("docker", "load", "--input", release_file("*-image.tar")).split()[-1]
        named = ["--network", "none", "--add-host", "registry:127.0.0.1"]
        container = run("docker", "run", "--detach", "--read-only", *named, image).strip()
        self.addCleanup(run, "docker", "rm", "--force", "--volumes", container)
        self.assertIn("65532", run("docker", "top", container, "-o", "uid,pid"))
        register = ["/quorate", "register", "a", "--owner", "b", "--endpoints", "http://registry:7401"]
        until("it serves", lambda: run("docker", "exec", container, *register))

    def test_the_debian_package_serves_under_tls_as_the_docs_say(self):
        # Whatever is installed goes to a layer over the machine's own files.
        root = self.dir / "root"
        run("mount", "-t", "tmpfs", "none", self.dir)
        self.addCleanup(run, "umount", "--lazy", self.dir)
        for part in ("root", "upper", "work"):
            (self.dir / part).mkdir()
        layers = f"lowerdir=/,upperdir={self.dir}/upper,workdir={self.dir}/work"
        run("mount", "-t", "overlay", "none", "-o", layers, root)
        for shared in ("dev", "proc"):
            run("mount", "--rbind", f"/{shared}", root / shared)
        (home := root / "operator").mkdir()
        (home / release_file("*.deb").name).write_bytes(release_file("*.deb").read_bytes())

        def shell(script):
            return run("chroot", root, "bash", "-euc", f"cd /operator; {script}", env={"PATH": os.defpath + ":/usr/sbin:/sbin"})

        page = (ROOT / "docs/install.md").read_text().split("## Three machines")[1].split("\n## ")[0]
        install, authority, copy, settings, *_ = re.findall(r"```sh\n(.*?)```", page, re.DOTALL)
        run("hostname", "db1")
        run("ip", "address", "add", "10.0.0.1/32", "dev", "lo")
        shell(install + authority + copy + settings)
        # The unit's command, as its user. This machine is the only seed.
        variables = re.findall(r"^QUORATE_.*", (root / "etc/quorate.env").read_text(), re.MULTILINE)
        unit = (root / "lib/systemd/system/quorate.service").read_text()
        command = shlex.split(re.search("ExecStart=(.*)", unit)[1])
        shell("install -d -o quorate /var/lib/quorate")
        node = ["env", *variables, "QUORATE_SEEDS=10.0.0.1:7501", *command]
        self.start("chroot", "--userspec", "quorate:quorate", root, *node)
        access = "--endpoints https://10.0.0.1:7401 --tls-roots ca.crt --credential-file admin.token"
        self.assertRegex(until("it serves", lambda: shell(f"quorate cluster {access}")), "db1 +leader")
        shell("dpkg --purge quorate; test ! -e /usr/bin/quorate; test -e /var/lib/quorate/identity.json")
