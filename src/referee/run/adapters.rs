//! Watches the *adapters* of a system, which are the programs that translate between the referee
//! and the system's servers.
//!
//! To a client, an adapter that is short of CPU time looks like a server that is unavailable. Only
//! an *echo*, which is a request that the adapter handles by itself, tells the two apart. A missed
//! echo is recorded as a *stall*: a time that is not held against the system.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::NodeId;
use tokio::time::sleep;

use super::workload::context::RunContext;
use crate::shared::facts::{Fact, FactKind};
use crate::shared::history::Operation;

/// The pause between two rounds of echoes.
const PERIOD: Duration = Duration::from_millis(125);
/// An echo may take this many periods, which is half of the usual request timeout.
const PERIODS_MAX: u32 = 4;

#[derive(Default)]
pub struct AdapterMonitor {
    /// The shortest round trip so far, which estimates the latency that an adapter adds.
    fastest_echo: Option<Duration>,
}

enum EchoOutcome {
    Responded(Duration),
    Missed,
    /// The node has no adapter, or a fault may have stopped it.
    Skipped,
}

impl AdapterMonitor {
    /// Records each period in which some adapter does not respond as a stall, so that no time limit
    /// counts that period. The stall may hide a real outage, so the run can no longer pass.
    pub async fn watch(&mut self, run: &RunContext) -> ! {
        loop {
            let since = run.now().as_nanos() as u64;
            sleep(PERIOD).await;

            let echoes = run.live_nodes().into_iter().map(|node| echo(run, node));
            let mut has_stalled = false;
            for outcome in join_all(echoes).await {
                match outcome {
                    EchoOutcome::Responded(time) => {
                        self.fastest_echo = Some(self.fastest_echo.unwrap_or(time).min(time));
                    }
                    EchoOutcome::Missed => has_stalled = true,
                    EchoOutcome::Skipped => {}
                }
            }

            if has_stalled {
                run.recorder.nemesis(Operation::Stall { since });
                run.doubts().insert(format!(
                    "an adapter did not respond to \"echo\" within {} ms, which counts as a stall \
                     of the machine. Lower --rate, and check that the adapter handles requests \
                     concurrently",
                    (PERIOD * PERIODS_MAX).as_millis()
                ));
            }
        }
    }

    /// Returns the latency that the adapters add to each request, if the system has adapters.
    pub fn latency(&self) -> Option<Fact> {
        let ms = self.fastest_echo?.as_secs_f64() * 1e3;
        Some(Fact::of(FactKind::AdapterTime, format!("at least {ms:.2} ms")))
    }
}

async fn echo(run: &RunContext, node: NodeId) -> EchoOutcome {
    let faults = run.fault_began.subscribe();

    // A stall of the whole machine uses up only one of these periods, however long it lasts.
    let timeout = async {
        for _ in 0..PERIODS_MAX {
            sleep(PERIOD).await;
        }
    };
    tokio::select! {
        biased;
        response = run.running.echo(node) => match response {
            Some(time) => return EchoOutcome::Responded(time),
            None => return EchoOutcome::Skipped,
        },
        () = timeout => {}
    }

    // Faults stop an adapter together with its server, and a short one may already be over.
    let has_fault_begun = faults.has_changed().unwrap_or(true);
    if has_fault_begun || !run.active_faults().is_up(node) {
        return EchoOutcome::Skipped;
    }
    EchoOutcome::Missed
}
