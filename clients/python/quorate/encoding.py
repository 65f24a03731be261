"""Encodes the bodies and paths of requests."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote


def encode(body: Mapping[str, Any]) -> bytes:
    """Encodes compact JSON, so that metadata at the size limit can be read and written back."""
    text = json.dumps(body, ensure_ascii=False, separators=(",", ":"))
    return text.encode(errors="backslashreplace")


def segment(text: str) -> str:
    """Percent-encodes a string as one path segment."""
    return quote(text, safe="")


def is_visible_ascii(text: str) -> bool:
    """Returns true if a string has no spaces or other characters that could break a header."""
    return all("!" <= character <= "~" for character in text)
