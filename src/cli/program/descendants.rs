//! Finds, reaps and kills the descendants of this process.
//!
//! A command can start processes that outlive their parents, such as daemons. On Linux, this
//! process makes itself a *subreaper*, so that such orphans become its own children. No descendant
//! can then leave the tree, and this process has descendants exactly as long as it has children. On
//! other systems, orphans escape.

use std::ffi::c_int;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::thread::sleep;
use std::time::{Duration, Instant};

use libc::pid_t;
use quorate_process::descendants_without;
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

use super::signals;

/// If no process has exited for this long after SIGKILL, the remaining ones are considered
/// unkillable.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two rounds of [`kill_all`].
const KILL_PAUSE: Duration = Duration::from_millis(2);
/// The maximum number of children that are reaped between two searches for descendants.
const REAPED_MAX: usize = 1_000;
/// The number of process ids that [`kill_successors`] checks.
const SUCCESSORS: pid_t = 64;

/// The result of polling the children for a state change.
pub enum ChildEvent {
    /// This child has exited, or has changed its state in another way that was asked for.
    Changed(pid_t, ExitStatus),
    /// There are children, but none has changed.
    NoChange,
    NoChildren,
}

/// Makes this process the parent of its descendants when they become orphans.
pub fn adopt_orphans() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
    Ok(())
}

/// Returns the process group of `pid`, or of this process if `pid` is 0. A group outside the PID
/// namespace is reported as 0.
pub fn group_of(pid: pid_t) -> pid_t {
    // SAFETY: the call touches no memory.
    unsafe { libc::getpgid(pid) }
}

pub fn own_group() -> pid_t {
    group_of(0)
}

/// Reaps an exited child without blocking. `flags` asks `waitpid` to report other state changes
/// too.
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

/// Returns whether such a child exists, even if it has exited. Neither blocks nor reaps.
fn has_child(id: WaitId<'_>) -> bool {
    waitid(id, WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT).is_ok()
}

/// Kills and reaps all descendants, except the `spared` children and their descendants. Returns
/// false if some cannot be killed.
///
/// This takes several rounds, because a process can fork between being listed and being killed.
pub fn kill_all(spared: &mut Vec<pid_t>) -> bool {
    let mut last_exit = Instant::now();
    while last_exit.elapsed() < KILL_TIMEOUT {
        // While spared children exist, `NoChildren` below never occurs, so the list has to decide.
        // A child is listed until it is reaped, so an empty list has missed no descendant.
        let found = descendants_without(spared);
        if found.is_empty() && !spared.is_empty() {
            return true;
        }

        for pid in found {
            signals::send(pid, libc::SIGKILL);
        }

        for _ in 0..REAPED_MAX {
            match next_event(0) {
                ChildEvent::Changed(pid, _) => {
                    // The id of a reaped child can be reused, so it is no longer spared.
                    spared.retain(|spared| *spared != pid);
                    kill_successors(pid, spared);
                    last_exit = Instant::now();
                }
                ChildEvent::NoChange => break,
                ChildEvent::NoChildren => return true,
            }
        }
        sleep(KILL_PAUSE);
    }
    false
}

/// Kills the children that were started just after a child that has exited. A process that forks
/// and exits in a loop changes its id faster than descendants can be listed, but its new id is
/// among the next few.
fn kill_successors(exited: pid_t, spared: &[pid_t]) {
    for pid in exited + 1..=exited + SUCCESSORS {
        if !spared.contains(&pid) && is_child(pid) {
            signals::send(pid, libc::SIGKILL);
        }
    }
}

/// Returns the descendants of this process, parents first.
pub fn list() -> Vec<pid_t> {
    descendants_without(&[])
}

/// Returns the children of this process.
pub fn children() -> Vec<pid_t> {
    if !has_children() {
        return Vec::new();
    }
    list().into_iter().filter(|pid| is_child(*pid)).collect()
}
