//! A new incarnation serves nobody until it has its peers' state, or has waited for as long as
//! protocol A13 says.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};
use quorate_api::NodeId;
use quorate_gossip::insight::{DialProgress, Observation};
use quorate_gossip::{Message, VersionVector};

use super::{Check, Context};

/// The id of the read that only a peer that has finished starting responds to.
const STARTUP_READ: u64 = u64::MAX;
const RESPONSE_TIMEOUT_MS: u64 = 7_000;
const PROGRESS_TIMEOUT_MS: u64 = 2_000;

#[derive(Default)]
pub struct Startup {
    /// Until when each peer whose process exists can still be expected to provide a state.
    expected_until_ms: BTreeMap<NodeId, u64>,
    /// The peers that have said that they serve, and the vectors with which they have said it.
    serving: BTreeSet<NodeId>,
    states: Vec<VersionVector>,
    /// The peers that have sent all that they have, or have refused a connection.
    finished: BTreeSet<NodeId>,
    /// The sender of a page in this step, and when a page last made a pull advance.
    page_from: Option<NodeId>,
    progress_ms: u64,
}

impl Check for Startup {
    fn observe(&mut self, at: &Context, observation: &Observation) -> Result<()> {
        match observation {
            Observation::Started => return self.check_start(at),
            _ if at.node.is_serving => {}
            Observation::Executing(..)
            | Observation::KeepingAlive(_)
            | Observation::Queried { .. } => {
                bail!("serves a request while it is starting (protocol A13)");
            }
            Observation::Stepping(_) => self.page_from = None,
            Observation::Dialled(node, DialProgress::Accepted)
            | Observation::Received(node, Message::Ping(_)) => {
                self.expected_until_ms.entry(*node).or_insert(RESPONSE_TIMEOUT_MS);
            }
            Observation::Dialled(node, DialProgress::Failed) => {
                self.expected_until_ms.remove(node);
                self.serving.remove(node);
                self.finished.insert(*node);
            }
            Observation::Received(node, message) => self.receive(at, *node, message),
            _ => {}
        }
        Ok(())
    }

    fn observe_sent(&mut self, at: &Context, to: NodeId, message: &Message) -> Result<()> {
        match message {
            _ if at.node.is_serving => {}
            Message::Applied { read: Some(_), .. } => {
                bail!("responds to a quorum read of node {to} while it is starting (protocol A8)");
            }
            Message::Pull { .. } if self.page_from == Some(to) && !self.finished.contains(&to) => {
                self.progress_ms = at.node.now_ms;
            }
            _ => {}
        }
        Ok(())
    }
}

impl Startup {
    fn receive(&mut self, at: &Context, from: NodeId, message: &Message) {
        match message {
            Message::Applied { read: Some(STARTUP_READ), version, .. } => {
                self.serving.insert(from);
                self.states.push(version.clone());
                self.expected_until_ms.insert(from, at.node.now_ms + RESPONSE_TIMEOUT_MS);
            }
            // This peer is starting too.
            Message::Applied { read: None, .. } if !self.serving.contains(&from) => {
                self.expected_until_ms.insert(from, 0);
            }
            Message::Operations(page) if !page.more => _ = self.finished.insert(from),
            Message::Operations(_) | Message::State(_) => self.page_from = Some(from),
            _ => {}
        }
    }

    fn check_start(&self, at: &Context) -> Result<()> {
        let now_ms = at.node.now_ms;
        let has_state = self.states.iter().any(|state| at.table.version().covers_all(state));
        for (peer, until_ms) in &self.expected_until_ms {
            ensure!(
                has_state || now_ms >= *until_ms,
                "serves without the state of node {peer}, which runs (protocol A13)"
            );
        }
        for peer in at.node.members().map(|peer| peer.node) {
            ensure!(
                self.finished.contains(&peer) || now_ms >= self.progress_ms + PROGRESS_TIMEOUT_MS,
                "serves without having waited 2 s for the state of node {peer} (protocol A13)"
            );
        }
        Ok(())
    }
}
