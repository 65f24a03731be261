"""Builds the programs of docs/clients/other-languages.md with the documented commands."""

import os
import shlex
import tempfile
from pathlib import Path

from extras import conda_package
from harness import TIMEOUT

PAGE = "docs/clients/other-languages.md"


def go_environment():
    go = conda_package("go-nocgo", "1.26.3")
    return {"PATH": f"{go}/bin:{os.environ['PATH']}", "GOCACHE": f"{go}/cache", "CGO_ENABLED": "0"}


def build(box, sources, commands, env):
    """Saves the sources, and runs all commands but the last. Returns a function that starts that one."""
    directory = Path(tempfile.mkdtemp(dir=box.dir))
    for file, source in sources.items():
        (directory / file).write_text(source)

    *steps, command = map(shlex.split, commands.replace("\\\n", "").splitlines())
    for step in steps:
        compiler = box.start("env", *step, env=env, cwd=directory)
        # Go's first build compiles the standard library.
        assert compiler.popen.wait(10 * TIMEOUT) == 0, compiler.output()
    return lambda: box.start("env", *command, env=env, cwd=directory)
