"""Encodes the bodies and paths of requests."""

from __future__ import annotations

import json
from urllib.parse import quote

_ENCODER = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"))


def encode(body: object) -> bytes:
    """Encodes compact JSON, so that metadata at the size limit can be read and written back."""
    return _ENCODER.encode(body).encode(errors="backslashreplace")


def segment(text: str) -> str:
    """Percent-encodes a string as one path segment."""
    return quote(text, safe="")


def is_visible_ascii(text: str) -> bool:
    """Returns true if a string has no spaces or other characters that could break a header."""
    return all("!" <= character <= "~" for character in text)
