//! The trace of a run: a readable log, and a digest for checking that two runs are identical.

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use super::activity::{Activity, Step};
use super::lock;

/// The record of a run. Clones share it.
#[derive(Clone, Default)]
pub struct Trace(Arc<Mutex<Record>>);

#[derive(Default)]
struct Record {
    now_ms: u64,
    /// The machine whose turn it is.
    machine: Arc<str>,
    lines: Vec<String>,
    digest: u64,
    step: Step,
}

impl Trace {
    pub fn begin_turn(&self, now_ms: u64, machine: &Arc<str>) {
        let mut record = lock(&self.0);
        record.now_ms = now_ms;
        record.machine = machine.clone();
    }

    /// Adds a line about a machine. The line ends with the current digest, so that comparing two
    /// traces shows where the runs diverge.
    pub fn note(&self, machine: &str, text: &str) {
        let mut record = lock(&self.0);
        let line = format!(
            "{:8.3} {machine:<9} {text} [{:04x}]",
            record.now_ms as f64 / 1e3,
            record.digest >> 48
        );
        record.lines.push(line);
    }

    /// Returns whether a line about a machine has this text.
    pub fn contains(&self, machine: &str, text: &str) -> bool {
        let name = format!("{machine:<9} ");
        lock(&self.0).lines.iter().any(|line| {
            line.trim_start()
                .split_once(' ')
                .is_some_and(|(_, rest)| rest.starts_with(&name) && rest.contains(text))
        })
    }

    /// Adds bytes that were sent or written to the digest, with their place and time.
    pub fn add_bytes(&self, place: u64, bytes: &[u8]) {
        let mut record = lock(&self.0);
        for number in [record.now_ms, place, crc32c::crc32c(bytes).into()] {
            record.digest =
                (record.digest.rotate_left(23) ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        }
    }

    pub fn add_activity(&self, machine: IpAddr, activity: Activity) {
        lock(&self.0).step.activities.push((machine, activity));
    }

    /// Tells the checks to look at the state of the machines and of the network again.
    pub fn mark_change(&self) {
        lock(&self.0).step.has_changed_machines = true;
    }

    /// Returns what has happened since the last call.
    pub fn take_step(&self) -> Step {
        std::mem::take(&mut lock(&self.0).step)
    }

    /// Returns the lines and the digest.
    pub fn finish(&self) -> (Vec<String>, u64) {
        let mut record = lock(&self.0);
        (std::mem::take(&mut record.lines), record.digest)
    }
}

/// Receives the log of the currently running process, one line per write.
impl io::Write for Trace {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let machine = lock(&self.0).machine.clone();
        self.note(&machine, String::from_utf8_lossy(line).trim());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
