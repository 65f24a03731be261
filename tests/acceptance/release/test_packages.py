"""Installs and starts each release artifact. test_systemd.py covers the Debian package's units."""

import hashlib
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from harness import ROOT
from support import PROGRAM, SYSTEM, release_file, run, until

linux_only = unittest.skipUnless(SYSTEM == "linux", "only a release for Linux has this file")


class Packages(unittest.TestCase):
    def setUp(self):
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def start(self, *command, **options):
        process = subprocess.Popen([str(part) for part in command], stdout=subprocess.DEVNULL, **options)
        self.addCleanup(lambda: (process.terminate(), process.wait()))

    def test_the_checksums_cover_all_files(self):
        files = list(PROGRAM.parent.glob("quorate*"))
        self.assertEqual(len(files), 5 if SYSTEM == "linux" else 3, files)
        expected = [f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}" for file in files]
        self.assertCountEqual(release_file("SHA256SUMS").read_text().splitlines(), expected)

    def test_three_servers_replicate_in_both_modes(self):
        self.start(PROGRAM, "dev", "--nodes", 3, "--data", self.dir / "data")
        for mode in ("cp", "ap"):
            first = ["--mode", mode, "--endpoints", "http://127.0.0.1:7401"]
            third = ["--mode", mode, "--endpoints", "http://127.0.0.1:7403"]
            until(f"{mode} accepts a write", lambda: run(PROGRAM, "register", "a", "--owner", "alice", *first))
            until(f"{mode} replicates it", lambda: "alice" in run(PROGRAM, "whereis", "a", *third))

    def test_the_wheel_works_with_the_program(self):
        self.assertRegex(run(PROGRAM, "--version"), r"^quorate [\d.]+ \(protocol version")
        self.start(PROGRAM, "serve", "--data", self.dir / "data")
        run(PROGRAM, "health", "--ready", "--wait", 20)
        run(sys.executable, "-m", "venv", self.dir / "venv")
        # Isolated mode prevents Python from importing the client in the source tree instead of the
        # wheel.
        python = [self.dir / "venv/bin/python", "-I"]
        run(*python, "-m", "pip", "install", "--no-index", release_file("*.whl"))
        script = "import quorate; print(quorate.Client('http://localhost:7401').register('a', 'b').owner)"
        self.assertEqual(run(*python, "-c", script), "b\n")

        for name in ("LICENSE-APACHE", "LICENSE-MIT"):
            (installed,) = self.dir.glob(f"venv/lib/*/site-packages/quorate_client-*/licenses/{name}")
            self.assertEqual(installed.read_text(), (ROOT / name).read_text())

    def test_every_write_is_audited_only_on_request(self):
        """Only an optimised program can show this, because it lacks the log level `debug`."""
        for level, expected in (("info", 0), ("debug", 3)):
            server = subprocess.Popen(
                [PROGRAM, "serve", "--data", self.dir / level],
                env={"RUST_LOG": f"info,openraft=off,audit={level}"},
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                text=True,
            )
            self.addCleanup(server.kill)
            run(PROGRAM, "health", "--ready", "--wait", 20)
            for number in range(3):
                run(PROGRAM, "register", f"audited-{number}", "--owner", "me")
            server.terminate()
            _, log = server.communicate()
            self.assertEqual(log.count("cp name audited-"), expected, log)
            self.assertNotIn("disabled statically", log)

    def test_the_program_runs_a_comparison_without_the_source(self):
        run(PROGRAM, "compare", "--seconds-per-system", 12, "--seed", 1, "--out", "run", cwd=self.dir)
        self.assertIn("<html", (self.dir / "run/index.html").read_text())

    @linux_only
    def test_the_debian_package_has_the_program_and_this_architecture(self):
        package = release_file("*.deb")
        self.assertEqual(run("dpkg-deb", "--field", package, "Architecture"), run("dpkg", "--print-architecture"))
        run("dpkg-deb", "--extract", package, self.dir)
        self.assertEqual(run(self.dir / "usr/bin/quorate", "--version"), run(PROGRAM, "--version"))

    @linux_only
    def test_the_image_serves_without_root_and_resolves_names(self):
        image = run("docker", "load", "--input", release_file("*-image.tar")).split()[-1]
        named = ["--network", "none", "--add-host", "registry:127.0.0.1"]
        self.assertIn("--allow-anonymous", run("docker", "run", "--rm", *named, image, check=False))
        container = run("docker", "run", "--detach", "--read-only", *named, image, "serve", "--allow-anonymous").strip()
        self.addCleanup(run, "docker", "rm", "--force", "--volumes", container)
        self.assertIn("65532", run("docker", "top", container, "-o", "uid,pid"))
        register = ["/quorate", "register", "a", "--owner", "b", "--endpoints", "http://registry:7401"]
        until("it serves", lambda: run("docker", "exec", container, *register))
