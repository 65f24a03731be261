//! Server processes, their ports, and the resources that Linux has counted for them.

#![allow(unsafe_code)]

use std::cell::RefCell;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::Range;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use rustix::param::clock_ticks_per_second;
use rustix::process::{Pid, Signal, kill_process, set_parent_process_death_signal};

/// These ports are below the ephemeral range, so that no client takes the port of a killed server.
const PORTS: Range<u16> = 12_000..32_000;

/// A server that can be killed and started again. Dropping it kills the process.
pub struct Process {
    program: PathBuf,
    args: Vec<String>,
    log: PathBuf,
    child: RefCell<Option<Child>>,
}

impl Process {
    pub fn new(program: PathBuf, args: Vec<String>, log: PathBuf) -> Self {
        Self { program, args, log, child: RefCell::default() }
    }

    /// Starts the process. Linux kills it when the calling thread ends.
    pub fn start(&self) -> anyhow::Result<()> {
        let log = File::options().create(true).append(true).open(&self.log)?;
        let mut command = Command::new(&self.program);
        command.args(&self.args).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        // Environment variables could change the default settings.
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
        // SAFETY: the closure makes one system call, and neither allocates nor locks.
        unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };
        self.child.replace(Some(command.spawn()?));
        Ok(())
    }

    pub fn kill(&self) -> anyhow::Result<()> {
        if let Some(mut child) = self.child.take() {
            child.kill()?;
            child.wait()?;
        }
        Ok(())
    }

    pub fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        let child = self.child.borrow();
        let child = child.as_ref().context("the server is not running")?;
        Ok(kill_process(Pid::from_child(child), signal)?)
    }

    pub fn is_running(&self) -> bool {
        self.child.borrow_mut().as_mut().is_some_and(|child| matches!(child.try_wait(), Ok(None)))
    }

    pub fn last_log_line(&self) -> String {
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        log.trim_end().lines().last().unwrap_or_default().to_owned()
    }

    /// Returns the CPU time since the start, in user space and in the kernel.
    pub fn cpu(&self) -> anyhow::Result<Duration> {
        let ticks = sum_of_times(&self.read_proc("stat")?, 2)?;
        Ok(Duration::from_secs_f64(ticks as f64 / clock_ticks_per_second() as f64))
    }

    /// Returns one field of a `/proc/PID` file.
    pub fn counter(&self, file: &str, field: &str) -> anyhow::Result<u64> {
        number_of(&self.read_proc(file)?, field)
    }

    fn read_proc(&self, file: &str) -> anyhow::Result<String> {
        let id = self.child.borrow().as_ref().context("the server is not running")?.id();
        Ok(fs::read_to_string(format!("/proc/{id}/{file}"))?)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.kill();
    }
}

/// The CPU time of the whole machine since its boot.
pub struct MachineTicks {
    all: u64,
    /// The time of everything but this process and its children that have exited.
    others: u64,
}

impl MachineTicks {
    pub fn now() -> anyhow::Result<Self> {
        // cpu user nice system idle iowait irq softirq steal …
        let stat = fs::read_to_string("/proc/stat")?;
        let all = sum_of_words(&stat, 1, 8)?;
        let idle = sum_of_words(&stat, 4, 2)?;
        let own = sum_of_times(&fs::read_to_string("/proc/self/stat")?, 4)?;
        Ok(Self { all, others: all.saturating_sub(idle + own) })
    }

    /// Returns the share of the processors that other programs have used since this reading.
    pub fn percent_of_others_since(&self) -> anyhow::Result<f64> {
        let now = Self::now()?;
        Ok(100.0 * now.others.saturating_sub(self.others) as f64 / (now.all - self.all) as f64)
    }
}

/// Sums the first `count` of `utime`, `stime`, `cutime` and `cstime` in a `/proc/PID/stat` file.
fn sum_of_times(stat: &str, count: usize) -> anyhow::Result<u64> {
    // The name of the process comes first, and may contain anything.
    sum_of_words(stat.rsplit(')').next().unwrap_or_default(), 11, count)
}

fn sum_of_words(text: &str, first: usize, count: usize) -> anyhow::Result<u64> {
    text.split_whitespace().skip(first).take(count).map(|word| Ok(word.parse::<u64>()?)).sum()
}

/// Returns the number in a line such as `VmRSS: 1024 kB`.
pub fn number_of(text: &str, field: &str) -> anyhow::Result<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    sum_of_words(value.with_context(|| format!("Linux does not report {field}"))?, 0, 1)
}

/// Runs a program, and returns the first line of its output.
pub fn first_line(
    program: impl AsRef<OsStr>,
    args: &[impl AsRef<OsStr>],
) -> anyhow::Result<String> {
    let name = program.as_ref().display();
    let output =
        Command::new(&program).args(args).output().with_context(|| format!("cannot run {name}"))?;
    ensure!(
        output.status.success(),
        "{name} failed: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8(output.stdout)?.lines().next().unwrap_or_default().to_owned())
}

/// Returns distinct free addresses of the loopback interface.
pub fn free_addresses(count: usize) -> anyhow::Result<Vec<SocketAddr>> {
    let random = RandomState::new().hash_one(()) as usize;
    let ports = PORTS.cycle().skip(random % PORTS.len()).take(PORTS.len());
    let addresses = ports.map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    let free = addresses
        .filter(|address| TcpListener::bind(address).is_ok())
        .take(count)
        .collect::<Vec<_>>();
    ensure!(free.len() == count, "there are not enough free ports");
    Ok(free)
}
