//! Shows the progress of a comparison.
//!
//! The systems run one after another, each for the length of the fault plan. The bar measures that
//! time in milliseconds, and stands still while a system starts or stops. Beside the bar stands
//! the name of the current [`RunPhase`].

use std::convert::Infallible;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;
use quorate_referee::RunPhase;

const REDRAW_PERIOD: Duration = Duration::from_millis(100);

/// A progress bar on a terminal, or one line per phase otherwise.
pub(super) struct Progress {
    bar: ProgressBar,
    /// The length of one system's run, in milliseconds.
    run_length_ms: u64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    completed_runs: u64,
    /// The start of the current run's requests, or `None` between runs.
    run_began: Option<Instant>,
}

impl Progress {
    pub(super) fn new(systems: usize, run_length_ms: u64) -> Self {
        let bar = ProgressBar::new(systems as u64 * run_length_ms);
        let style = ProgressStyle::with_template("{elapsed:>4} {bar:40} {percent:>3} %  {msg}");
        bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
        Self { bar, run_length_ms, state: Mutex::default() }
    }

    /// Records and shows that a system has entered a phase.
    pub(super) fn on_phase(&self, system: &str, phase: RunPhase) {
        let mut state = self.state.lock();
        match phase {
            RunPhase::Calm => state.run_began = Some(Instant::now()),
            RunPhase::Stopping => {
                state.completed_runs += 1;
                state.run_began = None;
            }
            _ => {}
        }

        self.show(format!("{system}: {phase}"));
    }

    /// Says what the comparison is doing now.
    pub(super) fn show(&self, message: String) {
        // Without a terminal, the bar hides itself.
        if !std::io::stderr().is_terminal() {
            eprintln!("{message}");
        }
        self.bar.set_message(message);
    }

    /// Advances the bar with the clock, until the future is dropped.
    pub(super) async fn advance_forever(&self) -> Infallible {
        loop {
            tokio::time::sleep(REDRAW_PERIOD).await;
            let state = self.state.lock();
            let completed_ms = state.completed_runs * self.run_length_ms;
            let current_ms = state.run_began.map_or(0, |began| began.elapsed().as_millis() as u64);
            self.bar.set_position(completed_ms + current_ms.min(self.run_length_ms));
        }
    }

    /// Removes the bar from the terminal.
    pub(super) fn finish(&self) {
        self.bar.finish_and_clear();
    }
}
