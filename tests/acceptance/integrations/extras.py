"""Installs large packages from conda-forge when a test first needs them."""

import os
import shutil
import subprocess
from pathlib import Path

from harness import program


def conda_package(name, version):
    """Returns a package's directory. Each package has its own, so that it shadows no other program."""
    prefix = Path(os.environ["QUORATE_PROGRAMS"]) / f"{name}-{version}"
    marker = prefix / "installed.txt"
    if not marker.exists():
        shutil.rmtree(prefix, ignore_errors=True)
        flags = ["--quiet", "--yes", "--prefix", prefix, "--channel", "conda-forge"]
        subprocess.run([program("micromamba"), "create", *flags, f"{name}={version}"], check=True)
        marker.touch()
    return prefix
