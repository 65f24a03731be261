//! A workload that uses the whole HTTP API during all faults. The rules judge its responses.
//!
//! - [`requests`]: random requests, generated from `/openapi.json`
//! - [`copies`]: watchers that fall behind, and whose copies are compared

mod copies;
mod requests;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_api::{Mode, NodeId};
use rand::seq::IteratorRandom;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::copies::Copies;
pub use self::requests::unsent_features;
use self::requests::{ApiRequest, RequestSource};
use crate::cluster::{Cluster, REQUEST_TIMEOUT};
use crate::machines::{Process, lock};
use crate::scenarios::nodes::send_request;

/// The beginning of all names and groups of this workload.
const PREFIX: &str = "api";
const PERIOD: Duration = Duration::from_millis(150);

pub struct ApiWorkload {
    source: Arc<Mutex<RequestSource>>,
    copies: Copies,
    task: JoinSet<()>,
}

impl ApiWorkload {
    pub fn start(cluster: &Arc<Cluster>, test: &Process, mode: Mode) -> Self {
        let source = Arc::new(Mutex::new(RequestSource::new(mode, cluster.simulation.fork())));
        let mut task = JoinSet::new();
        task.spawn(send_all(cluster.clone(), test.clone(), source.clone()));
        Self { source, copies: Copies::start(cluster, test, mode), task }
    }

    /// Stops the requests, and waits until all servers and watchers agree. No fault may be active.
    /// Returns the features of the API that a server has accepted.
    pub async fn finish(mut self) -> anyhow::Result<BTreeSet<String>> {
        self.task.shutdown().await;
        self.copies.check_agreement().await?;
        Ok(lock(&self.source).accepted.clone())
    }
}

async fn send_all(cluster: Arc<Cluster>, test: Process, source: Arc<Mutex<RequestSource>>) {
    let mut random = cluster.simulation.fork();
    let mut requests = JoinSet::new();
    loop {
        // Of two servers, prefer the one that lags, because its mistakes are visible.
        let servers = [(); 2].map(|()| *cluster.nodes.keys().choose(&mut random).unwrap());
        let applied = |id: &NodeId| cluster.nodes[id].insight().map(|insight| insight.applied);
        let server = servers.into_iter().min_by_key(applied).unwrap();
        requests.spawn(send_one(cluster.clone(), test.clone(), server, source.clone()));
        sleep(PERIOD).await;
        while requests.try_join_next().is_some() {}
    }
}

async fn send_one(
    cluster: Arc<Cluster>,
    test: Process,
    server: NodeId,
    source: Arc<Mutex<RequestSource>>,
) {
    let request = lock(&source).draw();
    let ApiRequest { line, headers, body, .. } = &request;
    let sending = send_request(&test, &cluster.nodes[&server].machine, line, headers, body);
    let Ok(Some(response)) = timeout(REQUEST_TIMEOUT, sending).await else { return };

    let json = serde_json::from_str(&response.body).unwrap_or_default();
    lock(&source).learn(&request, response.status, &json);
}
