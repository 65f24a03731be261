"""A pool of workers that divide numbered shards among themselves (protocol H6).

Each shard is a name. A worker *claims* a shard by registering that name, and then runs the
application's *handler* for it. The names alone keep two workers from sharing a shard. The workers
also form a group, from which each one computes its *share*: the number of shards that it claims.

- `shares`: computes a worker's share.
- `readiness`: judges by its handlers whether a worker should get shards.
- `handlers`: runs and stops the handler of one shard.
- `worker`: the settings and flags that all threads of a worker share.
- `member`: announces the worker's state in the group.
- `claim`: one shard, from its registration to its release.
- `run`: the thread that starts and stops claims to match the share.
- `shards`: `Shards`, with which the application runs and stops a worker.
"""
