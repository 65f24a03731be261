"""Adjusts the fuzzer's requests in two ways that the OpenAPI document cannot express.

1. A valid request can ask for the impossible: a response within a millisecond, acknowledgements from
   five nodes in a cluster of one, or a future revision. The server correctly responds with 503 or
   504. Such values are replaced, so that every remaining 5xx indicates a bug. For the same reason,
   an explicit timeout is replaced with a generous one, because the disk may be busy, and a valid
   fault of the disk is omitted, because later requests would time out.
2. A stream with a random filter or owner would never receive an event. Watches are therefore widened
   to all names, and most inboxes use the owner that writer.py sends messages to. This produces events
   that can be validated against the schema.
"""

import itertools

import schemathesis
from schemathesis.generation import GenerationMode

TIMEOUT_MS = 10_000
_inboxes = itertools.count()


def _number(value):
    try:
        return int(str(value))
    except ValueError:
        return None


def _is_valid(case):
    return case.meta is None or case.meta.generation.mode == GenerationMode.POSITIVE


@schemathesis.hook
def before_call(context, case, kwargs):
    if case.operation.path.endswith("/watch"):
        query = case.query or {}
        prefixes = query.get("name_prefix", [])
        case.query = {**query, "name_prefix": [*(prefixes if isinstance(prefixes, list) else [prefixes]), ""]}
    if _is_valid(case) and case.operation.path.endswith("/inbox/{owner}") and next(_inboxes) % 8 != 0:
        case.path_parameters["owner"] = "reader"
    if _is_valid(case) and case.operation.path == "/v1/faults" and isinstance(case.body, dict):
        case.body.pop("disk", None)
    query = case.query
    if not query:
        return
    for name, least, most, instead in [("timeout_ms", 1, 30_000, TIMEOUT_MS), ("w", 1, 1_000, 1), ("r", 1, 1_000, 1)]:
        number = _number(query.get(name))
        # Out-of-range values are kept, because the server must reject them.
        if number is not None and least <= number <= most:
            query[name] = instead
    if _number(query.get("min_revision")) is not None:
        query["min_revision"] = "0"
