"""A signal handler can raise an exception almost anywhere, and that must not leak a lock."""

import os
import sys
import threading
from pathlib import Path

import quorate
from quorate.leases import ending
from quorate.leases.renewer import Renewer
from quorate.recipes import admission
from quorate.runtime import background

from .servers import SOON, ClusterTest

#: Longer than any test waits, so that a leaked lock cannot expire.
LONG_TTL = 600
#: The code that holds leases. An exception inside a request looks the same to it wherever it began.
MODULES = """
    session aio/block aio/bridge aio/stop runtime/interruptions watches/local_copy watches/view
    leases/block leases/ending leases/lease leases/opening leases/renewer leases/requests
    leases/state leases/writes recipes/admission recipes/election recipes/group recipes/semaphore
"""
FILES = {str(Path(quorate.__file__).parent / f"{name}.py") for name in MODULES.split()}
CONTEXT_MANAGERS = {threading.Condition.__enter__.__code__, threading.Condition.__exit__.__code__}


class TimeLimit(Exception):
    pass


def interrupt_once(function, visited, returning):
    """Calls a function, and interrupts it at the first point that is not in `visited` yet. Returns
    the exception, or None if no such point is left. Spares the return of the `returning` functions.

    Python runs signal handlers when a function begins, and after a call has returned.
    """

    def profile(frame, event, _):
        caller = frame.f_back
        is_own = frame.f_code.co_filename in FILES
        is_lock = frame.f_code in CONTEXT_MANAGERS and caller.f_code.co_filename in FILES
        if event == "c_call" or not (is_own or is_lock):
            return

        # Python ignores an exception while it finalises a generator.
        name = frame.f_code.co_name
        if name == "<genexpr>" or (event == "return" and name in returning):
            return

        point = (frame.f_code, frame.f_lasti, event, caller.f_code)
        if point not in visited:
            visited.add(point)
            raise TimeLimit(f"{event} in {name}, line {frame.f_lineno}")

    sys.setprofile(profile)
    try:
        function()
    except TimeLimit as error:
        return error
    finally:
        sys.setprofile(None)


class SignalsTest(ClusterTest):
    def setUp(self):
        super().setUp()
        self.own = self.closing(self.client(urls=self.urls[:1]))
        self.renewer = self.own._shared(Renewer)

    def assert_never_leaks(self, function, returning=()):
        visited = set()
        # The exception stays alive during the checks, with all of its frames.
        while error := interrupt_once(function, visited, returning):
            self.assertEqual(self.renewer.leases(), [], f"a lease is kept alive after the {error}")
            self.until(f"all is released after the {error}", self.is_released, period=0.001)
        self.assertGreater(len(visited), 10)

        # The last call was not interrupted.
        for lease in self.renewer.leases():
            ending.close(lease)

    def is_released(self):
        """Returns true once the revocations, which need the locks of their leases, have ended."""
        is_revoking = background._unfinished.get(os.getpid())
        return not is_revoking and not admission._queues and not self.own.whereis(self.name)

    def test_an_election_block_releases_its_name_and_can_be_entered_again(self):
        election = self.own.election(self.name, "a", ttl=LONG_TTL, on_lost=print)

        def lead():
            with election as leader:
                leader.check()

        self.assert_never_leaks(lead)

    def test_a_permit_block_releases_its_permit_and_its_place_in_the_local_queue(self):
        semaphore = self.own.semaphore(self.name, 1, ttl=LONG_TTL)

        def work():
            with semaphore.permit(SOON):
                pass

        self.assert_never_leaks(work)

    def test_a_campaign_that_raises_holds_nothing(self):
        election = self.own.election(self.name, "a", ttl=LONG_TTL, on_lost=print)
        # No code can protect a result on its way to the application.
        self.assert_never_leaks(election.campaign, returning=["acquire_or_release", "campaign"])

    def test_a_block_releases_a_leader_or_a_member_that_existed_before_it(self):
        election = self.own.election(self.name, "a", ttl=LONG_TTL)
        group = self.own.group(self.name)

        def hold(acquire):
            profile = sys.getprofile()
            sys.setprofile(None)
            with acquire():
                sys.setprofile(profile)

        self.assert_never_leaks(lambda: hold(election.campaign))
        self.assert_never_leaks(lambda: hold(lambda: group.join("a", ttl=LONG_TTL)))
