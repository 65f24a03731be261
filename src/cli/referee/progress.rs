//! Shows the progress of a comparison.

use std::convert::Infallible;
use std::io::IsTerminal;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};

/// A progress bar on a terminal, or one line per phase otherwise.
pub(super) struct Progress {
    bar: ProgressBar,
    length_ms: u64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Number of completed runs.
    done: u64,
    /// When the current run sent its first request.
    began: Option<Instant>,
}

impl Progress {
    pub(super) fn new(systems: usize, length_ms: u64) -> Self {
        let bar = ProgressBar::new(systems as u64 * length_ms);
        let style = ProgressStyle::with_template("{elapsed:>4} {bar:40} {percent:>3} %  {msg}");
        bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
        Self { bar, length_ms, state: Mutex::default() }
    }

    pub(super) fn tell(&self, system: &str, phase: &str) {
        let mut state = self.state.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        match phase {
            "calm" => state.began = Some(Instant::now()),
            "stopping" => *state = State { done: state.done + 1, began: None },
            _ => {}
        }
        let message = format!("{system}: {phase}");
        if !std::io::stderr().is_terminal() {
            eprintln!("{message}");
        }
        self.bar.set_message(message);
    }

    pub(super) async fn tick(&self) -> Infallible {
        loop {
            tokio::time::sleep(Duration::from_millis(100)).await;
            let state = self.state.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
            let run = state
                .began
                .map_or(0, |began| began.elapsed().as_millis() as u64)
                .min(self.length_ms);
            self.bar.set_position(state.done * self.length_ms + run);
        }
    }

    pub(super) fn finish(&self) {
        self.bar.finish_and_clear();
    }
}
