//! The signals that commands wait for or ignore. `lock` and `run` must forward signals to a child,
//! so they use the relay in [`super::program`] instead.

#![allow(unsafe_code)]

use tokio::signal::unix::{SignalKind, signal};

/// Waits for SIGINT or SIGTERM. The handlers are installed when the future is first polled.
pub(crate) async fn stop_signal() {
    let Ok(mut terminate) = signal(SignalKind::terminate()) else {
        let _ = tokio::signal::ctrl_c().await;
        return;
    };
    tokio::select! {
        _ = tokio::signal::ctrl_c() => {}
        _ = terminate.recv() => {}
    }
}

/// Ignores two signals that would kill a server or an agent in silence. A process that has files to
/// reload handles SIGHUP later. Without SIGXFSZ, a write beyond `ulimit -f` returns an error.
pub(crate) fn ignore_signals() {
    for signal in [libc::SIGHUP, libc::SIGXFSZ] {
        // SAFETY: no handler is installed.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
}
