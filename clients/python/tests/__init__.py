"""Tests of the client. Most need a cluster: the endpoints of `quorate dev` in QUORATE_ENDPOINTS."""

import faulthandler


def restart_watchdog():
    """Makes a test that hangs end the run, and say where."""
    faulthandler.dump_traceback_later(300, exit=True)


restart_watchdog()
