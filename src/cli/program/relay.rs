//! The thread that receives all signals for `quorate`, and reaps its children.
//!
//! All threads block all signals, so no signal has an effect by itself. The relay's thread takes
//! each pending signal, asks the [`Probe`] whether the whole process group has received it, and
//! queues it as a [`ReceivedSignal`]. `lock` and `run` read that queue, and decide whether to
//! forward the signal to the command.

use std::ffi::c_int;
use std::io;
use std::process::Command;
use std::sync::{Arc, OnceLock};
use std::thread;

use libc::pid_t;
use parking_lot::Mutex;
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
    /// Returns whether this is one of the usual signals to stop a program.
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
    /// The probe, which is set just before the command starts.
    probe: Arc<OnceLock<Probe>>,
    children: Children,
}

impl SignalRelay {
    /// Takes over all signals. No other thread may exist yet, because it would not block them.
    pub fn start() -> io::Result<Self> {
        let (sender, received) = mpsc::channel(QUEUED_MAX);
        let inherited = InheritedSignals::block_all();
        let probe = Arc::new(OnceLock::new());
        let children = Children::default();

        let relay = Self {
            received,
            inherited: inherited.clone(),
            probe: probe.clone(),
            children: children.clone(),
        };
        thread::Builder::new()
            .name("signals".to_owned())
            .spawn(move || relay_signals(&sender, &inherited, &probe, &children))?;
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

/// Runs the relay's thread, until a signal arrives after the [`SignalRelay`] was dropped.
fn relay_signals(
    queue: &mpsc::Sender<ReceivedSignal>,
    inherited: &InheritedSignals,
    probe: &OnceLock<Probe>,
    children: &Children,
) {
    loop {
        // SIGCHLD is not meant for the command. It only wakes this thread to reap.
        children.reap();
        let number = SignalSet::all().wait();
        if number == libc::SIGCHLD {
            continue;
        }

        // The probe receives a quick repetition of a signal as one merged signal. The repetition is
        // discarded here too, because it would otherwise look like a signal to this process alone.
        let reached_group = probe.get().is_some_and(|probe| probe.has_received(number));
        if reached_group && number <= MERGED_MAX {
            SignalSet::of(&[number]).take();
        }

        if is_cancelled(number) {
            continue;
        }
        let signal =
            ReceivedSignal { number, reached_group, is_ignored: inherited.ignores(number) };
        if queue.blocking_send(signal).is_err() {
            return;
        }
    }
}

/// Returns whether a later signal has undone this one. A Ctrl-Z that is forwarded only after `fg`
/// would suspend the command again.
fn is_cancelled(number: c_int) -> bool {
    let pending = SignalSet::pending();
    match number {
        libc::SIGCONT => STOPS.iter().any(|stop| pending.contains(*stop)),
        _ => STOPS.contains(&number) && pending.contains(libc::SIGCONT),
    }
}

/// The children of this process: its helpers (guards and the probe), and any adopted orphans.
///
/// A child is reaped only while `helpers` is locked, and is removed from the lists under the same
/// lock. A listed id therefore never belongs to another process, and is safe to kill.
#[derive(Clone, Default)]
pub struct Children {
    helpers: Arc<Mutex<Vec<pid_t>>>,
    /// The children inherited from a script that ran `exec quorate`. They do not belong to the
    /// command.
    inherited: Arc<Mutex<Vec<pid_t>>>,
}

impl Children {
    /// Records the children that exist before the command starts.
    pub fn note_inherited(&self) {
        let _no_reaping = self.helpers.lock();
        *self.inherited.lock() = descendants::children();
    }

    /// Starts a helper. The lock is taken first, so that the helper is listed before it is reaped.
    pub fn spawn(&self, mut helper: Command) -> io::Result<pid_t> {
        let mut helpers = self.helpers.lock();
        let pid = helper.spawn()?.id() as pid_t;
        helpers.push(pid);
        Ok(pid)
    }

    /// Exempts a helper from [`Children::end_helpers`], because it has to clean up before it exits.
    pub fn detach(&self, pid: pid_t) {
        self.helpers.lock().retain(|helper| *helper != pid);
    }

    /// Kills the helpers, so that this process leaves no orphans.
    pub fn end_helpers(&self) {
        for pid in self.helpers.lock().drain(..) {
            signals::send(pid, libc::SIGKILL);
            let _ = waitpid(Pid::from_raw(pid), WaitOptions::empty());
        }
    }

    /// Kills all descendants, except the inherited children and their descendants.
    pub fn kill_descendants(&self) {
        let mut helpers = self.helpers.lock();
        descendants::kill_all(&mut self.inherited.lock());
        helpers.clear();
    }

    /// Reaps all children that have exited, without blocking.
    fn reap(&self) {
        loop {
            let mut helpers = self.helpers.lock();
            let ChildEvent::Changed(pid, _) = descendants::next_event(0) else { return };
            helpers.retain(|helper| *helper != pid);
            self.inherited.lock().retain(|child| *child != pid);
        }
    }
}
