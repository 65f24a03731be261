//! The descendants of this process: how they are found, reaped and killed.
//!
//! On Linux an orphan becomes a child of this process. So no descendant can leave the tree, and
//! this process has descendants exactly as long as it has children. Elsewhere orphans get away.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::c_int;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::thread::sleep;
use std::time::{Duration, Instant};

use libc::pid_t;
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

use super::signals;

/// If no process has ended for this long after SIGKILL, the others cannot be killed.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);
const KILL_PAUSE: Duration = Duration::from_millis(2);
/// How many children are reaped between two searches for descendants.
const REAPED_MAX: usize = 1_000;
/// How many ids after that of an ended child are tried as its successor.
const SUCCESSORS: pid_t = 64;

/// The result of asking for news of the children.
pub enum ChildEvent {
    Changed(pid_t, ExitStatus),
    NoChange,
    NoChildren,
}

/// Makes this process the parent of its descendants when they become orphans.
pub fn adopt_orphans() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
    Ok(())
}

/// Makes the kernel kill this process when the thread that started it ends.
pub fn die_with_parent() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    Ok(())
}

/// Returns the group of a process, or with 0 of this one. A group from outside the namespace is 0.
pub fn group_of(pid: pid_t) -> pid_t {
    // SAFETY: the call touches no memory.
    unsafe { libc::getpgid(pid) }
}

/// Reaps a child that has ended, without waiting. The flags of `waitpid` add other changes.
pub fn next_event(flags: c_int) -> ChildEvent {
    let mut status = 0;
    // SAFETY: the call only writes the status.
    match unsafe { libc::waitpid(-1, &mut status, libc::WNOHANG | flags) } {
        0 => ChildEvent::NoChange,
        -1 => ChildEvent::NoChildren,
        pid => ChildEvent::Changed(pid, ExitStatus::from_raw(status)),
    }
}

pub fn has_children() -> bool {
    has_child(WaitId::All)
}

fn is_child(pid: pid_t) -> bool {
    Pid::from_raw(pid).is_some_and(|pid| has_child(WaitId::Pid(pid)))
}

fn has_child(id: WaitId<'_>) -> bool {
    waitid(id, WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT).is_ok()
}

/// Kills and reaps all descendants but the spared ones and theirs. Returns false if some cannot be
/// killed.
pub fn kill_all(spared: &mut Vec<pid_t>) -> bool {
    let mut last_end = Instant::now();
    while last_end.elapsed() < KILL_TIMEOUT {
        let found = list_without(spared);
        // A child is listed until it is reaped, so an empty list has missed no descendant.
        if found.is_empty() && !spared.is_empty() {
            return true;
        }
        for pid in found {
            signals::send(pid, libc::SIGKILL);
        }
        for _ in 0..REAPED_MAX {
            match next_event(0) {
                ChildEvent::Changed(pid, _) => {
                    spared.retain(|spared| *spared != pid);
                    kill_successors(pid, spared);
                    last_end = Instant::now();
                }
                ChildEvent::NoChange => break,
                ChildEvent::NoChildren => return true,
            }
        }
        sleep(KILL_PAUSE);
    }
    false
}

/// Kills the children that were started just after an ended one. A process that forks and exits in
/// a loop has a new id before any list is complete, but that id is among the next ones.
fn kill_successors(ended: pid_t, spared: &[pid_t]) {
    for pid in (ended + 1..=ended + SUCCESSORS).filter(|pid| !spared.contains(pid)) {
        if is_child(pid) {
            signals::send(pid, libc::SIGKILL);
        }
    }
}

/// Returns the descendants of this process, parents first.
pub fn list() -> Vec<pid_t> {
    list_without(&[])
}

/// Returns the children of this process.
pub fn children() -> Vec<pid_t> {
    let found = if has_children() { list() } else { Vec::new() };
    found.into_iter().filter(|pid| is_child(*pid)).collect()
}

/// Returns the descendants of a process, given each process with its parent. Parents come first, so
/// that a script gets its signal before it sees its child end and runs the next line.
/// `unlisted` returns further children of a process. The spared ones are left out with theirs.
fn below(
    root: pid_t,
    parents: &BTreeMap<pid_t, pid_t>,
    unlisted: impl Fn(pid_t) -> Vec<pid_t>,
    is_spared: impl Fn(pid_t) -> bool,
) -> Vec<pid_t> {
    let mut children = HashMap::<pid_t, Vec<pid_t>>::new();
    for (pid, parent) in parents {
        children.entry(*parent).or_default().push(*pid);
    }

    let mut found = vec![root];
    let mut seen = HashSet::from([root]);
    let mut next = 0;
    while let Some(&parent) = found.get(next) {
        let mut own = children.remove(&parent).unwrap_or_default();
        // Only listed processes are asked, so that a chain of forks cannot prolong the search.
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
fn children_of(pid: pid_t) -> Vec<pid_t> {
    let mut children = Vec::new();
    for thread in std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
        let ids = std::fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        children.extend(ids.split_whitespace().filter_map(|id| id.parse::<pid_t>().ok()));
    }
    children
}

/// Returns the descendants of this process, without some children and their descendants.
#[cfg(target_os = "linux")]
fn list_without(spared: &[pid_t]) -> Vec<pid_t> {
    use std::fs;
    // The name of a process is in these files, and can have any bytes.
    let read = |path: String| fs::read(path).ok().map(|text| String::from_utf8_lossy(&text).into_owned());
    let parent = |pid: pid_t| {
        let stat = read(format!("/proc/{pid}/stat"))?;
        Some((pid, stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()?))
    };
    // A process has one id in each namespace, from that of /proc down to its own.
    let ids = |process: &str| -> Option<Vec<pid_t>> {
        let status = read(format!("/proc/{process}/status"))?;
        let line = |name| status.lines().find_map(|line| line.strip_prefix(name));
        line("NSpid:").or_else(|| line("Pid:"))?.split_whitespace().map(|id| id.parse().ok()).collect()
    };
    let Some(own) = ids("self") else { return Vec::new() };
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let local = |pid: pid_t| match own.len() - 1 {
        0 => Some(pid),
        // /proc belongs to an outer namespace, and its ids mean other processes here.
        depth => ids(&pid.to_string())?.get(depth).copied(),
    };
    let parents = entries.filter_map(|entry| parent(entry.file_name().to_str()?.parse().ok()?));
    let is_spared = |pid| local(pid).is_some_and(|pid| spared.contains(&pid));
    below(own[0], &parents.collect(), children_of, is_spared).into_iter().filter_map(local).collect()
}

#[cfg(not(target_os = "linux"))]
fn list_without(spared: &[pid_t]) -> Vec<pid_t> {
    let table = std::process::Command::new("ps").args(["-A", "-o", "pid=", "-o", "ppid="]).output();
    let table = String::from_utf8(table.map(|table| table.stdout).unwrap_or_default()).unwrap_or_default();
    let parents = table.lines().filter_map(|line| {
        let mut ids = line.split_whitespace().map(str::parse);
        Some((ids.next()?.ok()?, ids.next()?.ok()?))
    });
    below(std::process::id() as pid_t, &parents.collect(), |_| Vec::new(), |pid| spared.contains(&pid))
}
