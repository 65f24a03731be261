"""Installs and starts each release artifact. test_systemd.py covers the Debian package."""

import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from support import PROGRAM, release_file, run, until


class Packages(unittest.TestCase):
    def setUp(self):
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def start(self, *command, **options):
        process = subprocess.Popen(command, stdout=subprocess.DEVNULL, **options)
        self.addCleanup(lambda: (process.terminate(), process.wait()))

    def test_the_checksums_cover_all_files(self):
        checked = run("sha256sum", "--check", "SHA256SUMS", cwd=PROGRAM.parent)
        self.assertEqual(checked.count(": OK"), 4)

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

    def test_the_image_serves_without_root_and_resolves_names(self):
        image = run("docker", "load", "--input", release_file("*-image.tar")).split()[-1]
        named = ["--network", "none", "--add-host", "registry:127.0.0.1"]
        container = run("docker", "run", "--detach", "--read-only", *named, image).strip()
        self.addCleanup(run, "docker", "rm", "--force", "--volumes", container)
        self.assertIn("65532", run("docker", "top", container, "-o", "uid,pid"))
        register = ["/quorate", "register", "a", "--owner", "b", "--endpoints", "http://registry:7401"]
        until("it serves", lambda: run("docker", "exec", container, *register))
