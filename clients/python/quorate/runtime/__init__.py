"""Threads, timers and signals. Nothing here sends a request.

- `clock`: the clock on which leases are measured.
- `background`: daemon threads, logging that never blocks, and a short wait at exit.
- `scheduling`: thread pools, timers, and values that a forked process creates anew.
- `steps`: generators that wait for sockets and timers, in a thread or in an event loop.
- `interruptions`: notices a `with` statement whose `__exit__` was cut short by a signal.
"""
