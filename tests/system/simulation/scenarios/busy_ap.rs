//! Clients at all servers fight over a few names and leases of `ap`, during one kind of fault after
//! the other. The tests assert little themselves. They provoke the rare decisions that the
//! [rules](crate::rules) judge, such as conflicts, hidden leases and interrupted catch-ups.

use std::cell::RefCell;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::NodeId;
use quorate_referee::BrokenLinks;
use quorate_server::internals::env::Thresholds;
use rand::RngExt;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::nodes::Nodes;
use super::simulated;
use crate::machines::Random;
use crate::scenario::pick;

const CLIENTS: u64 = 8;
/// All leases have expired after this time, and so has all that waited for a past incarnation.
const CALMING_TIME: Duration = Duration::from_secs(25);
/// A client gives up a request to a paused server after this time.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(1);

/// A short absence is made up for by operations, and a longer one by a state of several pages.
const THRESHOLDS: Thresholds = Thresholds {
    snapshot_every: 200,
    log_kept: 100,
    log_bytes: 1 << 20,
    cache_bytes: 1 << 20,
    wal_bytes: 1 << 16,
    kept_operations: 100,
    page_bytes: 600,
};

/// What any client has seen last, so that the others can use it at another server.
#[derive(Default)]
struct Rumours {
    /// The path and the fencing token of an entry.
    entry: (String, String),
    lease: String,
    revision: String,
    records: Vec<Value>,
}

struct Contender<'a> {
    nodes: &'a Nodes,
    rumours: &'a RefCell<Rumours>,
    random: Random,
    number: u64,
    lease: Option<String>,
}

impl Contender<'_> {
    async fn run(mut self) {
        loop {
            self.keep_alive().await;
            for _ in 0..3 {
                self.send_random_request().await;
                sleep(Duration::from_millis(self.random.random_range(0..200))).await;
            }
        }
    }

    /// Sends a request, mostly to the client's own server, and returns the body of the response.
    async fn send(&mut self, method: &str, path: &str, body: Value) -> Value {
        let servers = self.nodes.nodes.len() as NodeId;
        let is_stray = self.random.random_ratio(1, 6);
        let server = if is_stray { self.random.random_range(0..servers) } else { self.number };
        let url = format!("/v1/ap/{path}");
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let sending = self.nodes.try_request(server % servers + 1, method, &url, &body);
        let Ok(Some(response)) = timeout(CLIENT_TIMEOUT, sending).await else { return Value::Null };

        let json = response.json();
        let mut rumours = self.rumours.borrow_mut();
        if let Some(revision) = response.header("quorate-revision") {
            rumours.revision = revision.to_owned();
        }
        if let Some(token) = json["token"].as_str() {
            let key = path.split('?').next().unwrap_or(path);
            rumours.entry = (key.to_owned(), token.to_owned());
        }
        if let Some(records) = json["lost"].as_array() {
            rumours.records = records.iter().map(|record| record["id"].clone()).collect();
        }
        json
    }

    async fn keep_alive(&mut self) {
        let is_abandoned = self.random.random_ratio(1, 10);
        if let (Some(lease), false) = (self.lease.clone(), is_abandoned) {
            let body = {
                let Rumours { entry: (_, token), records, .. } = &*self.rumours.borrow();
                let tokens = if token.is_empty() { vec![] } else { vec![token] };
                json!({ "tokens": tokens, "seen": records })
            };
            let path = format!("leases/{lease}/keepalive");
            if self.send("POST", &path, body).await["digest"].is_string() {
                return;
            }
        }

        if let Some(lease) = self.lease.take() {
            self.rumours.borrow_mut().lease = lease;
        }
        let mut body = json!({ "ttl_ms": pick(&mut self.random, &[1_000, 2_000, 6_000]) });
        if self.random.random_ratio(1, 4) {
            body["lease"] = json!(format!("chosen-{}", self.random.random_range(0..4)));
        }
        self.lease = self.send("POST", "leases", body).await["lease"].as_str().map(str::to_owned);
    }

    async fn send_random_request(&mut self) {
        let random = &mut self.random;
        let name = format!("names/{}", random.random_range(0..6));
        let member = format!("groups/g/members/{}", random.random_range(0..2));
        let owner = format!("owner-{}", random.random_range(0..3));
        let meta = json!({ "at": random.random_range(0..3) });
        let lease = if random.random_ratio(1, 8) { None } else { self.lease.clone() };
        let join = json!({ "meta": meta, "lease": lease });
        let registration = json!({ "owner": owner, "meta": meta, "lease": lease });
        let option = pick(random, &["", "", "", "w=3", "reserve=false", "takeover=true"]);
        let read = pick(random, &["", "include=hidden", "consistency=quorum&r=3"]);

        let (method, path, body) = {
            let Rumours { entry: (key, token), lease, revision, .. } = &*self.rumours.borrow();
            match random.random_range(0..18) {
                0..5 => ("PUT", format!("{name}?{option}"), registration),
                5 => ("PUT", format!("{key}?token={token}"), registration),
                6 => ("PUT", member, join),
                7 | 8 => ("DELETE", name, Value::Null),
                9 | 10 => ("DELETE", format!("{key}?token={token}"), Value::Null),
                11 => ("GET", format!("{name}?{read}"), Value::Null),
                12 => ("GET", format!("{name}?min_revision={revision}"), Value::Null),
                13 => ("POST", format!("leases/{lease}/keepalive"), Value::Null),
                14 => (pick(random, &["GET", "DELETE"]), format!("leases/{lease}"), Value::Null),
                15 | 16 => ("PUT", "groups/g/members/shared".to_owned(), json!({ "meta": meta })),
                _ => {
                    let register = json!({ "name": &name["names/".len()..], "owner": owner });
                    ("POST", "batch".to_owned(), json!({ "commands": [{ "register": register }] }))
                }
            }
        };
        self.send(method, &path, body).await;
    }
}

/// Runs the clients and a watcher at each server during some faults, and then lets all calm down.
fn contend_during(servers: usize, faults: impl AsyncFnOnce(&Nodes)) {
    simulated(async |simulation, test| {
        let nodes = Nodes::unstarted(&simulation, &test, servers, |config| {
            config.thresholds = Some(THRESHOLDS);
        });
        nodes.change_peer_routes(|route| route.delay_ms = 15);
        for (id, node) in &nodes.nodes {
            node.machine.set_skew(*id as i64 * 400);
        }
        nodes.start_all().await.unwrap();
        let mut watches = Vec::new();
        for id in nodes.nodes.keys() {
            watches.push(nodes.open(*id, "/v1/ap/watch", &[]).await);
        }

        let rumours = RefCell::default();
        let clients = join_all((0..CLIENTS).map(|number| {
            let random = simulation.fork();
            Contender { nodes: &nodes, rumours: &rumours, random, number, lease: None }.run()
        }));
        tokio::select! {
            _ = clients => {}
            () = faults(&nodes) => {}
        }

        sleep(CALMING_TIME).await;
        nodes.check_rules_at_rest().unwrap();
    });
}

async fn wait_ms(ms: u64) {
    sleep(Duration::from_millis(ms)).await;
}

/// Drops the packets from the first to the second server of each pair.
fn cut(nodes: &Nodes, pairs: &[(NodeId, NodeId)]) {
    let partition = pairs.iter().copied().collect();
    nodes.set_links(&BrokenLinks { partition, ..BrokenLinks::default() });
}

#[test]
fn the_rules_of_ap_hold_without_faults_and_while_partitions_come_and_go() {
    contend_during(3, async |nodes| {
        wait_ms(10_000).await;
        // The short heals interrupt the catch-ups that they begin.
        for (round, heal_ms) in [2_500, 350, 3_000, 450, 300, 2_000].into_iter().enumerate() {
            nodes.isolate(round as NodeId / 2 + 1);
            wait_ms(4_000).await;
            nodes.heal();
            wait_ms(heal_ms).await;
        }
    });
}

#[test]
fn the_rules_of_ap_hold_while_links_are_half_broken() {
    contend_during(4, async |nodes| {
        let bridge = [(1, 2), (2, 1)];
        let chain = [(1, 3), (3, 1), (1, 4), (4, 1), (2, 4), (4, 2)];
        let deaf = [(1, 4), (2, 4), (3, 4)];
        let mute = [(4, 1), (4, 2), (4, 3)];
        for pairs in [&bridge[..], &mute, &chain, &[], &deaf, &chain, &[]] {
            cut(nodes, pairs);
            wait_ms(5_000).await;
        }
    });
}

#[test]
fn the_rules_of_ap_hold_between_distant_servers() {
    contend_during(3, async |nodes| {
        nodes.change_peer_routes(|route| route.delay_ms = 70);
        // These absences are short enough for windows of operations, which are idle in between.
        for _ in 0..3 {
            wait_ms(5_000).await;
            nodes.isolate(1);
            wait_ms(1_800).await;
            nodes.heal();
        }

        // The timers of the last process become hidden while the new one catches up with server 3.
        nodes.isolate(3);
        for heal_ms in [0, 300, 600] {
            nodes.kill(1);
            nodes.restart(1);
            wait_ms(2_000 + heal_ms).await;
            nodes.heal();
            wait_ms(1_500).await;
            nodes.isolate(3);
        }
        nodes.heal();
    });
}

#[test]
fn the_rules_of_ap_hold_while_servers_pause_and_restart() {
    contend_during(3, async |nodes| {
        for (server, pause_ms) in [(1, 1_200), (2, 4_000), (3, 1_800)] {
            nodes.machine(server).set_paused(true);
            wait_ms(pause_ms).await;
            nodes.machine(server).set_paused(false);
            wait_ms(1_500).await;
        }
        // So many incarnations make the revisions long enough for a list.
        for round in 0..12 {
            let server = round % 3 + 1;
            nodes.kill(server);
            wait_ms([100, 600, 100, 2_500][round as usize % 4]).await;
            nodes.restart(server);
            wait_ms(2_000).await;
        }
    });
}

#[test]
fn the_rules_of_ap_hold_while_a_server_is_dead_and_then_removed() {
    contend_during(3, async |nodes| {
        wait_ms(3_000).await;
        nodes.machine(3).fail_power();
        wait_ms(10_000).await;
        nodes.remove(3).await.unwrap();
        wait_ms(5_000).await;
    });
}

#[test]
fn a13_a_new_process_waits_for_peers_that_are_slow_or_unreachable() {
    contend_during(3, async |nodes| {
        nodes.kill(1);
        cut(nodes, &[(1, 3), (3, 1), (2, 3), (3, 2)]);
        wait_ms(2_000).await;
        nodes.restart(1);
        wait_ms(4_000).await;

        // The handshakes alone take longer than a node waits without progress.
        nodes.heal();
        nodes.kill(1);
        nodes.change_peer_routes(|route| route.delay_ms = 350);
        nodes.restart(1);
        wait_ms(10_000).await;
        nodes.change_peer_routes(|route| route.delay_ms = 15);
    });
}

#[test]
fn a14_a_removal_waits_for_a_grant_until_its_incarnation_is_closed() {
    simulated(async |simulation, test| {
        let nodes = Nodes::sure(&simulation, &test, 3).await;
        nodes.isolate(3);
        let entry = nodes.call(3, "PUT", "/v1/ap/names/lost", r#"{"owner":"a"}"#).await.json();
        wait_ms(2_000).await;
        let path = format!("/v1/ap/names/lost?token={}", entry["token"].as_str().unwrap());
        assert_eq!(nodes.call(1, "DELETE", &path, "").await.status, 200);

        nodes.kill(3);
        nodes.heal();
        nodes.restart(3);
        sleep(CALMING_TIME).await;
        nodes.check_rules_at_rest().unwrap();
    });
}

#[test]
fn a6_two_nodes_that_remove_one_loser_keep_the_earlier_record() {
    simulated(async |simulation, test| {
        let nodes = Nodes::sure(&simulation, &test, 3).await;
        nodes.change_peer_routes(|route| route.delay_ms = 100);
        nodes.call(1, "POST", "/v1/ap/leases?w=3", r#"{"lease":"l","ttl_ms":60000}"#).await;
        nodes.call(2, "POST", "/v1/ap/leases/l/keepalive", "").await;
        nodes.isolate(1);
        nodes.call(1, "PUT", "/v1/ap/names/x", r#"{"owner":"winner"}"#).await;
        nodes.call(3, "PUT", "/v1/ap/names/x?w=2", r#"{"owner":"loser","lease":"l"}"#).await;

        // The loser's home is down, so the task falls to both nodes that have a timer.
        nodes.kill(3);
        wait_ms(3_000).await;
        nodes.heal();
        wait_ms(4_000).await;
        assert_eq!(nodes.status(1).await["ap"]["conflicts"], 1);
    });
}

#[test]
fn a15_a_single_server_is_unsure_after_a_pause() {
    simulated(async |simulation, test| {
        // With peers, the lost majority would hide the effect of the pause itself.
        let nodes = Nodes::sure(&simulation, &test, 1).await;
        nodes.machine(1).set_paused(true);
        wait_ms(2_000).await;
        nodes.machine(1).set_paused(false);
        wait_ms(11_000).await;
    });
}

#[test]
fn a16_the_reservations_of_a_dead_node_last_for_five_seconds() {
    simulated(async |simulation, test| {
        let nodes = Nodes::sure(&simulation, &test, 3).await;
        nodes.change_peer_routes(|route| route.delay_ms = 100);
        let register = async |server, number, options| {
            let path = format!("/v1/ap/names/{number}?{options}");
            timeout(CLIENT_TIMEOUT, nodes.try_request(server, "PUT", &path, r#"{"owner":"a"}"#))
                .await
        };

        // The node dies after its claims have arrived, and before it gets the responses.
        let dying = async {
            wait_ms(150).await;
            nodes.machine(1).fail_power();
        };
        tokio::join!(join_all((0..12).map(|number| register(1, number, ""))), dying);
        join_all((0..6).map(|number| register(2, number, "reserve=false"))).await;

        wait_ms(7_000).await;
        nodes.check_rules_at_rest().unwrap();
    });
}

/// Registers names in one batch, each with this many bytes of metadata.
async fn register_many(nodes: &Nodes, server: NodeId, prefix: &str, count: usize, bytes: usize) {
    let meta = json!({ "padding": "x".repeat(bytes) });
    let register = |number| {
        let name = format!("{prefix}-{number}");
        json!({ "register": { "name": name, "owner": "a", "meta": meta } })
    };
    let body = json!({ "commands": Vec::from_iter((0..count).map(register)) }).to_string();
    assert_eq!(nodes.call(server, "POST", "/v1/ap/batch", &body).await.status, 200);
}

#[test]
fn a_window_grows_with_large_writes_and_returns_to_one_batch_when_idle() {
    simulated(async |simulation, test| {
        let nodes = Nodes::sure(&simulation, &test, 2).await;
        for prefix in ["first", "second"] {
            register_many(&nodes, 1, prefix, 60, 15_000).await;
            wait_ms(6_000).await;
        }
    });
}

#[test]
fn a_node_sends_no_state_while_it_merges_one() {
    simulated(async |simulation, test| {
        let nodes = Nodes::unstarted(&simulation, &test, 3, |config| {
            config.thresholds = Some(THRESHOLDS);
        });
        nodes.start_and_wait().await;
        register_many(&nodes, 1, "old", 200, 0).await;
        wait_ms(1_000).await;
        nodes.isolate(1);
        register_many(&nodes, 3, "new", 500, 0).await;
        wait_ms(2_000).await;

        // Each new process of server 2 asks server 1 for its state.
        cut(&nodes, &[(2, 3), (3, 2)]);
        for _ in 0..10 {
            nodes.kill(2);
            nodes.restart(2);
            wait_ms(200).await;
        }
    });
}

#[test]
fn a5_a_pull_from_the_next_incarnation_is_no_catch_up_with_the_previous_one() {
    simulated(async |simulation, test| {
        let nodes = Nodes::sure(&simulation, &test, 3).await;
        nodes.change_peer_routes(|route| route.delay_ms = 30);
        for absence_ms in (250..350).step_by(15) {
            nodes.isolate(3);
            register_many(&nodes, 3, &absence_ms.to_string(), 1, 0).await;
            wait_ms(2_000).await;

            // Through a bridge, the repeated pull can reach the new process before its heartbeat is
            // known. After one of these absences, that process starts just before the repetition.
            cut(&nodes, &[(1, 3), (3, 1)]);
            while !nodes.call(1, "GET", "/v1/cluster", "").await.body.contains("catching_up") {}
            nodes.kill(3);
            wait_ms(absence_ms).await;
            nodes.restart(3);
            wait_ms(3_000).await;
        }
    });
}
