"""Starts the programs of docs/clients/other-languages.md with the documented commands."""

import shlex
import tempfile
from pathlib import Path

from harness import doc_block

PAGE = "docs/clients/other-languages.md"


def start(box, file, source, env=None):
    """Saves a source file, and starts the command that the page has for it."""
    directory = Path(tempfile.mkdtemp(dir=box.dir))
    (directory / file).write_text(source)
    return box.start("env", *shlex.split(doc_block("sh", file, page=PAGE)), env=env, cwd=directory)
