"""Code that these adapters share. docs/guides/your-system.md describes the requests."""

import json
import sys
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

# The timeout of the client libraries, so that no thread waits forever. It exceeds the referee's.
TIMEOUT = 2


class NotApplied(Exception):
    """The request has changed nothing, and never will. Any other exception means an unknown outcome."""


@contextmanager
def before_the_change():
    """Marks a step that only prepares a change: if it fails, the change was not applied."""
    try:
        yield
    except Exception as error:
        raise NotApplied(repr(error)) from error


def serve(adapter):
    """Calls the adapter's method for each request, with the request's fields as its arguments."""
    printing = threading.Lock()

    def respond(request):
        fields = request["body"]
        kind, number = fields.pop("type"), fields.pop("msg_id")
        fields.pop("timeout_ms", None)
        try:
            if hasattr(adapter, kind):
                body = {"type": kind + "_ok", **(getattr(adapter, kind)(**fields) or {})}
            elif kind == "init":
                body = {"type": "init_ok"}
            else:
                body = {"type": "error", "code": 10, "text": f"{kind} is not supported"}
        except NotApplied as error:
            body = {"type": "error", "code": 11, "text": str(error)}
        except Exception as error:
            traceback.print_exc(limit=3, chain=False)
            body = {"type": "error", "code": 13, "text": repr(error)}
        line = json.dumps({"src": request["dest"], "dest": request["src"], "body": {**body, "in_reply_to": number}})
        with printing:
            print(line, flush=True)

    threads = ThreadPoolExecutor(200)
    for line in sys.stdin:
        threads.submit(respond, json.loads(line))


def plain_http(session):
    """Sets a timeout on a `requests` session, and disables proxies. Retries are off by default."""
    send = session.request
    session.request = lambda *args, **options: send(*args, **{**options, "timeout": TIMEOUT})
    session.trust_env = False
