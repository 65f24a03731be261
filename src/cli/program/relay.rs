//! The thread that receives all signals for `quorate`, and reaps its children.

use std::ffi::c_int;
use std::io;
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread;

use libc::pid_t;
use rustix::process::{Pid, WaitOptions, waitpid};
use tokio::sync::mpsc;

use super::descendants::{self, ChildEvent};
use super::probe::Probe;
use super::signals::{self, InheritedSignals, STOPS, SignalSet};

/// The capacity of the signal queue. Further signals stay pending in the kernel.
const QUEUED_MAX: usize = 64;
/// The highest standard signal. The kernel merges pending standard signals with the same number,
/// but queues real-time signals.
const MERGED_MAX: c_int = 31;

/// A signal that this process has received.
#[derive(Clone, Copy, Debug)]
pub struct ReceivedSignal {
    pub(super) number: c_int,
    /// True if the signal went to the whole process group.
    pub reached_group: bool,
    /// True if this program was started with the signal ignored. The command may still handle it.
    is_ignored: bool,
}

impl ReceivedSignal {
    pub fn asks_to_end(self) -> bool {
        !self.is_ignored && matches!(self.number, libc::SIGINT | libc::SIGTERM | libc::SIGQUIT)
    }

    /// Returns whether this is SIGTERM. An interactive command may carry on after other signals.
    pub fn is_termination(self) -> bool {
        !self.is_ignored && self.number == libc::SIGTERM
    }

    /// Returns whether the signal's default action would end this process.
    pub fn is_fatal(self) -> bool {
        let is_harmless = matches!(self.number, libc::SIGCONT | libc::SIGURG | libc::SIGWINCH);
        !self.is_ignored && !is_harmless && !STOPS.contains(&self.number)
    }

    /// Performs the signal's default action. This is used before the command has started.
    pub fn take_default_action(self) {
        if self.is_fatal() {
            signals::die_of(self.number);
        } else if !self.is_ignored && STOPS.contains(&self.number) {
            signals::raise(self.number);
        }
    }
}

/// The stream of signals that this process receives.
pub struct SignalRelay {
    received: mpsc::Receiver<ReceivedSignal>,
    inherited: InheritedSignals,
    probe: Arc<OnceLock<Probe>>,
    children: Children,
}

impl SignalRelay {
    /// Takes over all signals. No other thread may exist yet, because it would not block them.
    pub fn start() -> io::Result<Self> {
        let (sender, received) = mpsc::channel(QUEUED_MAX);
        let inherited = InheritedSignals::block_all();
        let relay =
            Self { received, inherited, probe: Arc::default(), children: Children::default() };
        let inherited = relay.inherited.clone();
        let probe = relay.probe.clone();
        let children = relay.children.clone();
        thread::Builder::new().name("signals".to_owned()).spawn(move || {
            loop {
                children.reap();
                let number = SignalSet::all().wait();
                if number == libc::SIGCHLD {
                    continue;
                }
                let reached_group = probe.get().is_some_and(|probe| probe.has_received(number));
                if reached_group && number <= MERGED_MAX {
                    // The probe received a quick repetition as one merged signal, so discard the
                    // repetition here.
                    SignalSet::of(&[number]).take();
                }
                let signal =
                    ReceivedSignal { number, reached_group, is_ignored: inherited.ignores(number) };
                if !is_cancelled(number) && sender.blocking_send(signal).is_err() {
                    return;
                }
            }
        })?;
        Ok(relay)
    }

    pub async fn next(&mut self) -> Option<ReceivedSignal> {
        self.received.recv().await
    }

    pub(super) fn inherited(&self) -> &InheritedSignals {
        &self.inherited
    }

    pub(super) fn children(&self) -> &Children {
        &self.children
    }

    pub(super) fn use_probe(&self, probe: Probe) {
        assert!(self.probe.set(probe).is_ok(), "a process runs one command");
    }
}

/// Returns whether a later signal has undone this one. A Ctrl-Z that is forwarded only after `fg`
/// would stop the command again.
fn is_cancelled(number: c_int) -> bool {
    let pending = SignalSet::pending();
    match number {
        libc::SIGCONT => STOPS.iter().any(|stop| pending.contains(*stop)),
        _ => STOPS.contains(&number) && pending.contains(libc::SIGCONT),
    }
}

/// The children of this process: its helpers, and orphans if it is process 1. Only the holder of
/// the lock reaps, so the id of a listed helper is never that of another process.
#[derive(Clone, Default)]
pub struct Children {
    helpers: Arc<Mutex<Vec<pid_t>>>,
    /// The children inherited from a script that ran `exec quorate`. They do not belong to the
    /// command.
    inherited: Arc<Mutex<Vec<pid_t>>>,
}

impl Children {
    fn helpers(&self) -> MutexGuard<'_, Vec<pid_t>> {
        self.helpers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn inherited(&self) -> MutexGuard<'_, Vec<pid_t>> {
        self.inherited.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the children that exist before the command starts.
    pub fn note_inherited(&self) {
        let _no_reaping = self.helpers();
        *self.inherited() = descendants::children();
    }

    pub fn spawn(&self, mut helper: Command) -> io::Result<pid_t> {
        let mut helpers = self.helpers();
        let pid = helper.spawn()?.id() as pid_t;
        helpers.push(pid);
        Ok(pid)
    }

    /// Exempts a helper from [`Children::end_helpers`], because it has to clean up before it exits.
    pub fn detach(&self, pid: pid_t) {
        self.helpers().retain(|helper| *helper != pid);
    }

    /// Kills the helpers, so that this process leaves no orphans.
    pub fn end_helpers(&self) {
        for pid in self.helpers().drain(..) {
            signals::send(pid, libc::SIGKILL);
            let _ = waitpid(Pid::from_raw(pid), WaitOptions::empty());
        }
    }

    pub fn kill_descendants(&self) {
        let mut helpers = self.helpers();
        descendants::kill_all(&mut self.inherited());
        helpers.clear();
    }

    fn reap(&self) {
        loop {
            let mut helpers = self.helpers();
            let ChildEvent::Changed(pid, _) = descendants::next_event(0) else { return };
            helpers.retain(|helper| *helper != pid);
            self.inherited().retain(|child| *child != pid);
        }
    }
}
