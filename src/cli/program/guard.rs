//! The guard: the command's parent process. It stops the command by the deadline, regardless of
//! what happens to `quorate` (protocol H3).

use std::ffi::{OsString, c_int};
use std::io::{self, BufRead, BufReader, ErrorKind, PipeWriter, Read, Write};
use std::os::fd::FromRawFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt, parent_id};
use std::process::{self, Command, ExitStatus};
use std::time::Duration;

use libc::pid_t;
use quorate_client::BootInstant;
use quorate_server::{LogQueue, STDERR};
use rustix::io::{FdFlags, fcntl_setfd};
use serde::{Deserialize, Serialize};

use super::descendants::{self, ChildEvent};
use super::descriptors;
use super::signals::{self, InheritedSignals};
use super::terminal::{self, JobTerminal};

pub const NAME: &str = "program-guard";
/// The time between SIGTERM and SIGKILL for processes that the command has left behind.
const LEFTOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// The time between SIGTERM and SIGKILL after [`Order::Stop`]. It is short, because another holder
/// may already be working.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the guard polls the terminal. No event reports that a command has created a process
/// group.
const TERMINAL_PERIOD: Duration = Duration::from_millis(100);

/// The instants at which the command and its descendants get SIGTERM and SIGKILL. They are
/// absolute, so a message that is late gives no extra time.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Deadline {
    pub terminate_at: BootInstant,
    pub kill_at: BootInstant,
}

/// The first message to the guard. Each message is a line of JSON.
#[derive(Serialize, Deserialize)]
pub struct Setup {
    pub command: Vec<OsString>,
    pub signals: InheritedSignals,
    pub deadline: Option<Deadline>,
    /// True if the terminal follows the command into a process group of its own.
    pub gets_terminal: bool,
}

/// A message to the guard after [`Setup`].
#[derive(Serialize, Deserialize)]
pub enum Order {
    Start,
    Extend(Deadline),
    Signal { number: c_int, reached_group: bool },
    Stop,
}

/// A message from the guard.
#[derive(Serialize, Deserialize)]
pub enum Report {
    /// The command's process exists, and waits for [`Order::Start`].
    Ready,
    Ended(ProgramEnd),
}

/// How a command and its descendants exited.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ProgramEnd {
    status: Option<c_int>,
    /// True if some descendants cannot be killed.
    pub has_survivors: bool,
}

impl ProgramEnd {
    /// Returns the command's exit status, or `None` if the guard stopped it.
    pub fn status(self) -> Option<ExitStatus> {
        self.status.map(ExitStatus::from_raw)
    }
}

pub fn send(mut socket: impl Write, message: &impl Serialize) -> io::Result<()> {
    socket.write_all((serde_json::to_string(message)? + "\n").as_bytes())
}

/// Runs the guard. Its argument is the descriptor of its socket.
pub fn run() -> io::Result<()> {
    let descriptor = std::env::args()
        .nth(1)
        .and_then(|text| text.parse().ok())
        .ok_or(ErrorKind::InvalidInput)?;
    // SAFETY: the parent has passed this descriptor for the guard alone.
    let socket = unsafe { UnixStream::from_raw_fd(descriptor) };
    fcntl_setfd(&socket, FdFlags::CLOEXEC)?;
    let mut orders = BufReader::new(&socket);
    let mut line = String::new();
    orders.read_line(&mut line)?;
    let setup = serde_json::from_str::<Setup>(&line)?;
    let parent = parent_id();
    let group = descendants::group_of(0);
    descendants::adopt_orphans()?;
    let (command, start) = fork_command(&setup, parent)?;
    let terminal = terminal::leave_group(setup.gets_terminal)?;
    descriptors::close_inherited(&[libc::STDIN_FILENO, libc::STDOUT_FILENO, libc::STDERR_FILENO]);
    socket.set_nonblocking(true)?;
    let alarm = alarm::Alarm::new(&socket)?;
    send(&socket, &Report::Ready)?;
    let mut guard = Guard {
        orders,
        line: Vec::new(),
        parent,
        group,
        terminal,
        command: Some(command),
        start: Some(start),
        is_suspended: false,
        terminate_at: setup.deadline.map(|deadline| deadline.terminate_at),
        kill_at: setup.deadline.map(|deadline| deadline.kill_at),
        is_ending: false,
        status: None,
    };
    let has_survivors = !guard.watch(&alarm);
    let sent = send(&socket, &Report::Ended(ProgramEnd { status: guard.status, has_survivors }));
    guard.set_suspended(false);
    sent
}

/// Forks the command's process. The child executes the command only after a byte is written to the
/// returned pipe, so that the guard can leave the process group first.
fn fork_command(setup: &Setup, parent: u32) -> io::Result<(pid_t, PipeWriter)> {
    let (mut started, start) = io::pipe()?;
    // SAFETY: this process has one thread, so the child may do anything.
    match unsafe { libc::fork() } {
        -1 => return Err(io::Error::last_os_error()),
        0 => drop(start),
        child => return Ok((child, start)),
    }
    if quorate_process::die_with_parent().and_then(|()| started.read_exact(&mut [0])).is_err() {
        process::exit(1);
    }
    let mut command = Command::new(&setup.command[0]);
    command.args(&setup.command[1..]);
    // systemd's socket activation uses this variable to name the process that the sockets are for.
    if std::env::var("LISTEN_PID").is_ok_and(|pid| pid == parent.to_string()) {
        command.env("LISTEN_PID", process::id().to_string());
    }
    let signals = setup.signals.clone();
    // SAFETY: `exec` does not fork.
    unsafe {
        command.pre_exec(move || {
            signals.restore();
            Ok(())
        });
    }
    let error = command.exec();
    // A closed standard error must not change the exit code.
    InheritedSignals::block_all();
    STDERR.last_line(&format!("quorate: {}: {error}", setup.command[0].display()));
    STDERR.flush(LogQueue::EXIT_TIMEOUT);
    process::exit(if error.kind() == ErrorKind::NotFound { 127 } else { 126 })
}

/// The state of the guard. Invariants:
///
/// - The guard blocks only on its alarm. It prints nothing, and its socket is non-blocking.
/// - After SIGTERM, `kill_at` can only move earlier, because the command may have acted on the
///   signal.
/// - `quorate` is suspended whenever the command is. A shell therefore sees Ctrl-Z take effect, and
///   a suspended command does not keep its name.
struct Guard<'s> {
    orders: BufReader<&'s UnixStream>,
    /// A partially received order.
    line: Vec<u8>,
    parent: u32,
    /// The process group of `quorate`.
    group: pid_t,
    terminal: Option<JobTerminal>,
    /// `None` once the command is reaped, because its process id may then be reused.
    command: Option<pid_t>,
    start: Option<PipeWriter>,
    is_suspended: bool,
    terminate_at: Option<BootInstant>,
    kill_at: Option<BootInstant>,
    /// True once SIGTERM was sent.
    is_ending: bool,
    /// The exit status, if the command exited on its own.
    status: Option<c_int>,
}

impl Guard<'_> {
    /// Waits until all descendants have exited, or kills them at the deadline. Returns false if
    /// some remain.
    fn watch(&mut self, alarm: &alarm::Alarm) -> bool {
        loop {
            self.read_orders();
            if is_due(self.kill_at) {
                self.command.into_iter().for_each(|command| signals::send(command, libc::SIGKILL));
                return descendants::kill_all(&mut Vec::new());
            }
            if is_due(self.terminate_at) {
                self.terminate();
            }
            // One event in each round, so that a flood of orphans does not delay the deadline.
            match descendants::next_event(libc::WUNTRACED | libc::WCONTINUED) {
                ChildEvent::Changed(pid, status) if Some(pid) == self.command => {
                    self.on_command_changed(status)
                }
                ChildEvent::Changed(..) => {}
                ChildEvent::NoChange => {
                    if !self.is_suspended {
                        self.continue_in_foreground();
                    }
                    let look_at =
                        self.terminal.as_ref().map(|_| BootInstant::now().plus(TERMINAL_PERIOD));
                    alarm.wait(
                        [self.terminate_at, self.kill_at, look_at].into_iter().flatten().min(),
                    );
                }
                ChildEvent::NoChildren => return true,
            }
        }
    }

    fn read_orders(&mut self) {
        loop {
            match self.orders.read_until(b'\n', &mut self.line) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                _ => match serde_json::from_slice(&std::mem::take(&mut self.line)) {
                    Ok(order) => self.on_order(order),
                    // `quorate` was killed, so kill the command too.
                    Err(_) => return self.kill_within(Duration::ZERO),
                },
            }
        }
    }

    fn on_order(&mut self, order: Order) {
        match order {
            Order::Start => {
                if let Some(mut start) = self.start.take()
                    && !is_due(self.terminate_at)
                {
                    // This fails if the process was killed, which its exit status will show.
                    let _ = start.write_all(&[0]);
                }
            }
            Order::Extend(_) if self.is_ending => {}
            Order::Extend(Deadline { terminate_at, kill_at }) => {
                self.terminate_at = Some(terminate_at);
                self.kill_at = Some(kill_at);
            }
            Order::Signal { number, reached_group } => self.pass_on(number, reached_group),
            Order::Stop => {
                self.kill_within(STOP_TIMEOUT);
                self.terminate();
            }
        }
    }

    fn pass_on(&self, number: c_int, reached_group: bool) {
        // Do not forward the SIGCONT that the guard itself sends to `quorate` after the command has
        // resumed.
        if number == libc::SIGCONT && !self.is_suspended {
            return;
        }
        let Some(command) = self.command else { return };
        if number == libc::SIGCONT && self.continue_in_foreground() {
            return;
        }
        match descendants::group_of(command) {
            group if reached_group && group == self.group => {}
            // The command has created its own process group, as `timeout` does. Ctrl-Z must stop
            // that whole group.
            group if group == command && (reached_group || number == libc::SIGCONT) => {
                signals::send(-group, number)
            }
            _ => signals::send(command, number),
        }
    }

    /// Hands the terminal to the command's own process group, and resumes any process that was
    /// stopped for using the terminal too early. Returns false if there is nothing to do.
    fn continue_in_foreground(&self) -> bool {
        let (Some(terminal), Some(command), false) = (&self.terminal, self.command, self.is_ending)
        else {
            return false;
        };
        let is_handed = terminal.hand_to(command);
        if is_handed {
            signals::send(-command, libc::SIGCONT);
        }
        is_handed
    }

    fn on_command_changed(&mut self, status: ExitStatus) {
        if matches!(status.stopped_signal(), Some(libc::SIGTTIN | libc::SIGTTOU))
            && self.continue_in_foreground()
        {
            return;
        }
        self.set_suspended(status.stopped_signal().is_some());
        if status.stopped_signal().is_some() || status.continued() {
            return;
        }
        self.command = None;
        if !self.is_ending {
            self.status = Some(status.into_raw());
            self.kill_within(LEFTOVER_TIMEOUT);
            self.terminate();
        }
    }

    fn set_suspended(&mut self, is_suspended: bool) {
        let was_suspended = std::mem::replace(&mut self.is_suspended, is_suspended);
        if (is_suspended || was_suspended) && parent_id() == self.parent {
            signals::send(
                self.parent as pid_t,
                if is_suspended { libc::SIGSTOP } else { libc::SIGCONT },
            );
        }
    }

    fn kill_within(&mut self, timeout: Duration) {
        self.kill_at = self.kill_at.into_iter().chain([BootInstant::now().plus(timeout)]).min();
    }

    /// Sends SIGTERM to all descendants, once. A stopped process stays stopped until it is killed.
    fn terminate(&mut self) {
        self.terminate_at = None;
        if !std::mem::replace(&mut self.is_ending, true) && descendants::has_children() {
            let others = descendants::list().into_iter().filter(|pid| Some(*pid) != self.command);
            self.command
                .into_iter()
                .chain(others)
                .for_each(|pid| signals::send(pid, libc::SIGTERM));
        }
    }
}

fn is_due(instant: Option<BootInstant>) -> bool {
    instant.is_some_and(|instant| instant <= BootInstant::now())
}

#[cfg(target_os = "linux")]
mod alarm {
    use std::os::fd::AsRawFd;
    use std::ptr::null_mut;

    use super::signals::SignalSet;
    use super::{BootInstant, Duration, UnixStream, io};

    /// The timer repeats at this period, in case the guard is stopped just after it has fired.
    const REPEAT_PERIOD: Duration = Duration::from_millis(20);

    /// Waits for an order, a child's state change, or a deadline. Each of these events raises a
    /// signal.
    ///
    /// The timer keeps counting while the machine is suspended. Its signal is SIGCONT, so it also
    /// wakes a guard that was stopped.
    pub struct Alarm(libc::timer_t);

    impl Alarm {
        pub fn new(socket: &UnixStream) -> io::Result<Self> {
            let socket = socket.as_raw_fd();
            let mut timer = null_mut();
            // SAFETY: zeros are valid for the structure, and the calls only write the timer's id.
            let has_failed = unsafe {
                let mut event = std::mem::zeroed::<libc::sigevent>();
                event.sigev_notify = libc::SIGEV_SIGNAL;
                event.sigev_signo = libc::SIGCONT;
                libc::timer_create(libc::CLOCK_BOOTTIME, &mut event, &mut timer) == -1
                    || libc::fcntl(socket, libc::F_SETOWN, libc::getpid()) == -1
                    || libc::fcntl(socket, libc::F_SETFL, libc::O_NONBLOCK | libc::O_ASYNC) == -1
            };
            if has_failed { Err(io::Error::last_os_error()) } else { Ok(Self(timer)) }
        }

        pub fn wait(&self, until: Option<BootInstant>) {
            if let Some(until) = until {
                let time = |time: Duration| libc::timespec {
                    tv_sec: time.as_secs() as _,
                    tv_nsec: time.subsec_nanos() as _,
                };
                let times = libc::itimerspec {
                    it_value: time(until.since_boot()),
                    it_interval: time(REPEAT_PERIOD),
                };
                // SAFETY: the timer exists, and the call only reads the times.
                unsafe { libc::timer_settime(self.0, libc::TIMER_ABSTIME, &times, null_mut()) };
            }
            SignalSet::all().wait();
        }
    }
}

#[cfg(not(target_os = "linux"))]
mod alarm {
    use super::{BootInstant, Duration, UnixStream, io};

    /// A short sleep, after which the guard polls again.
    pub struct Alarm;

    impl Alarm {
        pub fn new(_: &UnixStream) -> io::Result<Self> {
            Ok(Self)
        }

        pub fn wait(&self, _: Option<BootInstant>) {
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}
