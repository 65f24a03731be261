//! A server keeps its limits on clients, and shares them fairly (protocol M5). It responds by the
//! deadline of each request, and releases everything that a client has held.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::ensure;
use quorate_api::NodeId;
use quorate_server::Config;
use quorate_server::internals::ClientInsight;

use super::Rule;
use super::wire::Event;
use super::wire::http::{Request, Response};
use super::world::World;
use crate::credentials::name_in_header;

const DEFAULT_TIMEOUT_MS: u64 = 2_000;
/// The time that a server may need to respond after a deadline, or to close an evicted connection.
const SLACK_MS: u64 = 100;
/// A longer message may wait for room in a socket.
const SHORT_LEN: usize = 64 * 1024;
/// A longer message makes the buffers of its connection grow.
const BUFFER_LEN: usize = 8 * 1024;

#[derive(Default)]
pub struct ClientLimits(BTreeMap<NodeId, ServerClients>);

/// The connections that a server has not closed, and on which it has received a request.
#[derive(Default)]
struct ServerClients {
    connections: BTreeMap<usize, ClientConnection>,
    /// The connections that end for a reason of their own, and so need not have been evicted. A
    /// client may have left before a paused server reads its request.
    ending: BTreeSet<usize>,
    /// Since when the server has exceeded one of its limits.
    exceeded_since_ms: Option<u64>,
    has_changed: bool,
}

struct ClientConnection {
    tenant: String,
    /// True once the server has served a request that counts against the limits.
    is_admitted: bool,
    /// The request that has no response yet.
    request: Option<Arc<Request>>,
    has_stream: bool,
    /// True once the connection has carried a message that may have made its buffers grow.
    has_grown: bool,
}

/// What each tenant holds of one limited resource.
struct Shares<'a>(BTreeMap<&'a str, usize>);

impl Shares<'_> {
    fn total(&self) -> usize {
        self.0.values().sum()
    }

    fn of(&self, tenant: &str) -> usize {
        self.0.get(tenant).copied().unwrap_or(0)
    }

    /// Returns whether a tenant is clearly not the largest. Evictions and arrivals within one step
    /// can change the order of tenants that are about equal.
    fn is_small(&self, tenant: &str) -> bool {
        self.0.values().any(|other| *other > 2 * self.of(tenant) + 2)
    }

    /// Returns whether a tenant may have to give way, because it is large and the limit is near.
    fn is_squeezed(&self, tenant: &str, limit: usize) -> bool {
        2 * self.total() >= limit && !self.is_small(tenant)
    }
}

impl Rule for ClientLimits {
    fn observe(&mut self, world: &World, event: &Event) -> anyhow::Result<()> {
        match event {
            Event::RequestReceived(request) => self.note_request(world, request),
            Event::ResponseSent(response) => {
                check_deadline(world, response)?;
                self.note_response(world, response)?;
            }
            Event::StreamEventSent(sent) if sent.name == "overflow" => {
                let request = &sent.response.request;
                self.of(request.server).note_ending(request.id.0);
            }
            Event::ClientLeft { server, connection } => self.of(*server).note_ending(*connection),
            Event::ClientDropped { server, connection } => {
                let clients = self.of(*server);
                clients.check_eviction(world, *server, *connection)?;
                clients.connections.remove(connection);
                clients.ending.remove(connection);
            }
            _ => {}
        }
        Ok(())
    }

    fn after_step(&mut self, world: &World) -> anyhow::Result<()> {
        for (id, clients) in &mut self.0 {
            let is_due = clients.has_changed || clients.exceeded_since_ms.is_some();
            if is_due && let Some(config) = limited_config(world, *id) {
                clients.check_limits(world, *id, config)?;
            }
        }
        Ok(())
    }

    fn at_rest(&mut self, world: &World) -> anyhow::Result<()> {
        for (id, server) in &world.servers {
            let Some(node) = server.node() else { continue };
            let clients = self.of(*id);
            let expected = ClientInsight {
                connections: clients.connections.len() as u64,
                streams: clients.stream_shares().total() as u64,
                ..ClientInsight::default()
            };
            let counted = node.client_insight();
            ensure!(
                counted == expected,
                "server {id} counts {counted:?} at rest, and not {expected:?} (protocol M5)"
            );
        }
        Ok(())
    }
}

impl ClientLimits {
    fn of(&mut self, server: NodeId) -> &mut ServerClients {
        let clients = self.0.entry(server).or_default();
        clients.has_changed = true;
        clients
    }

    fn note_request(&mut self, world: &World, request: &Arc<Request>) {
        let config = world.servers[&request.server].process.config.as_deref();
        let has_credentials = config.is_some_and(|it| it.security.fixed_credentials.is_some());
        let tenant = match request.content.header("authorization").and_then(name_in_header) {
            Some(name) if has_credentials => name.to_string(),
            _ => request.client.to_string(),
        };

        let connections = &mut self.of(request.server).connections;
        let known = connections.get(&request.id.0);
        let is_admitted = known.is_some_and(|known| known.is_admitted);
        let has_grown =
            known.is_some_and(|known| known.has_grown) || request.content.body.len() > BUFFER_LEN;
        let request = request.clone();
        let id = request.id.0;
        let connection = ClientConnection {
            tenant,
            is_admitted,
            request: Some(request),
            has_stream: false,
            has_grown,
        };
        connections.insert(id, connection);
    }

    fn note_response(&mut self, world: &World, response: &Response) -> anyhow::Result<()> {
        let request = &response.request;
        let clients = self.of(request.server);
        if response.status == 429
            && let Some(config) = limited_config(world, request.server)
        {
            clients.check_rejection(config, response)?;
        }

        let Some(connection) = clients.connections.get_mut(&request.id.0) else { return Ok(()) };
        connection.request = None;
        connection.has_grown |= response.content.body.len() > BUFFER_LEN;
        connection.is_admitted |= response.status != 429 && response.mode().is_some();
        connection.has_stream =
            response.content.header("content-type") == Some("text/event-stream");
        Ok(())
    }
}

impl ServerClients {
    fn note_ending(&mut self, connection: usize) {
        self.ending.insert(connection);
    }

    fn shares(&self, holds: impl Fn(&ClientConnection) -> bool) -> Shares<'_> {
        let mut shares = BTreeMap::new();
        for connection in self.connections.values().filter(|it| holds(it)) {
            *shares.entry(connection.tenant.as_str()).or_default() += 1;
        }
        Shares(shares)
    }

    /// Returns whether a tenant with few connections may be the largest, because the server weighs
    /// connections by their memory.
    fn has_grown_connection(&self, tenant: &str) -> bool {
        self.shares(|it| it.has_grown).of(tenant) > 0
    }

    /// Counts a watch or a wait from its request, because the server does so too.
    fn stream_shares(&self) -> Shares<'_> {
        let is_watch =
            |request: &Arc<Request>| request.route() == ["watch"] || wait_ms(request).is_some();
        self.shares(|it| it.has_stream || it.request.as_ref().is_some_and(is_watch))
    }

    fn check_limits(&mut self, world: &World, id: NodeId, config: &Config) -> anyhow::Result<()> {
        self.has_changed = false;
        let excess = if world.truth().runs(id) { self.excess(config) } else { None };
        let Some(excess) = excess else {
            self.exceeded_since_ms = None;
            return Ok(());
        };
        let since_ms = *self.exceeded_since_ms.get_or_insert(world.now_ms);
        ensure!(world.now_ms < since_ms + SLACK_MS, "server {id} has {excess} (protocol M5)");
        Ok(())
    }

    fn excess(&self, config: &Config) -> Option<String> {
        let streams = self.shares(|it| it.has_stream).total();
        if Some(streams) > config.max_streams {
            return Some(format!("{streams} streams"));
        }
        let connections = self.shares(|it| it.is_admitted).total();
        if Some(connections) > config.security.max_connections {
            return Some(format!("{connections} connections"));
        }

        let is_counted = |it: &Arc<Request>| it.path[0] == "v1" && wait_ms(it).is_none();
        let requests = self.shares(|it| it.request.as_ref().is_some_and(is_counted));
        let has_credentials = config.security.fixed_credentials.is_some();
        let share = if has_credentials { config.max_in_flight / 2 } else { config.max_in_flight };
        let (tenant, count) = requests.0.into_iter().find(|(_, count)| *count > share)?;
        Some(format!("{count} requests of {tenant} in progress"))
    }

    /// Checks that a rejected read belongs to a tenant that has used up a share. A write can also
    /// be rejected for the sake of a window or of the leader's backlog.
    fn check_rejection(&self, config: &Config, response: &Response) -> anyhow::Result<()> {
        let request = &response.request;
        let Some(ClientConnection { tenant, .. }) = self.connections.get(&request.id.0) else {
            return Ok(());
        };
        if request.method != "GET" {
            return Ok(());
        }

        let requests = self.shares(|it| it.request.is_some());
        let is_crowded = 2 * requests.of(tenant) + requests.total() >= config.max_in_flight / 2;
        // Only credentials have shares of the requests in progress. Addresses share one limit.
        let has_share = config.security.fixed_credentials.is_some() && requests.is_small(tenant);
        let lacks_request = is_crowded && !has_share;
        let lacks_stream = request.route() == ["watch"]
            && self.stream_shares().is_squeezed(tenant, config.max_streams.unwrap_or(0));
        let connections = self.shares(|_| true);
        let connections_max = config.security.max_connections.unwrap_or(0);
        let lacks_connection = connections.is_squeezed(tenant, connections_max)
            || (connections.total() >= connections_max && self.has_grown_connection(tenant));
        ensure!(
            lacks_stream || lacks_connection || lacks_request,
            "a tenant is rejected although it is within its share (protocol M5): {response}"
        );
        Ok(())
    }

    /// Checks that a stream which a server closes on its own belongs to a large tenant.
    fn check_eviction(&self, world: &World, id: NodeId, connection: usize) -> anyhow::Result<()> {
        let Some(ClientConnection { tenant, has_stream: true, .. }) =
            self.connections.get(&connection)
        else {
            return Ok(());
        };
        if self.ending.contains(&connection) {
            return Ok(());
        }

        let Some(config) = limited_config(world, id) else { return Ok(()) };
        let streams = self.stream_shares();
        let connections = self.shares(|_| true);
        let is_at_limit = Some(streams.total()) > config.max_streams
            || Some(connections.total()) > config.security.max_connections;

        // Faults, and the end of the process, close streams too.
        let is_disturbed =
            world.servers[&id].node().is_none() || world.truths_since(world.now_ms).count() > 1;
        ensure!(
            !is_at_limit
                || is_disturbed
                || !streams.is_small(tenant)
                || !connections.is_small(tenant)
                || self.has_grown_connection(tenant),
            "server {id} evicts a stream of {tenant}, which is not the largest tenant (protocol M5)"
        );
        Ok(())
    }
}

/// Returns the settings of a server, if its limits are small enough to be reached.
fn limited_config(world: &World, server: NodeId) -> Option<&Config> {
    let config = world.servers[&server].process.config.as_deref()?;
    (config.max_streams.is_some() && config.security.max_connections.is_some()).then_some(config)
}

/// Returns the time for which a request may wait in the queue of a name.
fn wait_ms(request: &Request) -> Option<u64> {
    request.content.header("quorate-wait")?.parse().ok()
}

fn check_deadline(world: &World, response: &Response) -> anyhow::Result<()> {
    let request = &response.request;
    let Some(received_ms) = request.received_ms.get() else { return Ok(()) };
    let asked_ms = request.parameter("timeout_ms").and_then(|text| text.parse().ok());
    let timeout_ms = asked_ms.unwrap_or(DEFAULT_TIMEOUT_MS) + wait_ms(request).unwrap_or(0);

    // A server's clock may run slow by 2 %.
    let taken_ms = world.now_ms - received_ms;
    if taken_ms <= timeout_ms + timeout_ms / 50 + SLACK_MS || response.mode().is_none() {
        return Ok(());
    }
    let was_paused = world.truths_since(*received_ms).any(|truth| !truth.runs(request.server));
    let is_long = request.content.body.len().max(response.content.body.len()) > SHORT_LEN;
    ensure!(
        was_paused || is_long,
        "a response misses its deadline, after {taken_ms} ms: {response}"
    );
    Ok(())
}
