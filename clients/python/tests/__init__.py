"""Tests of the client. Most need a cluster: the endpoints of `quorate dev` in QUORATE_ENDPOINTS."""

import faulthandler
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[3] / "tests/helpers/python"))


def restart_watchdog():
    """Makes a hanging test abort the run with a traceback."""
    faulthandler.dump_traceback_later(300, exit=True)


restart_watchdog()
