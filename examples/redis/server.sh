# Runs Redis with an append-only file and without snapshots.

# The fault `skew` preloads libfaketime, which deadlocks with jemalloc. Preloading the C library too
# makes Debian's Redis use the C library's allocator instead.
[ -z "$LD_PRELOAD" ] || LD_PRELOAD="$LD_PRELOAD libc.so.6"

exec redis-server --appendonly yes --save '' --protected-mode no "$@"
