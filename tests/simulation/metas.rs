//! A client that updates metadata during all faults, because the referee's workload does not.

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use quorate_api::Mode;
use quorate_client::Client;
use rand::seq::IndexedRandom;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, client_of};
use crate::machines::Process;

const GROUP: &str = "metas";
/// This is small, so that later updates do not mask an update that a node has missed.
const CHANGES_PER_MEMBER: u64 = 4;
const PERIOD: Duration = Duration::from_millis(400);
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(30);

pub struct MetaWriter {
    /// One for each node.
    clients: Arc<Vec<Client>>,
    task: JoinSet<()>,
}

impl MetaWriter {
    pub fn start(cluster: &Cluster, test: &Process, mode: Mode) -> Self {
        let clients: Vec<_> =
            cluster.urls().chunks(1).map(|url| client_of(url, test).with_mode(mode)).collect();
        let clients = Arc::new(clients);
        let mut task = JoinSet::new();
        let mut random = cluster.simulation.fork();
        let writers = clients.clone();
        task.spawn(async move {
            for change in 0.. {
                let member = format!("m{}", change / CHANGES_PER_MEMBER);
                let meta = format!(r#"{{"change":{change}}}"#);
                let _ = writers
                    .choose(&mut random)
                    .unwrap()
                    .join(GROUP, member)
                    .meta(meta)
                    .send()
                    .await;
                sleep(PERIOD).await;
            }
        });
        Self { clients, task }
    }

    /// Stops writing, and waits until all nodes list the same entries. No fault may be active.
    pub async fn check_agreement(mut self) -> anyhow::Result<()> {
        self.task.shutdown().await;
        let deadline = Instant::now() + AGREEMENT_TIMEOUT;
        loop {
            let mut lists = Vec::new();
            for client in self.clients.iter() {
                lists.push(quorate_client::Group::new(client, GROUP)?.members().await);
            }
            if lists.iter().all(|list| list.is_ok() && *list == lists[0]) {
                return Ok(());
            }
            let metas = lists
                .iter()
                .map(|list| list.as_ref().map(|all| Vec::from_iter(all.iter().map(|it| &it.meta))));
            ensure!(
                Instant::now() < deadline,
                "the nodes disagree on metadata: {:?}",
                metas.collect::<Vec<_>>()
            );
            sleep(PERIOD).await;
        }
    }
}
