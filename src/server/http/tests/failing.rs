//! A registry that fails or hangs must never look empty. Each route reports the failure by the
//! deadline, with a status that proxies and generic clients understand.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use quorate_api::{
    Action, ApStatus, ClusterStatus, ConflictRecord, CpStatus, CredentialListBody, DiskStatus,
    Entry, FailureReason, Faults, Holder, KeepAliveReply, Mode, Name, NodeId, Outcome, Query,
    QueryResult, Recipient, RecordId, RegistryUsage, RejectedStatus, Rejection, Reply, Revision,
    Token, WatchRequest,
};
use test_support::own_process::in_own_process;
use test_support::raw;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::support::{
    Scripted, Server, backends, is_only_in_cp, reference, state, state_of, valid_body,
};
use crate::cluster::{
    Backup, Cluster, CredentialChangeResult, MembershipChange, MembershipOutcome,
    MembershipRejection,
};
use crate::credentials::CredentialChange;
use crate::http::HttpConfig;
use crate::messages::{InboxReader, Messaging};
use crate::registry::{
    CommandFailure, CommandOptions, KeepAlive, QueryFailure, QueryOptions, Registry, WatchFailure,
    WatchStream,
};
use crate::service::Backends;

/// Routes that make no fallible call to a registry, to messaging or to the cluster.
const CANNOT_FAIL: [(&str, &str); 11] = [
    ("GET", "/livez"),
    ("GET", "/metrics"),
    ("GET", "/v1/cluster"),
    ("PUT", "/v1/cluster/backup"),
    ("GET", "/v1/credential"),
    ("GET", "/v1/faults"),
    ("PUT", "/v1/faults"),
    ("DELETE", "/v1/faults"),
    ("GET", "/v1/faults/probe"),
    ("GET", "/v1/{mode}/inbox/{owner}"),
    ("GET", "/v1/{mode}/streams/{stream}"),
];

/// Fails for this reason, or never responds.
/// A registry, messaging and cluster that fail in every operation.
#[derive(Clone)]
struct Broken {
    mode: Mode,
    /// The reason for every failure. With `None`, the operations hang instead.
    reason: Option<FailureReason>,
}

impl Broken {
    /// Returns the reason for the failure, or hangs if there is none.
    async fn reason(&self) -> FailureReason {
        match &self.reason {
            Some(reason) => reason.clone(),
            None => std::future::pending().await,
        }
    }

    /// Returns the failure for commands, some of which may have been applied.
    async fn failure(&self) -> CommandFailure {
        match self.reason().await {
            reason @ (FailureReason::Timeout | FailureReason::Internal(_)) => {
                CommandFailure::Unknown(reason)
            }
            reason => CommandFailure::NotApplied(reason),
        }
    }
}

#[async_trait]
impl Registry for Broken {
    fn mode(&self) -> Mode {
        self.mode
    }

    async fn execute(
        &self,
        _: Action,
        _: &CommandOptions,
    ) -> Result<Reply<Outcome>, CommandFailure> {
        Err(self.failure().await)
    }

    async fn query(&self, _: Query, _: &QueryOptions) -> Result<Reply<QueryResult>, QueryFailure> {
        Err(QueryFailure(self.reason().await))
    }

    async fn look_up(
        &self,
        _: &[Name],
        _: &QueryOptions,
    ) -> Result<Reply<Vec<Option<Entry>>>, QueryFailure> {
        Err(QueryFailure(self.reason().await))
    }

    async fn history(
        &self,
        _: &Name,
        _: &QueryOptions,
    ) -> Result<Reply<quorate_api::NameHistory>, QueryFailure> {
        Err(QueryFailure(self.reason().await))
    }

    async fn describe(
        &self,
        _: &Name,
        _: &quorate_table::DescribedParts,
        _: &QueryOptions,
    ) -> Result<Reply<quorate_api::DescriptionBody>, QueryFailure> {
        Err(QueryFailure(self.reason().await))
    }

    async fn batch(
        &self,
        _: Vec<Action>,
        _: &CommandOptions,
    ) -> Result<Reply<Vec<Outcome>>, CommandFailure> {
        Err(self.failure().await)
    }

    async fn keep_alive(
        &self,
        _: KeepAlive,
        _: &CommandOptions,
    ) -> Result<Reply<Vec<Result<KeepAliveReply, Rejection>>>, CommandFailure> {
        Err(self.failure().await)
    }

    async fn watch(
        &self,
        _: WatchRequest,
        _: Instant,
    ) -> Result<Box<dyn WatchStream>, WatchFailure> {
        Err(WatchFailure::Failed(self.reason().await))
    }

    fn has_ended(&self, _: &Holder, _: Token) -> bool {
        false
    }

    async fn ready(&self, _: Instant) -> Result<(), FailureReason> {
        Err(self.reason().await)
    }
}

#[async_trait]
impl Messaging for Broken {
    async fn send(
        &self,
        _: Mode,
        _: Recipient,
        _: Arc<str>,
        _: Option<quorate_table::Admission>,
        _: Instant,
    ) -> Result<Reply<Option<u64>>, CommandFailure> {
        Err(self.failure().await)
    }

    fn open(&self, _: Mode, _: &str) -> InboxReader {
        InboxReader::new().0
    }
}

#[async_trait]
impl Cluster for Broken {
    fn status(&self) -> ClusterStatus {
        ClusterStatus {
            cluster: "broken".to_owned(),
            node: 1,
            release: "0".to_owned(),
            cluster_version: 1,
            leader: None,
            quorum: true,
            failure_tolerance: None,
            broken_links: Vec::new(),
            failed_reloads: Vec::new(),
            suspended: None,
            term: 0,
            applied: 0,
            committed: 0,
            cp: CpStatus::default(),
            ap: ApStatus::default(),
            disk: DiskStatus::default(),
            memory: quorate_api::MemoryStatus::default(),
            nodes: Vec::new(),
            rejected: RejectedStatus::default(),
            settings: None,
            table_limits: Vec::new(),
        }
    }

    async fn check_self(&self) -> Result<quorate_api::SelfCheckBody, FailureReason> {
        Err(self.reason().await)
    }

    async fn relay(
        &self,
        _: NodeId,
        _: &str,
        _: Instant,
    ) -> Result<quorate_api::RelayedBody, FailureReason> {
        Err(self.reason().await)
    }

    async fn change(
        &self,
        _: MembershipChange,
        _: &CommandOptions,
    ) -> Result<Result<MembershipOutcome, MembershipRejection>, CommandFailure> {
        Err(self.failure().await)
    }

    async fn usage(&self, _: Mode, _: Instant) -> Result<RegistryUsage, FailureReason> {
        Err(self.reason().await)
    }

    async fn take_snapshot(&self, _: Instant) -> Result<u64, FailureReason> {
        Err(self.reason().await)
    }

    async fn change_credentials(
        &self,
        _: CredentialChange,
        _: Box<dyn FnOnce() -> bool + Send>,
        _: Instant,
    ) -> CredentialChangeResult {
        Err(self.failure().await)
    }

    async fn list_credentials(&self, _: Instant) -> Result<CredentialListBody, FailureReason> {
        Err(self.reason().await)
    }

    async fn backup(&self, _: Instant) -> Result<Backup, FailureReason> {
        Err(self.reason().await)
    }

    // These two methods are synchronous, so they cannot hang.
    fn conflicts(
        &self,
        _: Option<&RecordId>,
        _: usize,
    ) -> Result<Vec<ConflictRecord>, FailureReason> {
        Err(self.reason.clone().unwrap_or(FailureReason::Starting))
    }

    fn acknowledge_conflict(&self, _: &RecordId) -> Result<bool, FailureReason> {
        Err(self.reason.clone().unwrap_or(FailureReason::Starting))
    }

    fn faults(&self) -> Option<Faults> {
        None
    }

    fn set_faults(&self, _: Faults) -> bool {
        false
    }

    async fn probe(&self, _: Instant) -> BTreeMap<NodeId, bool> {
        BTreeMap::new()
    }
}

/// Returns the state of a server whose backends all fail for this reason, or hang if it is `None`.
fn broken(reason: Option<FailureReason>) -> HttpConfig {
    let backend = |mode| Arc::new(Broken { mode, reason: reason.clone() });
    state_of(Backends {
        messages: backend(Mode::Cp),
        cluster: backend(Mode::Cp),
        ..backends(backend(Mode::Cp), backend(Mode::Ap))
    })
}

/// A route in one mode, with a URL that reaches it.
struct SampleRequest {
    method: String,
    /// The path template, as in `/openapi.json`.
    path: String,
    url: String,
}

/// Returns a URL for a path template, in which most parameters have the value 1.
fn sample_url(path: &str, mode: &str) -> String {
    let mut url = path.replace("{mode}", mode).replace("tokens/{id}", "tokens/0123456789ab");
    for parameter in
        ["{id}", "{name}", "{group}", "{member}", "{owner}", "{credential}", "{semaphore}"]
    {
        url = url.replace(parameter, "1");
    }

    if path == "/v1/{mode}/watch" {
        url.push_str("?name=a");
    }
    url
}

/// Returns a request for every described route that may fail, in both modes.
async fn routes() -> Vec<SampleRequest> {
    let server = Server::start(reference()).await;
    let described = raw::send(server.addr, "GET", "/openapi.json", &[], b"").await.json();

    let mut routes = Vec::new();
    let mut exempt = CANNOT_FAIL.to_vec();
    for (path, item) in described["paths"].as_object().unwrap() {
        for method in item.as_object().unwrap().keys().filter(|key| *key != "parameters") {
            let method = method.to_uppercase();
            let route = (method.as_str(), path.as_str());
            if let Some(index) = exempt.iter().position(|exempt| *exempt == route) {
                exempt.remove(index);
                continue;
            }

            let has_modes = path.contains("{mode}") && !is_only_in_cp(path);
            let modes: &[&str] = if has_modes { &["cp", "ap"] } else { &["cp"] };
            for mode in modes {
                let url = sample_url(path, mode);
                routes.push(SampleRequest { method: method.clone(), path: path.clone(), url });
            }
        }
    }

    // A stale exemption or an almost empty list would make the tests prove less than they claim.
    assert!(exempt.is_empty(), "there are no such routes: {exempt:?}");
    assert!(routes.len() > 40, "{}", routes.len());
    routes
}

/// Empty lists after an error, errors inside a 200, redirects that turn a PUT into a GET: in other
/// registries, each of these has made a failure look like success.
#[tokio::test]
async fn no_route_passes_a_failure_off_as_an_empty_response_or_a_success() {
    let routes = routes().await;
    let behind = FailureReason::Behind { applied: Revision::Cp(1) };
    let reasons = [
        (FailureReason::NoLeader, 503, "no_leader"),
        (FailureReason::NoQuorum, 503, "no_quorum"),
        (FailureReason::Starting, 503, "starting"),
        (behind, 503, "behind"),
        (FailureReason::Overloaded, 429, "overloaded"),
        (FailureReason::Timeout, 504, "timeout"),
        (FailureReason::Internal("it broke".to_owned()), 500, "internal"),
    ];

    for (reason, status, code) in reasons {
        let server = Server::start(broken(Some(reason))).await;
        for SampleRequest { method, path, url } in &routes {
            let response =
                raw::send(server.addr, method, url, &[], valid_body(method, path).as_bytes()).await;

            let status = match path.as_str() {
                // The snapshot may have been started, regardless of the failure.
                "/v1/cluster/snapshot" if status != 500 => 504,
                // This is synchronous, so a timeout means that it was not applied.
                "/v1/ap/conflicts/{id}/ack" if status == 504 => 503,
                // The leases are listed first, so nothing has been revoked yet.
                "/v1/{mode}/credentials/{credential}/leases" if status == 504 => 503,
                // The holder could not be read, so it was not asked.
                "/v1/{mode}/names/{name}/yield" if status == 504 => 503,
                // The page could not be listed, so no deletion was proposed.
                "/v1/{mode}/delete-prefix" if status == 504 => 503,
                _ => status,
            };
            assert_eq!(
                (response.status, response.code().as_str()),
                (status, code),
                "{method} {url}: {response:?}"
            );
            assert_eq!(response.header("location"), None, "{method} {url}");
        }
    }
}

#[tokio::test]
async fn no_route_waits_beyond_its_deadline_for_a_silent_registry() {
    let routes = routes().await;
    let server = Server::start(broken(None)).await;

    let ask = |SampleRequest { method, path, url }: &SampleRequest| {
        let body = valid_body(method, path).as_bytes();
        let method = method.clone();
        let addr = server.addr;
        let separator = if url.contains('?') { '&' } else { '?' };
        let url = format!("{url}{separator}timeout_ms=100");

        async move {
            let response = raw::send(addr, &method, &url, &[], body);
            let response = tokio::time::timeout(Duration::from_secs(5), response).await;
            let response = response.unwrap_or_else(|_| panic!("{method} {url} is still waiting"));

            // The routes for conflicts are synchronous, so they fail immediately instead of
            // hanging.
            let is_synchronous = url.contains("/conflicts");
            assert_eq!(
                response.code(),
                if is_synchronous { "starting" } else { "timeout" },
                "{method} {url}: {response:?}"
            );
        }
    };

    join_all(routes.iter().map(ask)).await;
}

/// A client retries at the next server, so one bad request would otherwise stop them all.
#[tokio::test]
async fn t6_a_panic_in_a_request_does_not_end_the_process() {
    if !in_own_process("http::tests::failing::t6_a_panic_in_a_request_does_not_end_the_process") {
        return;
    }

    // This registry panics at every query, because its lock is poisoned.
    let buggy = Scripted::new(Mode::Cp);
    let poison = || buggy.asked.lock().map(|_held| panic!("a bug")).is_ok();
    assert!(crate::panics::catch(poison).is_err());

    crate::end_process_on_panic();
    let server = Server::start(state(buggy, Scripted::new(Mode::Ap))).await;

    // The panic closes the request's connection without a response.
    let mut stream = TcpStream::connect(server.addr).await.unwrap();
    stream.write_all(b"GET /v1/cp/names/a HTTP/1.1\r\nHost: localhost\r\n\r\n").await.unwrap();
    assert_eq!(stream.read(&mut [0]).await.unwrap_or(0), 0, "the request has a response");

    // The server still runs. The status is 503 only because `ap` is starting.
    assert_eq!(raw::send(server.addr, "GET", "/v1/ap/names/a", &[], b"").await.status, 503);
}
