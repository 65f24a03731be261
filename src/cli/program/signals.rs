//! Sets of signals, and the signal settings that a command inherits.
//!
//! `quorate`, the guard and the probe block every signal and install no handler. As a result, no
//! blockable signal kills them, they receive signals even as process 1, and signals that `nohup`
//! ignored stay ignored.

use std::ffi::c_int;
use std::mem::zeroed;
use std::ops::RangeInclusive;
use std::ptr;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::{Resource, Rlimit, setrlimit};
use serde::{Deserialize, Serialize};

/// The numbers that a signal can have on any system.
const NUMBERS: RangeInclusive<c_int> = 1..=128;
/// A shell reports death by signal N as this number plus N.
const SIGNALLED: c_int = 128;
/// The signals that stop a process, unless it handles them.
pub const STOPS: [c_int; 3] = [libc::SIGTSTP, libc::SIGTTIN, libc::SIGTTOU];

static WAS_SIGPIPE_IGNORED: AtomicBool = AtomicBool::new(false);

/// Records the inherited SIGPIPE setting before `main`, because the Rust runtime overrides it.
#[cfg(target_os = "linux")]
#[used]
#[unsafe(link_section = ".init_array")]
static NOTE_SIGPIPE: extern "C" fn() = {
    extern "C" fn note() {
        WAS_SIGPIPE_IGNORED.store(is_ignored(libc::SIGPIPE), Ordering::Relaxed);
    }
    note
};

/// A set of signals.
pub struct SignalSet(libc::sigset_t);

// SAFETY, for all calls: each pointer is null where that is allowed, or points to an initialised
// set.
impl SignalSet {
    pub fn of(numbers: &[c_int]) -> Self {
        let mut set = Self(unsafe { zeroed() });
        unsafe { libc::sigemptyset(&mut set.0) };
        for number in numbers {
            unsafe { libc::sigaddset(&mut set.0, *number) };
        }
        set
    }

    pub fn all() -> Self {
        let mut set = Self::of(&[]);
        unsafe { libc::sigfillset(&mut set.0) };
        set
    }

    /// Returns the signals that are pending for this thread.
    pub fn pending() -> Self {
        let mut set = Self::of(&[]);
        unsafe { libc::sigpending(&mut set.0) };
        set
    }

    pub fn contains(&self, number: c_int) -> bool {
        unsafe { libc::sigismember(&self.0, number) == 1 }
    }

    /// Blocks exactly these signals in this thread. Returns those that were blocked before.
    fn block(&self) -> Self {
        let mut before = Self::of(&[]);
        unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, &self.0, &mut before.0) };
        before
    }

    /// Waits for one of these signals, and takes it.
    pub fn wait(&self) -> c_int {
        let mut number = 0;
        while unsafe { libc::sigwait(&self.0, &mut number) } != 0 {}
        number
    }

    /// Takes one of these signals, if one is pending.
    #[cfg(target_os = "linux")]
    pub fn take(&self) -> Option<c_int> {
        Some(unsafe { libc::sigtimedwait(&self.0, ptr::null_mut(), &zeroed()) })
            .filter(|number| *number > 0)
    }

    #[cfg(not(target_os = "linux"))]
    pub fn take(&self) -> Option<c_int> {
        let pending = Self::pending();
        NUMBERS
            .into_iter()
            .any(|number| self.contains(number) && pending.contains(number))
            .then(|| self.wait())
    }
}

/// The signals that were blocked and ignored when this program was started.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct InheritedSignals {
    blocked: Vec<c_int>,
    ignored: Vec<c_int>,
}

impl InheritedSignals {
    /// Blocks all signals in this thread, and in the threads and processes that it starts.
    pub fn block_all() -> Self {
        let before = SignalSet::all().block();
        let was_ignored = |number: &c_int| match *number {
            libc::SIGPIPE => WAS_SIGPIPE_IGNORED.load(Ordering::Relaxed),
            number => is_ignored(number),
        };
        let ignored = NUMBERS.filter(was_ignored).collect();
        // A process that ignores SIGCHLD cannot wait for its children.
        set_ignored(libc::SIGCHLD, false);
        Self { blocked: NUMBERS.filter(|number| before.contains(*number)).collect(), ignored }
    }

    pub fn ignores(&self, number: c_int) -> bool {
        self.ignored.contains(&number)
    }

    /// Gives this process the inherited settings.
    pub fn restore(&self) {
        for changed in [libc::SIGPIPE, libc::SIGCHLD] {
            set_ignored(changed, self.ignores(changed));
        }
        SignalSet::of(&self.blocked).block();
    }
}

fn is_ignored(number: c_int) -> bool {
    // SAFETY: the call only fills the structure, for which zeros are valid.
    unsafe {
        let mut action = zeroed::<libc::sigaction>();
        libc::sigaction(number, ptr::null(), &mut action) == 0
            && action.sa_sigaction == libc::SIG_IGN
    }
}

fn set_ignored(number: c_int, is_ignored: bool) {
    // SAFETY: neither action runs code of this process.
    unsafe { libc::signal(number, if is_ignored { libc::SIG_IGN } else { libc::SIG_DFL }) };
}

/// Sends a signal to a process, or to a group if the id is negative. Errors are ignored, because
/// the process may have exited.
pub fn send(to: libc::pid_t, number: c_int) {
    assert!(!matches!(to, 0 | -1), "these ids stand for many processes");
    // SAFETY: the call touches no memory.
    unsafe { libc::kill(to, number) };
}

/// Lets a signal have its default effect on this process.
pub fn raise(number: c_int) {
    set_ignored(number, false);
    // SAFETY: the call touches no memory.
    unsafe { libc::raise(number) };
    let others = NUMBERS.filter(|other| *other != number).collect::<Vec<_>>();
    SignalSet::of(&others).block().block();
}

/// Kills this process with a signal.
pub fn die_of(number: c_int) -> ! {
    // A core file of this process would replace that of the command.
    let _ = setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) });
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable);
    raise(number);
    // Process 1 cannot kill itself with a signal.
    std::process::exit(SIGNALLED + number)
}
