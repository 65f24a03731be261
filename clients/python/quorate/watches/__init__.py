"""Follows the changes of names and groups.

- `reconnect`: chooses the server for a stream, and decides when to give up.
- `stream`: turns the streams of several servers into one sequence of events.
- `watch`: `Watch`, from which threads and tasks read those events.
- `local_copy`: the entries that result from a watch's events.
- `view`: `View`, from which threads and tasks read those entries.
"""
