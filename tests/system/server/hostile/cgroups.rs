//! Real memory limits for nodes, so that the kernel kills a node that exceeds its budget.

use std::fs;
use std::path::{Path, PathBuf};

use test_support::nodes::Nodes;
use test_support::skipped;

const LIMIT: &str = "268435456";

/// Three nodes, each in a cgroup of 256 MiB.
pub struct ConfinedNodes {
    pub nodes: Nodes,
    groups: Vec<PathBuf>,
}

impl ConfinedNodes {
    /// Starts the nodes. If cgroups cannot be created, the nodes get the same budget unenforced.
    pub fn start(flags: &[&str]) -> Self {
        let ports = (0..3)
            .map(|_| (test_support::nodes::free_port(), test_support::nodes::free_port()))
            .collect();
        let nodes =
            Nodes::unstarted("127.0.0.1", ports, &[flags, &["--memory", "256MiB"]].concat());
        let mut confined = Self { nodes, groups: Vec::new() };
        for at in 0..3 {
            let group = create(&format!("quorate-hostile-{}", confined.nodes.http_port(at)));
            confined.groups.extend(group.clone());
            confined.nodes.restart(at);
            match group {
                Some(group) => {
                    fs::write(group.join("cgroup.procs"), confined.nodes.pid(at).to_string())
                        .unwrap()
                }
                None => {
                    skipped("no cgroup can be created, so the memory of a server is not limited")
                }
            }
        }
        (0..3).for_each(|at| confined.nodes.wait_ready(at));
        confined
    }
}

impl Drop for ConfinedNodes {
    fn drop(&mut self) {
        self.nodes.kill_all();
        for group in &self.groups {
            let _ = fs::remove_dir(group);
        }
    }
}

/// Creates a cgroup without swap, as close as possible to this process's cgroup. In cgroup v2, a
/// cgroup that contains processes cannot have children with limits.
fn create(name: &str) -> Option<PathBuf> {
    let own = fs::read_to_string("/proc/self/cgroup").ok()?;
    let path_of = |kind: &str| own.lines().find_map(|line| Some(line.split_once(kind)?.1));
    let (root, path, limit, swap) = match path_of(":memory:/") {
        Some(path) => ("/sys/fs/cgroup/memory", path, "memory.limit_in_bytes", "memory.swappiness"),
        None => ("/sys/fs/cgroup", path_of("0::/")?, "memory.max", "memory.swap.max"),
    };
    Path::new(path).ancestors().find_map(|parent| {
        let group = Path::new(root).join(parent).join(name);
        fs::create_dir(&group).ok()?;
        if !group.join(limit).exists() || fs::write(group.join(limit), LIMIT).is_err() {
            let _ = fs::remove_dir(&group);
            return None;
        }
        // A kernel without swap lacks the file.
        let _ = fs::write(group.join(swap), "0");
        Some(group)
    })
}
