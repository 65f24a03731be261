//! The control API of `quorate dev`, which kills, pauses and restarts its nodes.
//!
//! Only `quorate dev` knows the processes of its nodes, so commands such as `quorate kill`, and the
//! live page in the browser, ask it over HTTP:
//!
//! - `GET /nodes` lists the nodes.
//! - `POST /nodes/{node}/{action}` applies a [`NodeAction`] to a node's process.
//!
//! A command without `--endpoints` also uses the list to find the local cluster. That *discovery*
//! is at the end of this file.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, Request, State};
use axum::http::header::{ACCESS_CONTROL_ALLOW_ORIGIN, CONTENT_TYPE, ORIGIN, VARY};
use axum::http::{HeaderValue, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use quorate_client::ServerClient;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;

use super::supervise::{ProcessState, Supervised};

/// The control port is the first node's port minus this offset.
pub const CONTROL_PORT_OFFSET: u16 = 1;
/// The default port of the first node.
pub(crate) const HTTP_PORT: u16 = 7401;
/// The variable with the first node's port, for `quorate dev` and the commands on its cluster.
pub(crate) const PORT_VARIABLE: &str = "QUORATE_DEV_PORT";
/// The timeout of each request that looks for `quorate dev`. A closed port fails immediately.
const DISCOVERY_TIMEOUT: Duration = Duration::from_millis(300);

/// The nodes of a local cluster, by their ids.
pub type LocalNodes = BTreeMap<u16, ControlledNode>;

/// A node's HTTP address and its process.
pub struct ControlledNode {
    pub url: String,
    pub process: Supervised,
}

/// An action on a node's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeAction {
    Kill,
    Pause,
    Resume,
    Restart,
}

impl NodeAction {
    /// Returns the action's name in a URL path.
    pub fn as_str(self) -> &'static str {
        match self {
            NodeAction::Kill => "kill",
            NodeAction::Pause => "pause",
            NodeAction::Resume => "resume",
            NodeAction::Restart => "restart",
        }
    }

    /// Describes what was done to the node, and how to undo it.
    pub fn describe_result(self, node: u16) -> String {
        match self {
            NodeAction::Kill => {
                format!("server {node} was killed; start it again with: quorate restart {node}")
            }
            NodeAction::Pause => {
                format!("server {node} is paused; resume it with: quorate resume {node}")
            }
            NodeAction::Resume => format!("server {node} is running again"),
            NodeAction::Restart => format!("server {node} is being started again"),
        }
    }
}

/// A node in a response of the control API.
#[derive(Debug, Serialize, Deserialize)]
pub struct NodeBody {
    pub node: u16,
    pub url: String,
    pub condition: ProcessState,
    /// The process id, or `None` while the node is down.
    pub process: Option<u32>,
}

/// Serves the control API. Returns only on failure.
pub async fn serve(listener: std::net::TcpListener, nodes: Arc<LocalNodes>) -> io::Result<()> {
    let router = Router::new()
        .route("/nodes", get(list_nodes))
        .route("/nodes/{node}/{action}", post(apply_action))
        .layer(from_fn_with_state(nodes.clone(), reject_foreign_origins))
        .with_state(nodes);
    listener.set_nonblocking(true)?;
    axum::serve(TcpListener::from_std(listener)?, router).await
}

/// Lists the nodes, except those that have exited because they were removed from the cluster.
async fn list_nodes(State(nodes): State<Arc<LocalNodes>>) -> Response {
    let members = nodes.iter().filter(|(_, node)| !node.process.is_finished());
    let bodies = members.map(|(id, node)| describe(*id, node)).collect::<Vec<_>>();
    json(&bodies)
}

/// Applies an action to a node's process, and responds with the node's state.
async fn apply_action(
    State(nodes): State<Arc<LocalNodes>>,
    Path((id, action)): Path<(u16, NodeAction)>,
) -> Response {
    let Some(node) = nodes.get(&id) else {
        return (StatusCode::NOT_FOUND, format!("this cluster has no server {id}")).into_response();
    };

    let needs_process = matches!(action, NodeAction::Pause | NodeAction::Resume);
    if needs_process && node.process.state() == ProcessState::Down {
        let advice = format!("server {id} is down; start it with: quorate restart {id}");
        return (StatusCode::CONFLICT, advice).into_response();
    }

    match action {
        NodeAction::Kill => node.process.kill(),
        NodeAction::Pause => node.process.pause(),
        NodeAction::Resume => node.process.resume(),
        NodeAction::Restart => node.process.restart(),
    }
    println!("{}", action.describe_result(id));
    json(&describe(id, node))
}

/// Builds a response with one line of JSON.
fn json(body: &impl Serialize) -> Response {
    let line = serde_json::to_string(body).expect("serialising this body cannot fail") + "\n";
    ([(CONTENT_TYPE, "application/json")], line).into_response()
}

fn describe(id: u16, node: &ControlledNode) -> NodeBody {
    NodeBody {
        node: id,
        url: node.url.clone(),
        condition: node.process.state(),
        process: node.process.pid(),
    }
}

/// Rejects requests from web pages, except the pages that the nodes serve. Otherwise any site that
/// is open in a browser on this machine could control the cluster.
async fn reject_foreign_origins(
    State(nodes): State<Arc<LocalNodes>>,
    request: Request,
    next: Next,
) -> Response {
    // A browser adds an origin to the requests that a page sends to another port. Commands do not.
    let Some(origin) = request.headers().get(ORIGIN).cloned() else {
        return next.run(request).await;
    };

    let serves_origin = |node: &ControlledNode| {
        let by_name = node.url.replace("127.0.0.1", "localhost");
        origin == node.url.as_str() || origin == by_name.as_str()
    };
    if !nodes.values().any(serves_origin) {
        return (StatusCode::FORBIDDEN, "web pages of other servers may not control this cluster")
            .into_response();
    }

    // The page comes from another port, so the browser needs permission to show it the response.
    let mut response = next.run(request).await;
    response.headers_mut().insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    response.headers_mut().insert(VARY, HeaderValue::from_static("Origin"));
    response
}

/// Returns the first node's port, unparsed. Commands connect to this port by default.
pub(crate) fn first_port() -> String {
    match std::env::var(PORT_VARIABLE) {
        Ok(port) if !port.is_empty() => port,
        _ => HTTP_PORT.to_string(),
    }
}

pub(crate) fn first_url() -> String {
    format!("http://127.0.0.1:{}", first_port())
}

/// Returns the servers of `quorate dev`, running ones first, or `None` if it is not running. The
/// first call blocks for the discovery, and later calls reuse its result.
///
/// The ports after the default one are never guessed: on a production machine, they may belong to
/// another cluster or another program.
pub(crate) fn dev_urls() -> Option<Vec<String>> {
    static URLS: LazyLock<Option<Vec<String>>> = LazyLock::new(discover_blocking);
    URLS.clone()
}

/// Runs the discovery on a thread of its own, because the caller may be inside a runtime already.
fn discover_blocking() -> Option<Vec<String>> {
    let spawned = std::thread::Builder::new().spawn(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
        runtime.block_on(discover())
    });
    let thread = spawned.ok()?;
    thread.join().unwrap_or(None)
}

/// Asks the control API for the nodes' URLs. Any failure means that there is no local cluster.
async fn discover() -> Option<Vec<String>> {
    let port = first_port().parse::<u16>().ok()?.checked_sub(CONTROL_PORT_OFFSET)?;
    let control = ServerClient::new(&format!("http://127.0.0.1:{port}")).ok()?;
    let (_, body) = control.get("/nodes", DISCOVERY_TIMEOUT).await.ok()?;
    let mut nodes = serde_json::from_slice::<Vec<NodeBody>>(&body).ok()?;

    // Any local user can open the control port. That must not divert requests from a server that
    // requires access tokens.
    let default_server = ServerClient::new(&first_url()).ok()?;
    let status = default_server.status("/v1/credential", DISCOVERY_TIMEOUT).await;
    let requires_access_token = status == Ok(StatusCode::UNAUTHORIZED.as_u16());
    if nodes.is_empty() || requires_access_token {
        return None;
    }

    nodes.sort_by_key(|node| node.condition != ProcessState::Running);
    Some(nodes.into_iter().map(|node| node.url).collect())
}
