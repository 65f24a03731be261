//! The resource usage of processes, as the kernel counts it.

use std::fs;
use std::iter::Sum;
use std::time::Duration;

/// The kernel's unit of processor time in `/proc`, whatever the machine's own tick is.
pub const TICKS_PER_SECOND: f64 = 100.0;

/// The processor time and the wake-ups of one or more processes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    pub cpu: Duration,
    /// How often a thread slept and was woken.
    pub wakeups: u64,
}

impl Usage {
    /// Returns the usage of a running process since its start.
    pub fn of(pid: u32) -> Self {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process runs");
        // The process's name comes first, and may contain anything.
        let fields = stat[stat.rfind(')').expect("it has a name") + 1..].split_whitespace().collect::<Vec<_>>();
        let ticks = |at: usize| fields[at].parse::<f64>().expect("a number");
        let cpu = Duration::from_secs_f64((ticks(11) + ticks(12)) / TICKS_PER_SECOND);
        let tasks = fs::read_dir(format!("/proc/{pid}/task")).expect("the process runs").flatten();
        let wakeups = tasks.filter_map(|task| {
            let status = fs::read_to_string(task.path().join("status")).ok()?;
            let line = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?;
            line.trim().parse::<u64>().ok()
        });
        Self { cpu, wakeups: wakeups.sum() }
    }

    /// Returns the usage since `before`. The wake-ups of threads that have exited are not counted.
    pub fn since(self, before: Self) -> Self {
        Self { cpu: self.cpu - before.cpu, wakeups: self.wakeups.saturating_sub(before.wakeups) }
    }
}

impl Sum for Usage {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, one| Self { cpu: sum.cpu + one.cpu, wakeups: sum.wakeups + one.wakeups })
    }
}
