"""Tests of the client. Most need a cluster: the endpoints of `quorate dev` in QUORATE_ENDPOINTS."""

import faulthandler


def restart_watchdog():
    """Makes a hanging test abort the run with a traceback."""
    faulthandler.dump_traceback_later(300, exit=True)


restart_watchdog()
