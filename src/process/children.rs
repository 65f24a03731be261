//! Starts children, ties their lives to their parent, and finds the descendants of a process.
//!
//! The command line needs this for the commands of `lock` and `run`, and the referee for the
//! servers under test: a signal to a child does not reach the processes that the child has started.
//!
//! Descendants are found by reading the parent of every process, from `/proc` on Linux and from
//! `ps` elsewhere, and walking down that tree. The result is a snapshot, because processes can
//! start and exit meanwhile. A child of this process that is left out of the walk is *spared*.

#![allow(unsafe_code)]

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};

use parking_lot::Mutex;
use rustix::process::RawPid;

/// Starts a child while no other thread does. macOS cannot create a pipe as close-on-exec, so a
/// child that another thread forks at that moment would inherit the pipe, and keep it open.
pub fn spawn(command: &mut Command) -> io::Result<Child> {
    static SPAWNING: Mutex<()> = Mutex::new(());
    let _turn = SPAWNING.lock();
    command.spawn()
}

/// Quotes a text as one shell word.
pub fn shell_word(text: &str) -> String {
    let is_plain = !text.is_empty()
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "_-+=:,./@".contains(c));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

/// Makes the kernel kill this process when the thread that started it ends. Only Linux can do that.
pub fn die_with_parent() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    Ok(())
}

/// Makes the process that a command starts call [`die_with_parent`].
pub fn tie_to_parent(command: &mut Command) {
    // SAFETY: between fork and exec the function makes one system call and touches no memory of the
    // parent.
    unsafe { command.pre_exec(die_with_parent) };
}

/// Returns the descendants of this process, parents first. The spared children and their
/// descendants are left out.
pub fn descendants_without(spared: &[RawPid]) -> Vec<RawPid> {
    list_descendants(|child| child.is_some_and(|child| spared.contains(&child)))
}

/// Returns the descendants of one child of this process, parents first.
pub fn descendants_of(child: &Child) -> Vec<RawPid> {
    let root = child.id() as RawPid;
    let mut found = list_descendants(|other| other != Some(root));
    found.retain(|pid| *pid != root);
    found
}

/// Returns the descendants of this process, without the spared children and their descendants.
/// `is_spared` gets the id of each child, or `None` if the child has disappeared in the meantime.
#[cfg(target_os = "linux")]
fn list_descendants(is_spared: impl Fn(Option<RawPid>) -> bool) -> Vec<RawPid> {
    // In a container, /proc may belong to an outer PID namespace. The walk uses the ids of /proc,
    // while the caller knows only the ids of its own namespace.
    let Some(own_ids) = procfs::namespace_ids("self") else { return Vec::new() };
    let depth = own_ids.len() - 1;
    let to_local = |pid| procfs::id_at_depth(pid, depth);

    let parents = procfs::parents();
    let found =
        walk_tree(own_ids[0], &parents, procfs::children_of, |pid| is_spared(to_local(pid)));
    found.into_iter().filter_map(to_local).collect()
}

/// Returns the descendants of this process, without the spared children and their descendants.
#[cfg(not(target_os = "linux"))]
fn list_descendants(is_spared: impl Fn(Option<RawPid>) -> bool) -> Vec<RawPid> {
    let parents = parents_from_ps().unwrap_or_default();
    let root = std::process::id() as RawPid;
    walk_tree(root, &parents, |_| Vec::new(), |pid| is_spared(Some(pid)))
}

/// Returns the parent of each process that `ps` lists.
#[cfg(not(target_os = "linux"))]
fn parents_from_ps() -> io::Result<BTreeMap<RawPid, RawPid>> {
    use std::process::Stdio;

    let mut command = Command::new("/bin/ps");
    command.args(["-A", "-o", "pid=", "-o", "ppid="]);
    let ps = spawn(command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()))?;
    let ps_pid = ps.id() as RawPid;
    let table = ps.wait_with_output()?.stdout;

    let mut parents = BTreeMap::new();
    for line in String::from_utf8_lossy(&table).lines() {
        let mut ids = line.split_whitespace().map(str::parse::<RawPid>);
        if let (Some(Ok(pid)), Some(Ok(parent))) = (ids.next(), ids.next()) {
            parents.insert(pid, parent);
        }
    }

    // `ps` lists itself as a child of this process. It has exited, so its id must not be signalled.
    parents.remove(&ps_pid);
    Ok(parents)
}

/// Returns the descendants of `root`, given the parent of each listed process. `unlisted_children`
/// returns further children of a process.
///
/// The walk is breadth-first, so parents come before their children. A script is then signalled
/// before it sees its child exit and runs its next line.
fn walk_tree(
    root: RawPid,
    parents: &BTreeMap<RawPid, RawPid>,
    unlisted_children: impl Fn(RawPid) -> Vec<RawPid>,
    is_spared: impl Fn(RawPid) -> bool,
) -> Vec<RawPid> {
    let mut listed_children = HashMap::<RawPid, Vec<RawPid>>::new();
    for (pid, parent) in parents {
        listed_children.entry(*parent).or_default().push(*pid);
    }

    let mut descendants = Vec::new();
    let mut seen = HashSet::from([root]);
    let mut queue = VecDeque::from([root]);
    while let Some(parent) = queue.pop_front() {
        let mut children = listed_children.remove(&parent).unwrap_or_default();
        // Only listed processes are queried, so that a chain of forks cannot prolong the search.
        if parents.contains_key(&parent) {
            children.extend(unlisted_children(parent));
        }

        for child in children {
            // Both sources may report the same child.
            let is_new = seen.insert(child);
            if !is_new || (parent == root && is_spared(child)) {
                continue;
            }
            descendants.push(child);
            queue.push_back(child);
        }
    }
    descendants
}

/// Reads Linux's `/proc`. A process can exit at any time, so unreadable files are skipped.
#[cfg(target_os = "linux")]
mod procfs {
    use std::collections::BTreeMap;
    use std::fs;

    use rustix::process::RawPid;

    /// Returns the parent of each process that `/proc` lists.
    pub fn parents() -> BTreeMap<RawPid, RawPid> {
        let mut parents = BTreeMap::new();
        let Ok(entries) = fs::read_dir("/proc") else { return parents };
        for entry in entries.flatten() {
            if let Ok(pid) = entry.file_name().to_string_lossy().parse()
                && let Some(parent) = parent_of(pid)
            {
                parents.insert(pid, parent);
            }
        }
        parents
    }

    fn parent_of(pid: RawPid) -> Option<RawPid> {
        // The format is `pid (name) state parent ...`, and the name may contain parentheses.
        let stat = read_lossy(&format!("/proc/{pid}/stat"))?;
        let (_, after_name) = stat.rsplit_once(')')?;
        after_name.split_whitespace().nth(1)?.parse().ok()
    }

    /// Returns the children of a process, including those that `/proc` does not list.
    ///
    /// With `hidepid`, even a process of the same user is hidden if it has a file capability or is
    /// not dumpable. The hidden children of a hidden process are found once their parent has been
    /// killed, because this process then adopts them. Some kernels lack the `children` files, and
    /// the files can miss a child while its siblings exit, so they only supplement [`parents`].
    pub fn children_of(pid: RawPid) -> Vec<RawPid> {
        let mut children = Vec::new();
        let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else { return children };
        for thread in threads.flatten() {
            let ids = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
            children.extend(ids.split_whitespace().filter_map(|id| id.parse::<RawPid>().ok()));
        }
        children
    }

    /// Translates an id of `/proc` to the PID namespace that is `depth` levels further in.
    pub fn id_at_depth(pid: RawPid, depth: usize) -> Option<RawPid> {
        if depth == 0 {
            return Some(pid);
        }
        namespace_ids(&pid.to_string())?.get(depth).copied()
    }

    /// Returns the id of a process in each PID namespace, from that of `/proc` down to its own.
    pub fn namespace_ids(process: &str) -> Option<Vec<RawPid>> {
        let status = read_lossy(&format!("/proc/{process}/status"))?;
        let field = |name| status.lines().find_map(|line| line.strip_prefix(name));

        // Not every kernel reports namespaces.
        let ids = field("NSpid:").or(field("Pid:"))?;
        ids.split_whitespace().map(|id| id.parse().ok()).collect()
    }

    /// Reads a file that contains a process name, which need not be valid UTF-8.
    fn read_lossy(path: &str) -> Option<String> {
        let bytes = fs::read(path).ok()?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::process::Stdio;

    use super::*;

    /// Starts a shell with a child of its own, and returns the id of that grandchild too. Both exit
    /// when their standard input is closed.
    fn spawn_shell() -> (Child, RawPid) {
        let mut command = Command::new("sh");
        command.args(["-c", "sh -c 'echo $$; read line'; true"]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        (child, line.trim().parse().unwrap())
    }

    #[test]
    fn a_name_is_quoted_as_one_shell_word() {
        assert_eq!(shell_word("service/a-1"), "service/a-1");
        assert_eq!(shell_word("it's; rm $HOME"), r"'it'\''s; rm $HOME'");
    }

    #[test]
    fn the_descendants_of_two_children_are_kept_apart() {
        let (mut first, below_first) = spawn_shell();
        let (mut second, below_second) = spawn_shell();

        assert_eq!(descendants_of(&first), [below_first]);
        let others = descendants_without(&[first.id() as RawPid]);
        assert_eq!(others, [second.id() as RawPid, below_second]);

        first.wait().unwrap();
        second.wait().unwrap();
    }
}
