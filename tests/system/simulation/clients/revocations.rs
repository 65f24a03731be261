//! An admin who keeps creating and revoking access tokens, and checks what each server makes of
//! them (protocol T16).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::NodeId;
use quorate_server::TokenHash;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::credentials::{ADMIN, access_token, authorization};
use crate::scenarios::nodes::send_request;

const PERIOD: Duration = Duration::from_millis(500);
/// The number of probes between two changes.
const PROBES: usize = 4;
const PROBE_TIMEOUT: Duration = Duration::from_millis(800);
const CHANGE_TIMEOUT: Duration = Duration::from_secs(6);
/// A credential that is never revoked. The others are valid for less time than a restart takes.
const LASTING: &str = "lasting";

/// Changes the credentials until it is dropped.
pub struct Revocations {
    _task: JoinSet<()>,
}

struct Admin {
    cluster: Arc<Cluster>,
    /// The latest revoked credential that each server has confirmed, and must never accept again.
    revoked: Vec<(NodeId, String)>,
    /// The servers that have confirmed [`LASTING`], and must never reject it.
    have_lasting: BTreeSet<NodeId>,
}

impl Revocations {
    pub fn start(cluster: &Arc<Cluster>) -> Self {
        let admin =
            Admin { cluster: cluster.clone(), revoked: Vec::new(), have_lasting: BTreeSet::new() };
        let mut task = JoinSet::new();
        task.spawn(admin.run());
        Self { _task: task }
    }
}

impl Admin {
    async fn run(mut self) {
        let token = |name: &str, permissions: Value| {
            let sha256 = TokenHash::of(access_token(name).as_bytes()).to_hex();
            json!({ "name": name, "sha256": sha256, "permissions": permissions })
        };

        for number in 0.. {
            // The cluster's first change needs an admin, and repeating it does no harm.
            let name = format!("rotated-{number}");
            let admin = token(ADMIN, json!({ "write": [""], "admin": true }));
            let [lasting, rotated] = [LASTING, &name].map(|name| token(name, json!({})));
            let tokens = json!({ "tokens": [admin, lasting, rotated] });
            let accepting = self.change("POST /v1/credentials", &tokens.to_string()).await;
            self.have_lasting.extend(&accepting);
            self.probe(accepting.iter().map(|server| (*server, name.clone())).collect()).await;

            let rejecting = self.change(&format!("DELETE /v1/credentials/{name}"), "").await;
            self.revoked.retain(|(server, _)| !rejecting.contains(server));
            self.revoked.extend(rejecting.into_iter().map(|server| (server, name.clone())));
            self.probe(Vec::new()).await;
        }
    }

    /// Sends a change to the leader, and returns the servers that have confirmed it.
    async fn change(&self, line: &str, body: &str) -> BTreeSet<NodeId> {
        let nodes = &self.cluster.nodes;
        let Some(leader) = self.cluster.leader().map(|leader| &nodes[&leader]) else {
            return BTreeSet::new();
        };
        let members = leader.insight().map(|it| it.membership.records()).unwrap_or_default();

        let line = format!("{line}?timeout_ms=5000");
        let header = authorization(ADMIN);
        let sending = send_request(&self.cluster.test, &leader.machine, &line, &header, body);
        let response = timeout(CHANGE_TIMEOUT, sending).await.ok().flatten();
        let Some(body) = response.filter(|it| it.status == 200).map(|it| it.json()) else {
            return BTreeSet::new();
        };

        self.cluster.test.machine().note(&format!("CHANGED THE CREDENTIALS by {line}: {body}"));
        let unconfirmed = body["unconfirmed"].as_array().unwrap();
        let confirmed =
            members.into_iter().filter(|(_, it)| !unconfirmed.contains(&json!(it.name)));
        confirmed.filter_map(|(member, _)| self.cluster.node_of(member)).collect()
    }

    /// Checks for a while that no server accepts what it has revoked, or rejects a `valid` token.
    async fn probe(&self, mut valid: Vec<(NodeId, String)>) {
        valid.extend(self.have_lasting.iter().map(|server| (*server, LASTING.to_owned())));

        let expect_other_than = async |wrong: u16, (server, name): &(NodeId, String)| {
            let header = authorization(name);
            let machine = &self.cluster.nodes[server].machine;
            let sending =
                send_request(&self.cluster.test, machine, "GET /v1/credential", &header, "");
            let status = timeout(PROBE_TIMEOUT, sending).await.ok().flatten().map(|it| it.status);
            assert_ne!(status, Some(wrong), "server {server} is wrong about {name} (protocol T16)");
        };

        for _ in 0..PROBES {
            let valid = valid.iter().map(|case| expect_other_than(401, case));
            let revoked = self.revoked.iter().map(|case| expect_other_than(200, case));
            join_all(valid.chain(revoked)).await;
            sleep(PERIOD).await;
        }
    }
}
