//! The memory of the process: its limit, and giving freed memory back to the system.

#![allow(unsafe_code)]
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the allocator belongs to the process, not to a node"
)]

use std::fs;
use std::path::Path;
use std::time::Duration;

use libmimalloc_sys::{mi_collect, mi_option_set_default, mi_option_t, mi_thread_init};

/// `mi_option_purge_delay` of mimalloc.h, in milliseconds. The bindings have no name for it.
const OPTION_PURGE_DELAY: mi_option_t = 15;
/// `mi_option_page_max_reclaim` of mimalloc.h, in pages for each thread and size class.
const OPTION_PAGE_MAX_RECLAIM: mi_option_t = 41;

/// The time between two purges by the background thread.
const PURGE_PERIOD: Duration = Duration::from_secs(1);

/// Starts a thread that returns freed memory to the system once a second. Must be called before any
/// other thread starts.
///
/// By default, mimalloc returns memory in whichever thread allocates next. That can take 100 ms,
/// and the thread may hold `ap`'s lock.
pub fn purge_in_background() {
    // With a delay of an hour, the other threads leave the work to the new thread.
    let one_hour_ms = 60 * 60 * 1_000;
    // SAFETY: the call changes one number, which is not atomic. No other thread runs yet.
    unsafe { mi_option_set_default(OPTION_PURGE_DELAY, one_hour_ms) };

    // By default, a thread takes back any number of its full pages as it frees blocks in them, and
    // then only that thread can release them. If another thread frees a page's last block and the
    // server falls idle, the page stays forever. 32 is mimalloc's own limit for thread pools.
    // SAFETY: as above.
    unsafe { mi_option_set_default(OPTION_PAGE_MAX_RECLAIM, 32) };

    std::thread::spawn(|| {
        // SAFETY: any thread may initialise itself. Without that, it would collect nothing.
        unsafe { mi_thread_init() };
        loop {
            std::thread::sleep(PURGE_PERIOD);

            // Only a forced collection ignores the purge delay.
            let force = true;
            // SAFETY: this thread was initialised above.
            unsafe { mi_collect(force) };
        }
    });
}

/// Returns the bytes beyond which the kernel kills this process, if its cgroup has a limit.
pub fn cgroup_limit() -> Option<usize> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    smallest_limit(Path::new("/sys/fs/cgroup"), &groups)
}

/// Returns the smallest limit of a cgroup and its ancestors. `root` is the mount point of the
/// cgroups, and `groups` has lines of the form `ID:CONTROLLER:PATH`.
fn smallest_limit(root: &Path, groups: &str) -> Option<usize> {
    let mut limits = Vec::new();
    for line in groups.lines() {
        let Some((_id, rest)) = line.split_once(':') else { continue };
        let Some((controller, path)) = rest.split_once(':') else { continue };

        // Version 2 of cgroups has a single tree, and version 1 has a tree for each controller.
        let (tree, file) = match controller {
            "" => (root.to_owned(), "memory.max"),
            "memory" => (root.join("memory"), "memory.limit_in_bytes"),
            _ => continue,
        };

        // The search includes the root, because a container may see its own cgroup there.
        for group in Path::new(path.trim_start_matches('/')).ancestors() {
            if let Some(limit) = read_limit(&tree.join(group).join(file)) {
                limits.push(limit);
            }
        }
    }
    limits.into_iter().min()
}

/// Reads the limit of one cgroup. Returns `None` if the file is missing or says "no limit".
fn read_limit(file: &Path) -> Option<usize> {
    // For "no limit", version 2 writes `max`, and version 1 the largest multiple of a page.
    const UNLIMITED: usize = usize::MAX / 4;

    let limit = fs::read_to_string(file).ok()?.trim().parse().ok()?;
    if limit < UNLIMITED { Some(limit) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_smallest_limit_above_a_process_counts_in_both_versions_of_cgroups() {
        let root = tempfile::tempdir().unwrap();
        let write = |file: &str, limit: &str| {
            let file = root.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, format!("{limit}\n")).unwrap();
        };
        write("pod/node/memory.max", "max");
        write("memory/memory.limit_in_bytes", "9223372036854771712");
        assert_eq!(smallest_limit(root.path(), "0::/pod/node\n4:memory:/docker/1\n"), None);
        write("pod/memory.max", "300");
        assert_eq!(smallest_limit(root.path(), "0::/pod/node\n"), Some(300));
        write("memory/memory.limit_in_bytes", "200");
        assert_eq!(smallest_limit(root.path(), "5:cpu:/other\n4:memory:/docker/1\n"), Some(200));
    }
}
