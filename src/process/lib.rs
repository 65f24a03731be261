//! Finds the descendants of a process, and ties the life of a child to its parent.
//!
//! The command line needs both for the commands of `lock` and `run`, and the referee for the
//! servers under test. This is a crate because the program can be built without the referee.

#![allow(unsafe_code)]

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};

use rustix::process::RawPid;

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
    list(|child| child.is_some_and(|child| spared.contains(&child)))
}

/// Returns the descendants of one child of this process, parents first.
pub fn descendants_of(child: &Child) -> Vec<RawPid> {
    let root = child.id() as RawPid;
    let mut found = list(|child| child != Some(root));
    found.retain(|pid| *pid != root);
    found
}

/// Returns the descendants of a process, given the parent of each process. Parents come first, so
/// that a script is signalled before it sees its child exit and runs the next line. `unlisted`
/// returns additional children of a process. Spared children and their descendants are omitted.
fn collect_descendants(
    root: RawPid,
    parents: &BTreeMap<RawPid, RawPid>,
    unlisted: impl Fn(RawPid) -> Vec<RawPid>,
    is_spared: impl Fn(RawPid) -> bool,
) -> Vec<RawPid> {
    let mut children = HashMap::<RawPid, Vec<RawPid>>::new();
    for (pid, parent) in parents {
        children.entry(*parent).or_default().push(*pid);
    }

    let mut found = vec![root];
    let mut seen = HashSet::from([root]);
    let mut next = 0;
    while let Some(&parent) = found.get(next) {
        let mut own = children.remove(&parent).unwrap_or_default();
        // Only listed processes are queried, so that a chain of forks cannot prolong the search.
        if parents.contains_key(&parent) {
            own.extend(unlisted(parent));
        }
        own.retain(|child| seen.insert(*child) && !(parent == root && is_spared(*child)));
        found.extend(own);
        next += 1;
    }
    found.split_off(1)
}

/// Returns the children of a process, including those that `/proc` does not list.
///
/// With `hidepid`, even a process of the same user is hidden if it has a file capability or is not
/// dumpable. The hidden children of a hidden process are found once their parent has been killed,
/// because this process then adopts them. Some kernels lack these files, and they can miss a child
/// while its siblings exit, so they only add to the list.
#[cfg(target_os = "linux")]
fn children_of(pid: RawPid) -> Vec<RawPid> {
    let mut children = Vec::new();
    for thread in std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
        let ids = std::fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        children.extend(ids.split_whitespace().filter_map(|id| id.parse::<RawPid>().ok()));
    }
    children
}

/// Returns the descendants of this process, without some children and their descendants.
/// `is_spared` gets the id of each child, or `None` if the child has disappeared in the meantime.
#[cfg(target_os = "linux")]
fn list(is_spared: impl Fn(Option<RawPid>) -> bool) -> Vec<RawPid> {
    use std::fs;
    // These files contain the process name, which need not be valid UTF-8.
    let read =
        |path: String| fs::read(path).ok().map(|text| String::from_utf8_lossy(&text).into_owned());
    let parent = |pid: RawPid| {
        let stat = read(format!("/proc/{pid}/stat"))?;
        Some((pid, stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()?))
    };
    // A process has one id in each namespace, from that of /proc down to its own.
    let ids = |process: &str| -> Option<Vec<RawPid>> {
        let status = read(format!("/proc/{process}/status"))?;
        let line = |name| status.lines().find_map(|line| line.strip_prefix(name));
        line("NSpid:")
            .or_else(|| line("Pid:"))?
            .split_whitespace()
            .map(|id| id.parse().ok())
            .collect()
    };
    let Some(own) = ids("self") else { return Vec::new() };
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let local = |pid: RawPid| match own.len() - 1 {
        0 => Some(pid),
        // /proc belongs to an outer PID namespace, so its ids must be translated.
        depth => ids(&pid.to_string())?.get(depth).copied(),
    };
    let parents = entries.filter_map(|entry| parent(entry.file_name().to_str()?.parse().ok()?));
    let is_spared = |pid| is_spared(local(pid));
    collect_descendants(own[0], &parents.collect(), children_of, is_spared)
        .into_iter()
        .filter_map(local)
        .collect()
}

#[cfg(not(target_os = "linux"))]
fn list(is_spared: impl Fn(Option<RawPid>) -> bool) -> Vec<RawPid> {
    let table = std::process::Command::new("ps").args(["-A", "-o", "pid=", "-o", "ppid="]).output();
    let table =
        String::from_utf8(table.map(|table| table.stdout).unwrap_or_default()).unwrap_or_default();
    let parents = table.lines().filter_map(|line| {
        let mut ids = line.split_whitespace().map(str::parse);
        Some((ids.next()?.ok()?, ids.next()?.ok()?))
    });
    collect_descendants(
        std::process::id() as RawPid,
        &parents.collect(),
        |_| Vec::new(),
        |pid| is_spared(Some(pid)),
    )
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
    fn the_descendants_of_two_children_are_kept_apart() {
        let (mut first, below_first) = spawn_shell();
        let (mut second, below_second) = spawn_shell();

        assert_eq!(descendants_of(&first), [below_first]);
        let others = descendants_without(&[first.id() as RawPid]);
        assert!(others.contains(&below_second) && !others.contains(&below_first), "{others:?}");

        first.wait().unwrap();
        second.wait().unwrap();
    }
}
