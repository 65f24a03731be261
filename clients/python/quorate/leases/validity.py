"""The holder's deadline: how long the client may rely on a lease. Callers pass in the time.

The server keeps a lease's entries for at least `expires_in` after the last acknowledged keep-alive
was *sent* (protocol C5). The client therefore measures from the send time, and not from the
response, which may have been delayed. It also subtracts a safety margin, because its clock may run
slower than the server's.

For example, with a TTL of 10 s, a keep-alive is sent at 4 s and acknowledged at 7 s. The holder
stops at 13 s, and the server frees the entries at 14 s at the earliest.

All times are in seconds, and are readings of `clock.now`.
"""

from __future__ import annotations

#: The fraction of `expires_in` that the client relies on, which allows for 10% of clock drift.
TRUSTED = 0.9


class Validity:
    """The deadlines of one lease id. These rules always hold:

    - `until` never moves backwards, and only an acknowledged keep-alive moves it forwards.
    - Once `remaining` has returned 0, it always does, even after a late acknowledgement. The holder
      may already have acted on the expiry.
    - `confirmed_until` is a value that `until` has had, for this lease or one that it has replaced.
      So the application never relies on more time than a server has granted.
    - A lease is replaced only after it has ended, so the client never extends two leases at a time.
    """

    def __init__(
        self, sent: float, expires_in: float, inherited_until: float | None = None
    ) -> None:
        #: The send time of the last acknowledged keep-alive, or of the request for the lease.
        self.sent = sent
        #: The time until which the lease is alive, whichever entries are bound to it.
        self.until = sent + TRUSTED * expires_in
        #: The holder's deadline, until which `Lease.valid` is true unless the lease is lost. It is
        #: not extended while a name has to be restored, and so falls behind `until`.
        self.confirmed_until = self.until if inherited_until is None else inherited_until
        self._is_over = False

    def remaining(self, at: float) -> float:
        """Returns the seconds that the lease has left at the time `at`, without another keep-alive.
        If there are none, this call ends the lease permanently."""
        if at >= self.until:
            self._is_over = True
        return 0.0 if self._is_over else self.until - at

    def renew(self, sent: float, expires_in: float) -> None:
        """Records the acknowledgement of a keep-alive that was sent at the time `sent`."""
        self.until = max(self.until, sent + TRUSTED * expires_in)
        self.sent = max(self.sent, sent)

    def confirm(self) -> None:
        """Lets the application rely on `until`, because the lease holds all its names."""
        self.confirmed_until = self.until

    def end(self) -> None:
        """Ends the lease early, for example because a server does not know it. The holder's
        deadline stays, which gives the client that long to replace the lease unnoticed."""
        self._is_over = True

    def successor(self, sent: float, expires_in: float) -> Validity:
        """Returns the validity of a lease that replaces this one. The new lease holds none of the
        names yet, so the application's deadline stays where it is."""
        assert self._is_over, "a lease was replaced while the client still relied on it"
        return Validity(sent, expires_in, inherited_until=self.confirmed_until)
