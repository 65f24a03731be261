//! The last stage of a start: opens a node to its clients, once it can tell which access tokens are
//! valid (protocol T16).
//!
//! That may need a quorum, and so may take forever. The node is a full member meanwhile, which
//! votes, and can be removed or stopped. This stage is therefore one of its background tasks.

use std::future::ready;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::injected;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::cluster::NodeView;
use super::config::Config;
use super::credential_copy::CredentialCopy;
use crate::cluster::Cluster;
use crate::env::Env;
use crate::http::{ApiSlot, HttpApi};

/// The interval at which a waiting node updates its reason.
const REASON_PERIOD: Duration = Duration::from_millis(250);
const WAITING: &str = "this server needs a quorum to catch up with the cluster's credentials";
const DISK_FULL: &str =
    "this server's disk is full, so it cannot catch up with the cluster's credentials: make room";

/// An API that is complete, and the place where clients will find it.
pub(super) struct Opening {
    pub config: Arc<Config>,
    pub env: Env,
    pub view: Arc<NodeView>,
    pub api: HttpApi,
    pub api_slot: ApiSlot,
    pub unready_reason: watch::Sender<String>,
}

impl Opening {
    /// Installs the API, and then does the work of an open node until the task is aborted.
    pub async fn run(self) {
        let Self { config, env, view, api, api_slot, unready_reason } = self;
        let copy = view.credentials.copy.clone();

        let explaining = async {
            loop {
                let reason =
                    view.suspension().or_else(|| view.rejected()).or_else(|| view.joining());
                let otherwise = if view.cp.get().is_some() { WAITING } else { DISK_FULL };
                unready_reason.send_replace(reason.unwrap_or_else(|| otherwise.to_owned()));
                sleep(REASON_PERIOD).await;
            }
        };
        tokio::select! {
            biased;
            () = ready(()), if injected!(config.bugs, ForgetCredentials) => {}
            () = view.credentials.catch_up() => {}
            () = explaining => {}
        }
        if let Err(reason) = check_peer_port(&config, &copy) {
            return (env.fatal)(&reason);
        }

        // With a copy on its disk, a node that has served can do so again without a quorum.
        // `write_changes` repeats a write that fails.
        let _ = report_if_slow(copy.write(), &config.data, &unready_reason).await;
        copy.finish_start();

        // The reason for waiting is cleared last, so that a node never looks ready without its API.
        view.gossip.open_to_clients();
        let relaying = view.relay.serve(api.clone());
        api_slot.set(api);
        unready_reason.send_replace(String::new());

        tokio::join!(biased; relaying, copy.write_changes());
    }
}

/// Rejects a node whose credentials could be bypassed through its peer port.
pub(super) fn check_peer_port(config: &Config, credentials: &CredentialCopy) -> Result<(), String> {
    if !credentials.are_required() {
        return Ok(());
    }
    config.security.check_peer_port(config.peer)
}

/// Awaits a step that depends only on the disk in `data`. If the step is slow, reports that in the
/// log and at `/readyz`.
pub(super) async fn report_if_slow<T>(
    work: impl Future<Output = T>,
    data: &Path,
    unready_reason: &watch::Sender<String>,
) -> T {
    const REPORT_AFTER: Duration = Duration::from_secs(5);

    let mut work = pin!(work);
    if let Ok(output) = timeout(REPORT_AFTER, &mut work).await {
        return output;
    }

    // The step is never given up, because a large database and a hanging disk look the same.
    let reason = format!(
        "this server is still reading or writing {}: unless it holds a lot of data, check whether \
         that disk hangs",
        data.display()
    );
    tracing::warn!("{reason}");

    let previous_reason = unready_reason.send_replace(reason);
    let output = work.await;
    unready_reason.send_replace(previous_reason);
    output
}
