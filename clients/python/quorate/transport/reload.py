"""Values that follow their files, so that a secret can be rotated without a restart (protocol H8).

The files are read whenever the value is used. If a file has become unreadable or invalid, the
client logs one warning, and keeps the previous value. Nothing here takes a lock, which a forked
process could inherit in the locked state.
"""

from __future__ import annotations

import codecs
import logging
import os
from typing import Callable, Generic, TypeVar

from ..runtime.background import log

T = TypeVar("T")


class Reloaded(Generic[T]):
    """A value that `load` derives from some files, and derives again when they change. Only the
    first call of `load`, in the constructor, passes its error on."""

    def __init__(self, paths: list[str], load: Callable[[], T]) -> None:
        # A pipe, such as /dev/stdin, can be read only once.
        self._paths = paths if all(map(os.path.isfile, paths)) else []
        self._load = load
        #: The content of each file at the last check, or None if the file was unreadable.
        self._contents = self._read_all()
        self.value = load()

    def current(self) -> T:
        """Returns the value, after loading it again if a file has changed."""
        contents = self._read_all()
        previous, self._contents = self._contents, contents
        if contents == previous:
            return self.value

        try:
            if None in contents:
                raise OSError(f"cannot read {self._paths[contents.index(None)]}")
            self.value = self._load()
        except (OSError, ValueError) as error:
            subject = f"The previous content of {' and '.join(self._paths)} stays in use"
            log(logging.WARNING, f"{subject} until you correct the new content: {error}")
        return self.value

    def _read_all(self) -> list[bytes | None]:
        return [_read_regular_file(path) for path in self._paths]


def _read_regular_file(path: str) -> bytes | None:
    try:
        # Opening a pipe could block forever.
        return _read_bytes(path) if os.path.isfile(path) else None
    except OSError:
        return None


def read_text(path: str) -> str:
    """Reads UTF-8, or UTF-16 with a byte order mark. Invalid bytes are replaced."""
    content = _read_bytes(path)
    is_utf_16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return content.decode("utf-16" if is_utf_16 else "utf-8-sig", errors="replace")


def _read_bytes(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read()
