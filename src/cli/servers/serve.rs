//! `quorate serve`: runs one node.

#![allow(unsafe_code)]
#![deny(clippy::print_stderr, clippy::print_stdout)]

use anyhow::bail;
use clap::Args;
use quorate_server::{
    Config, Env, LogFormat, RunningNode, STDERR, STDOUT, ServeArgs, end_process_on_panic,
};
use tokio::io::AsyncReadExt;

use super::health::HealthArgs;
use super::systemd::{self, Readiness, SystemdArgs};
use crate::cli::{Exit, logging};

#[derive(Args, Debug)]
pub(crate) struct ServeCommand {
    #[command(flatten)]
    pub node: ServeArgs,
    #[command(flatten)]
    systemd: SystemdArgs,
}

/// The error of a node that was removed from its cluster, with a message for the operator.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct RemovedError(String);

/// Ignores two signals that would kill this process in silence. A node that has files to reload
/// handles SIGHUP later, and without SIGXFSZ, a write beyond `ulimit -f` returns an error.
pub(crate) fn ignore_signals() {
    for signal in [libc::SIGHUP, libc::SIGXFSZ] {
        // SAFETY: no handler is installed.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
}

/// Runs a node until SIGINT or SIGTERM, or until it is removed from its cluster.
pub(crate) fn run(command: ServeCommand) -> anyhow::Result<Exit> {
    let ready_timeout = command.systemd.ready_timeout();
    let args = command.node;
    let health = HealthArgs::of_node(&args);
    let idle_when_removed = args.idle_when_removed;
    let log_format = args.log_format;
    let config = match Config::try_from(args) {
        Ok(config) => config,
        Err(reason) => return Ok(crate::cli::usage(&reason.to_string())),
    };
    end_process_on_panic();
    raise_descriptor_limit();
    crate::cli::keep_files_private();
    let runtime = crate::cli::runtime()?;
    let done = runtime.block_on(async {
        let exit_with_stdin = config.exit_with_stdin;
        let drain = config.drain;
        for warning in config.warnings() {
            match log_format {
                LogFormat::Text => STDERR.line(&format!("warning: {warning}")),
                LogFormat::Json => tracing::warn!(target: logging::CONFIGURATION, "{warning}"),
            }
        }
        // Reading the data and finding the cluster get their own, longer timeout, because a node
        // that replaces its former self waits for 10 s.
        let reporting = async {
            let check = async || Readiness::NotReady(health.waiting_reason().await);
            systemd::report_start(2 * ready_timeout, check).await;
            std::future::pending().await
        };
        // This may take a long time, because a cluster bootstraps only after all its nodes have
        // started.
        let node = tokio::select! {
            biased;
            node = RunningNode::start(config, Env::system()) => match node {
                Err(error) if error.is_removed() => bail!(RemovedError(error.to_string())),
                node => node?,
            },
            () = stop_signal() => return Ok(Exit::Yes),
            () = stdin_ended(), if exit_with_stdin => return Ok(Exit::Yes),
            never = reporting => never,
        };
        if cfg!(debug_assertions) {
            tracing::warn!(
                target: "quorate::debug_build",
                "this is a debug build, which is many times slower than a release build: build \
                 with --release for production or benchmarks"
            );
        }
        STDOUT.line(&node.greeting());
        let joining = async {
            STDOUT.line(&node.joined().await);
            std::future::pending().await
        };
        let reporting = async {
            let check = async || {
                node.check_ready().await.map_or_else(Readiness::NotReady, |()| Readiness::Ready)
            };
            systemd::report_start(ready_timeout, check).await;
            std::future::pending().await
        };
        let failed = tokio::select! {
            () = stop_signal() => None,
            () = stdin_ended(), if exit_with_stdin => None,
            reason = node.removed() => Some(anyhow::Error::from(RemovedError(reason))),
            never = joining => never,
            never = reporting => never,
        };
        if failed.is_none() {
            systemd::report_stop(drain);
            // A second signal skips the drain.
            tokio::select! {
                () = node.drain(drain) => {}
                () = stop_signal() => {}
            }
        }
        node.stop().await;
        match failed {
            None => Ok(Exit::Yes),
            Some(reason) => Err(reason),
        }
    });
    let done = match done {
        Err(error) if error.is::<RemovedError>() => {
            STDERR.line(&format!("quorate: {error}"));
            if idle_when_removed {
                systemd::report_failed_start();
                runtime.block_on(stop_signal());
            }
            Ok(Exit::Removed)
        }
        other => other,
    };
    // Otherwise the runtime would wait for the thread that still reads standard input.
    runtime.shutdown_background();
    done
}

/// Raises the soft limit of open files to the hard limit. The soft limit is often 1,024, and a node
/// can have more connections than that.
pub(crate) fn raise_descriptor_limit() {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(e) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!("cannot raise the limit of open files: {e}");
    }
}

/// Waits for SIGINT or SIGTERM.
pub(crate) async fn stop_signal() {
    use tokio::signal::unix::{SignalKind, signal};
    match signal(SignalKind::terminate()) {
        Ok(mut terminate) => {
            tokio::select! {
                _ = tokio::signal::ctrl_c() => {}
                _ = terminate.recv() => {}
            }
        }
        Err(_) => {
            let _ = tokio::signal::ctrl_c().await;
        }
    }
}

/// Waits until standard input is closed. If it is a pipe from the parent process, this detects the
/// parent's exit, even after SIGKILL.
async fn stdin_ended() {
    let mut stdin = tokio::io::stdin();
    let mut ignored = [0; 64];
    while matches!(stdin.read(&mut ignored).await, Ok(1..)) {}
}
