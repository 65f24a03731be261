//! Numbered batches of writes. The expected table after any batch can be computed, so a check
//! compares every name and its metadata.

use std::collections::BTreeMap;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use test_support::nodes::{Nodes, http};

/// The table sizes that a seed selects from: the number of names, and the metadata bytes per name.
const TABLES: [(u64, usize); 4] = [(3_000, 1_000), (1_500, 4_000), (8_000, 200), (300, 12_000)];
/// The metadata bytes in a batch: one sled value, a few values, or a large part of a segment.
const BATCH_BYTES: [usize; 4] = [1, 20_000, 200_000, 600_000];
/// The bytes of writes after which the nodes are asked for a snapshot.
const SNAPSHOT_EVERY: usize = 5 << 20;
const START_TIMEOUT: Duration = Duration::from_secs(40);
const POLL_PERIOD: Duration = Duration::from_millis(10);

/// Batches 1, 2, 3 …, each of which writes its own number into the metadata of some names.
#[derive(Clone, Copy)]
pub struct Workload {
    seed: u64,
    names: u64,
    meta_len: usize,
}

impl Workload {
    pub fn new(seed: u64) -> Self {
        let (names, meta_len) = TABLES[seed as usize % TABLES.len()];
        Self { seed, names, meta_len }
    }

    fn names_of(self, batch: u64) -> impl Iterator<Item = u64> {
        let mut random = Xoshiro256PlusPlus::seed_from_u64(self.seed << 32 | batch);
        let bytes = BATCH_BYTES[random.random_range(0..BATCH_BYTES.len())];
        let count = bytes.div_ceil(self.meta_len).min(1_000) as u64;
        let first = random.random_range(0..self.names);
        (first..first + count).map(move |name| name % self.names)
    }

    fn filler(self, batch: u64) -> String {
        format!("{batch:08}").repeat(self.meta_len / 8)
    }

    fn body(self, batch: u64) -> String {
        let meta = format!(r#"{{"batch":{batch},"filler":"{}"}}"#, self.filler(batch));
        let command =
            |name| format!(r#"{{"register":{{"name":"{name}","owner":"o","meta":{meta}}}}}"#);
        format!(
            r#"{{"commands":[{}]}}"#,
            self.names_of(batch).map(command).collect::<Vec<_>>().join(",")
        )
    }

    /// Sends the batches after number `last` to the first port, and asks all ports for snapshots
    /// meanwhile. Stops after so many bytes, or at the first batch whose outcome is unknown.
    /// Returns the number of the last acknowledged batch.
    pub fn write(
        self,
        ports: &[u16],
        mut last: u64,
        bytes_max: usize,
        on_acknowledged: impl Fn(u64),
    ) -> u64 {
        let mut bytes = 0;
        let mut next_snapshot = SNAPSHOT_EVERY.min(bytes_max / 2);
        thread::scope(|scope| {
            while bytes < bytes_max {
                let body = self.body(last + 1);
                match http(ports[0], "POST", "/v1/cp/batch?timeout_ms=20000", &body)
                    .map(|response| response.status)
                {
                    Ok(200) => {
                        last += 1;
                        bytes += body.len();
                        on_acknowledged(last);
                    }
                    Ok(429 | 503) => sleep(POLL_PERIOD),
                    Ok(504) | Err(_) => break,
                    Ok(status) => panic!("batch {} got status {status}", last + 1),
                }
                if bytes >= next_snapshot {
                    next_snapshot += SNAPSHOT_EVERY;
                    for port in ports {
                        scope.spawn(|| http(*port, "POST", "/v1/cluster/snapshot", ""));
                    }
                }
            }
        });
        last
    }

    /// Waits until a node serves, and checks that its table is exactly the table after some batch,
    /// at least the acknowledged one. Returns the number of that batch, or none if `gives_up`
    /// became true before the node served.
    pub fn check(
        self,
        nodes: &mut Nodes,
        at: usize,
        acknowledged: u64,
        gives_up: impl Fn() -> bool,
    ) -> Result<Option<u64>, String> {
        let began = Instant::now();
        let table = loop {
            if let Some(table) = self.read_table(nodes.http_port(at))? {
                break table;
            }
            if nodes.has_ended(at) || began.elapsed() > START_TIMEOUT {
                return Err(format!(
                    "server {} did not start again: {}",
                    at + 1,
                    nodes.last_log_line(at)
                ));
            }
            if gives_up() {
                return Ok(None);
            }
            sleep(POLL_PERIOD);
        };

        let last = table.values().copied().max().unwrap_or(0);
        if last < acknowledged {
            return Err(format!(
                "server {} has batch {last}, but batch {acknowledged} was acknowledged",
                at + 1
            ));
        }
        let mut expected = BTreeMap::new();
        for batch in 1..=last {
            expected.extend(self.names_of(batch).map(|name| (name, batch)));
        }
        if table != expected {
            return Err(format!(
                "the table of server {} is not the table after batch {last}",
                at + 1
            ));
        }
        Ok(Some(last))
    }

    /// Returns the batch that wrote each name, or none if the node does not serve.
    fn read_table(self, port: u16) -> Result<Option<BTreeMap<u64, u64>>, String> {
        let mut table = BTreeMap::new();
        let mut after = String::new();
        loop {
            let response =
                http(port, "GET", &format!("/v1/cp/names?timeout_ms=500&limit=1000{after}"), "");
            let Some(page) = response
                .ok()
                .and_then(|response| serde_json::from_str::<Page>(&response.body).ok())
            else {
                return Ok(None);
            };
            for ListedName { name, meta } in page.names {
                if meta.filler != self.filler(meta.batch) {
                    return Err(format!(
                        "the meta of name {name} is not the one of batch {}",
                        meta.batch
                    ));
                }
                table.insert(name.parse().unwrap(), meta.batch);
            }
            match page.next {
                Some(next) => after = format!("&after={next}"),
                None => return Ok(Some(table)),
            }
        }
    }
}

#[derive(serde::Deserialize)]
struct Page {
    names: Vec<ListedName>,
    next: Option<String>,
}

#[derive(serde::Deserialize)]
struct ListedName {
    name: String,
    meta: BatchMeta,
}

#[derive(serde::Deserialize)]
struct BatchMeta {
    batch: u64,
    filler: String,
}
