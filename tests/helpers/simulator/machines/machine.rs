//! One machine: an address, a disk, a clock, and at most one process.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_client::BootInstant;
use quorate_client::internals::{ByteStream, ClientEnv};
use quorate_server::Env;
use quorate_server::internals::env::{Clock, DiskSpace};
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use super::disk::{DiskState, Drive, Files, ProcessDisk};
use super::network::{Dialler, NameServers, Network, PathState, RequestFault};
use super::sockets::Sockets;
use super::threads::SimulatedThreads;
use super::trace::Trace;
use super::{Random, lock};

/// The wall clock at the beginning of every run: 1 January 2030.
const EPOCH_MS: i64 = 1_893_456_000_000;

/// A crash happens at one of this many upcoming writes, which covers a node's startup.
const WRITES_BEFORE_CRASH_MAX: u32 = 20;

pub type Program = Box<dyn FnOnce(Process) -> BoxFuture<'static, String> + Send>;

/// A handle to a machine. Clones refer to the same machine.
///
/// The test runs first in each step. So a change that it makes to a machine takes effect from the
/// start of the current step, which is at most a few milliseconds early.
#[derive(Clone)]
pub struct Machine(pub(super) Arc<Hardware>);

pub(super) struct Hardware {
    pub name: Arc<str>,
    pub ip: IpAddr,
    pub network: Arc<Mutex<Network>>,
    pub drive: Arc<Drive>,
    pub clock: Mutex<MachineClock>,
    pub status: Mutex<Status>,
    pub random: Mutex<Random>,
    pub trace: Trace,
    pub has_real_sockets: AtomicBool,
}

#[derive(Default)]
pub(super) struct MachineClock {
    /// The time since boot at the start of the current step.
    pub boot_us: u64,
    /// During this machine's turn, the start of the step according to its runtime's clock.
    pub turn_began: Option<Instant>,
    /// The true time at the start of the current step.
    pub true_ms: u64,
    /// Clock drift in parts per million. The wall clock is corrected in each step.
    pub drift_ppm: i64,
    skew_ms: i64,
}

#[derive(Default)]
pub(super) struct Status {
    /// A program that begins with the machine's next turn.
    pub starting: Option<(Program, Process)>,
    /// The liveness flag of the latest process.
    is_alive: Arc<AtomicBool>,
    pub is_paused: bool,
    exit_message: String,
    has_exited: bool,
    incarnation: u32,
    resets: u32,
}

/// The true state of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Health {
    pub runs: bool,
    /// True if the last process has ended by itself.
    pub has_exited: bool,
    /// The number of processes that the machine has had.
    pub incarnation: u32,
    pub disk_hangs: bool,
    pub disk_is_filled: bool,
    /// The details of the disk, such as its latency.
    pub disk: DiskState,
    /// True if all packets of one of the machine's connections are dropped.
    pub has_blocked_connection: bool,
    /// The number of connections that a fault has reset at this machine.
    pub resets: u32,
    pub name_servers: NameServers,
    /// True while a lookup keeps the process from dialling. It can outlast the name servers' fault.
    pub has_blocking_lookup: bool,
    pub drift_ppm: i64,
}

impl Health {
    pub fn is_up(&self) -> bool {
        self.runs && !self.disk_hangs
    }
}

/// A process, as its program sees it.
#[derive(Clone)]
pub struct Process {
    machine: Machine,
    pub(super) is_alive: Arc<AtomicBool>,
}

/// Process control.
impl Machine {
    pub fn ip(&self) -> IpAddr {
        self.0.ip
    }

    /// Returns the DNS name of this machine alone.
    pub fn host_name(&self) -> String {
        self.0.name.replace(' ', "-")
    }

    /// Sets the addresses that this machine gets for any other DNS name.
    pub fn set_dns(&self, ips: Vec<IpAddr>) {
        self.note(&format!("DNS has {ips:?}"));
        lock(&self.0.network).dns.insert(self.0.ip, ips);
    }

    /// Adds a line about this machine to the trace.
    pub fn note(&self, text: &str) {
        self.0.trace.note(&self.0.name, text);
    }

    fn note_change(&self, text: &str) {
        self.note(text);
        self.0.trace.mark_change();
    }

    /// Returns whether a line of the trace about this machine has this text.
    pub fn has_logged(&self, text: &str) -> bool {
        self.0.trace.contains(&self.0.name, text)
    }

    /// Lets future processes use real sockets too, for a program whose ports cannot be simulated.
    pub fn allow_real_sockets(&self) {
        self.0.has_real_sockets.store(true, Ordering::Relaxed);
    }

    /// Starts a process. The string that `program` returns becomes its exit message.
    pub fn start<F>(&self, program: impl FnOnce(Process) -> F + Send + 'static)
    where
        F: Future<Output = String> + Send + 'static,
    {
        self.note_change("STARTS");
        let process = self.new_process();
        lock(&self.0.status).starting =
            Some((Box::new(|process| Box::pin(program(process))), process));
    }

    pub(super) fn new_process(&self) -> Process {
        assert!(!self.is_alive(), "{} has a process already", self.0.name);
        lock(&self.0.network).silent.remove(&self.0.ip);
        *lock(&self.0.drive.syncs_left) = None;
        *lock(&self.0.drive.changes_left) = None;
        self.0.drive.is_blocked.store(false, Ordering::Relaxed);
        let is_alive = Arc::new(AtomicBool::new(true));
        let incarnation = self.incarnation() + 1;
        *lock(&self.0.status) =
            Status { is_alive: is_alive.clone(), incarnation, ..Status::default() };
        Process { machine: self.clone(), is_alive }
    }

    /// Returns whether there is a process, paused or not.
    pub fn is_alive(&self) -> bool {
        lock(&self.0.status).is_alive.load(Ordering::Relaxed)
    }

    pub fn is_running(&self) -> bool {
        self.is_alive() && !lock(&self.0.status).is_paused
    }

    pub fn incarnation(&self) -> u32 {
        lock(&self.0.status).incarnation
    }

    pub fn health(&self) -> Health {
        let Status { has_exited, incarnation, resets, .. } = *lock(&self.0.status);
        let disk = *self.0.drive.state.borrow();
        let network = lock(&self.0.network);
        let has_blocked_connection = network.blocked.contains_key(&self.ip());
        let name_servers = network.name_servers;
        let blocking_lookups = network.blocking_lookups.get(&self.ip()).copied().unwrap_or(0);
        drop(network);
        Health {
            runs: self.is_running(),
            has_exited,
            incarnation,
            disk_hangs: disk.hangs || self.0.drive.is_blocked.load(Ordering::Relaxed),
            disk_is_filled: disk.taken > 0,
            disk,
            has_blocked_connection,
            resets,
            name_servers,
            has_blocking_lookup: blocking_lookups > 0,
            drift_ppm: lock(&self.0.clock).drift_ppm,
        }
    }

    /// Returns the exit message of the last process.
    pub fn exit_message(&self) -> String {
        lock(&self.0.status).exit_message.clone()
    }

    /// Kills the process as SIGKILL does: the kernel closes its sockets, and keeps what it wrote.
    pub fn kill(&self) {
        self.end("killed");
    }

    /// Simulates a power failure, which can lose unsynced data. The machine drops all packets until
    /// it is started again.
    pub fn fail_power(&self) {
        lock(&self.0.network).silent.insert(self.0.ip);
        self.end("killed");
        self.note_change("LOSES POWER");
        self.0.drive.fail_power();
    }

    fn end(&self, reason: &str) {
        let mut status = lock(&self.0.status);
        if status.is_alive.swap(false, Ordering::Relaxed) {
            reason.clone_into(&mut status.exit_message);
            self.note_change(&format!("ENDS: {reason}"));
            // Close the sockets here for determinism, because the runtime drops tasks in any order.
            lock(&self.0.network).close_all(self.0.ip);
        }
    }

    /// Pauses or resumes the process, as SIGSTOP and SIGCONT do. Its clocks keep running.
    pub fn set_paused(&self, is_paused: bool) {
        self.note_change(if is_paused { "PAUSES" } else { "RESUMES" });
        lock(&self.0.status).is_paused = is_paused;
    }
}

/// Network, clock and disk faults.
impl Machine {
    pub fn path_to(&self, other: &Self) -> PathState {
        lock(&self.0.network).path(self.ip(), other.ip())
    }

    pub fn reset_connection(&self, dialler: Dialler) {
        self.0.trace.mark_change();
        lock(&self.0.status).resets += 1;
        let mut network = lock(&self.0.network);
        if let Some(end) = network.choose_end(self.ip(), dialler) {
            network.reset(end);
        }
    }

    /// Drops all packets of a random connection, unless one is blocked already.
    pub fn block_connection(&self, dialler: Dialler) {
        self.0.trace.mark_change();
        let mut network = lock(&self.0.network);
        if let Some(end) = network.choose_end(self.ip(), dialler) {
            network.blocked.entry(self.ip()).or_insert(end);
        }
    }

    pub fn unblock_connection(&self) {
        self.0.trace.mark_change();
        lock(&self.0.network).blocked.remove(&self.ip());
    }

    /// Sets a fault of the requests that begin with this text, in place of an earlier such fault.
    pub fn disturb_requests(&self, beginning: String, fault: RequestFault) {
        self.note(&format!("REQUESTS `{beginning}` are {fault:?}"));
        lock(&self.0.network).request_faults.insert(self.ip(), (beginning, fault));
    }

    pub fn repair_requests(&self) {
        lock(&self.0.network).request_faults.remove(&self.ip());
    }

    /// Makes timers and the boot clock run fast by `ppm` parts per million, or slow if negative.
    pub fn set_drift(&self, ppm: i64) {
        self.note_change(&format!("CLOCKS DRIFT by {ppm} ppm"));
        lock(&self.0.clock).drift_ppm = ppm;
    }

    /// Sets the offset of the wall clock from the true time.
    pub fn set_skew(&self, ms: i64) {
        self.note(&format!("WALL CLOCK is off by {ms} ms"));
        lock(&self.0.clock).skew_ms = ms;
    }

    pub fn change_disk(&self, change: impl FnOnce(&mut DiskState)) {
        self.0.drive.state.send_modify(change);
        self.note_change(&format!("DISK is {:?}", *self.0.drive.state.borrow()));
    }

    /// Returns the number of different files and directories that have been synced.
    pub fn synced_files(&self) -> u64 {
        lock(&self.0.drive.synced).len() as u64
    }

    pub fn forget_synced_files(&self) {
        lock(&self.0.drive.synced).clear();
    }

    pub fn write_back_disk(&self) {
        self.0.drive.write_back();
    }

    pub fn disk_space(&self) -> DiskSpace {
        self.0.drive.space()
    }

    /// Simulates another program that fills the disk until `leaves` bytes are free. With 0, that
    /// program also takes any space that is freed later.
    pub fn fill_disk(&self, leaves: u64) {
        let taken = self
            .0
            .drive
            .state
            .borrow()
            .taken
            .saturating_add(self.disk_space().free.saturating_sub(leaves));
        self.change_disk(|disk| disk.taken = if leaves == 0 { u64::MAX } else { taken });
    }

    /// Allows `syncs` more syncs, and blocks all later ones for the life of the process. Returns
    /// whether the process reached a blocked sync within a second.
    pub async fn block_syncs_after(&self, syncs: u32) -> bool {
        *lock(&self.0.drive.syncs_left) = Some(syncs);
        self.wait_until_blocked().await
    }

    /// Blocks the process at a random one of its next syncs, or between two changes of a database.
    /// Returns whether the process got there within a second.
    pub async fn block_at_random_write(&self) -> bool {
        let (count, counts_syncs) = {
            let mut random = lock(&self.0.random);
            (random.random_range(0..WRITES_BEFORE_CRASH_MAX), random.random())
        };
        if counts_syncs {
            return self.block_syncs_after(count).await;
        }
        // A database changes much less often than its write-ahead log is synced.
        *lock(&self.0.drive.changes_left) = Some(count / 3);
        self.wait_until_blocked().await
    }

    async fn wait_until_blocked(&self) -> bool {
        for _ in 0..1_000 {
            if self.0.drive.is_blocked.load(Ordering::Relaxed) {
                self.note("IS IN THE MIDDLE OF A WRITE");
                return true;
            }
            sleep(Duration::from_millis(1)).await;
        }
        false
    }

    pub fn read_file(&self, path: &str) -> Vec<u8> {
        lock(&self.0.drive.files)
            .read(path.as_ref())
            .unwrap_or_else(|error| panic!("{path}: {error}"))
    }

    /// Returns a copy of all files.
    pub fn copy_disk(&self) -> Files {
        lock(&self.0.drive.files).clone()
    }

    /// Replaces all files with a copy, or empties the disk for `None`.
    pub fn replace_disk(&self, files: Option<Files>) {
        assert!(!self.is_alive(), "the disk of {} is in use", self.0.name);
        self.note(if files.is_some() {
            "GETS AN OLD COPY OF ITS DISK"
        } else {
            "GETS AN EMPTY DISK"
        });
        *lock(&self.0.drive.files) = files.unwrap_or_default();
        *lock(&self.0.drive.replacements) += 1;
    }

    pub fn disk_replacements(&self) -> u32 {
        *lock(&self.0.drive.replacements)
    }

    /// Returns the true time since the run began.
    pub fn true_time(&self) -> Duration {
        self.true_time_at(self.since_boot())
    }

    /// Returns the true time at which the boot clock has this reading, if its drift stays the same.
    pub fn true_time_at(&self, since_boot: Duration) -> Duration {
        let clock = lock(&self.0.clock);
        let ahead_us = since_boot.as_micros() as i64 - clock.boot_us as i64;
        let ahead_us = ahead_us * 1_000_000 / (1_000_000 + clock.drift_ppm);
        Duration::from_micros((clock.true_ms * 1_000).saturating_add_signed(ahead_us))
    }

    pub fn since_boot(&self) -> Duration {
        let clock = lock(&self.0.clock);
        Duration::from_millis(clock.boot_us / 1_000)
            + clock.turn_began.map_or(Duration::ZERO, |began| began.elapsed())
    }

    fn random(&self) -> u64 {
        lock(&self.0.random).random()
    }
}

impl Clock for Machine {
    fn wall(&self) -> Duration {
        let boot_ms = self.boot_ms();
        let clock = lock(&self.0.clock);
        let true_ms = clock.true_ms + boot_ms - clock.boot_us / 1_000;
        Duration::from_millis(true_ms.saturating_add_signed(EPOCH_MS + clock.skew_ms))
    }

    fn boot(&self) -> Duration {
        Duration::from_millis(self.since_boot().as_millis() as u64)
    }
}

impl Process {
    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// Returns the simulated environment for a node.
    pub fn env(&self) -> Env {
        let machine = self.machine.clone();
        let process = self.clone();
        let drive = machine.0.drive.clone();
        Env {
            network: Arc::new(self.sockets()),
            disk: Arc::new(ProcessDisk {
                drive: drive.clone(),
                is_alive: self.is_alive.clone(),
                waiting: Arc::default(),
            }),
            clock: Arc::new(machine.clone()),
            threads: Arc::new(SimulatedThreads {
                random: Random::seed_from_u64(machine.random()).into(),
                drive,
            }),
            random: Arc::new(move || machine.random()),
            fatal: Arc::new(move |line| process.exit(line)),
        }
    }

    /// Returns the simulated environment for a client.
    pub fn client_env(&self) -> Arc<dyn ClientEnv> {
        Arc::new(self.clone())
    }

    pub(super) fn exit(&self, reason: &str) {
        if self.is_alive.load(Ordering::Relaxed) {
            self.machine.end(reason);
            lock(&self.machine.0.status).has_exited = true;
        }
    }

    fn sockets(&self) -> Sockets {
        Sockets {
            network: self.machine.0.network.clone(),
            ip: self.machine.0.ip,
            is_alive: self.is_alive.clone(),
        }
    }
}

impl ClientEnv for Process {
    fn connect(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<Pin<Box<dyn ByteStream>>>> {
        let sockets = self.sockets();
        Box::pin(
            async move { Ok(Box::pin(sockets.dial(to, false).await?) as Pin<Box<dyn ByteStream>>) },
        )
    }

    fn now(&self) -> BootInstant {
        BootInstant::after_boot(self.machine.since_boot())
    }

    fn random(&self) -> u64 {
        self.machine.random()
    }
}

impl fmt::Debug for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.machine.0.name)
    }
}
