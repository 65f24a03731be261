"""The recipes, which combine leases and watches. docs/internals/recipes.md describes their keys.

- `election`: one leader among several candidates.
- `group`: memberships that last until they are closed.
- `config`: a shared value with atomic updates.
- `semaphore`: at most N holders. It uses `admission`, a queue within this process.
- `shards`: a pool of workers that divide numbered shards among themselves.
"""
