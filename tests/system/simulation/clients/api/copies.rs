//! Watchers that keep a copy through the real client, and that sometimes stop reading.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::ensure;
use quorate_api::{Entry, Filter, Holder, Mode, Page, Query, QueryResult, Revision};
use quorate_client::{Call, Client};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::PREFIX;
use crate::cluster::{Cluster, client_of};
use crate::machines::{Process, lock};
use crate::scenario::pick;

const PERIOD: Duration = Duration::from_secs(1);
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// A client with more watches than this lets them share a stream.
const OWN_STREAMS_MAX: usize = 8;

/// One watcher at each server, and one that fails over and uses a shared stream.
pub struct Copies {
    watchers: Vec<(Client, Arc<Mutex<Vec<Entry>>>)>,
    _tasks: JoinSet<()>,
}

impl Copies {
    pub fn start(cluster: &Arc<Cluster>, test: &Process, mode: Mode) -> Self {
        let urls = cluster.urls();
        let mut watchers = Vec::new();
        let mut tasks = JoinSet::new();
        for urls in urls.chunks(1).chain([&urls[..]]) {
            let client = client_of(urls, test).with_mode(mode);
            let copy = Arc::default();
            tasks.spawn(follow(cluster.clone(), client.clone(), Arc::clone(&copy)));
            watchers.push((client, copy));
        }

        let (sharing, _) = watchers.last().unwrap();
        for _ in 0..OWN_STREAMS_MAX {
            let names = vec![PREFIX.parse().unwrap()];
            let mut watch = sharing.watch(Filter { names, ..Filter::default() });
            tasks.spawn(async move { while watch.next().await.is_ok() {} });
        }
        Self { watchers, _tasks: tasks }
    }

    /// Waits until all servers and all copies have the same entries.
    pub async fn check_agreement(self) -> anyhow::Result<()> {
        let deadline = Instant::now() + AGREEMENT_TIMEOUT;
        while let Err(error) = self.compare().await {
            ensure!(Instant::now() < deadline, error);
            sleep(PERIOD).await;
        }
        Ok(())
    }

    async fn compare(&self) -> anyhow::Result<()> {
        let mut first = None;
        for (client, copy) in &self.watchers {
            let mut listed = Vec::new();
            for query in queries() {
                listed
                    .extend(entries(client.call(Call::query(client.mode(), &query)).await?.value));
            }
            let first = first.get_or_insert_with(|| listed.clone());
            ensure!(listed == *first, "the servers disagree: {:?}", difference(&listed, first));
            let difference = difference(&lock(copy), &listed);
            ensure!(difference.is_none(), "a watcher's copy stays wrong: {difference:?}");
        }
        Ok(())
    }
}

/// Keeps a copy. In `cp`, the copy must always equal the table at the position of its watch.
async fn follow(cluster: Arc<Cluster>, client: Client, copy: Arc<Mutex<Vec<Entry>>>) {
    let mut random = cluster.simulation.fork();
    let prefixes = vec![PREFIX.to_owned()];
    let filter =
        Filter { name_prefixes: prefixes.clone(), group_prefixes: prefixes, ..Filter::default() };
    let mut watch = client.watch(filter).with_state();
    loop {
        let pause = Instant::now() + PERIOD;
        while let Ok(update) = timeout_at(pause, watch.next()).await {
            update.expect("no server rejects the watch");
        }
        // No query lists the queues of the semaphores.
        let is_listed = |entry: &&Entry| match &entry.holder {
            Holder::Member(group, _) => group.as_str() == PREFIX,
            Holder::Owner(..) => true,
        };
        *lock(&copy) = watch.entries().filter(is_listed).cloned().collect();
        if watch.is_synced()
            && let Some(Revision::Cp(revision)) = watch.position().map(|it| &it.revision)
            && let Some(table) = cluster.table_at(*revision)
        {
            let listed = queries().map(|query| entries(table.query(&query))).concat();
            let difference = difference(&lock(&copy), &listed);
            assert!(difference.is_none(), "a watcher's copy is wrong: {revision}, {difference:?}");
        }
        sleep(PERIOD * pick(&mut random, &[0, 0, 0, 0, 0, 0, 1, 5])).await;
    }
}

fn queries() -> [Query; 2] {
    let page = Page { prefix: PREFIX.to_owned(), after: None, limit: 1_000 };
    let all = Page { prefix: String::new(), ..page.clone() };
    [
        Query::Names { page },
        Query::Members { group: PREFIX.parse().unwrap(), page: all, node: None },
    ]
}

fn entries(result: QueryResult) -> Vec<Entry> {
    let QueryResult::Entries { entries, .. } = result else { panic!("a list is {result:?}") };
    entries
}

/// Returns the first entries in which two lists differ. A copy may have other revisions.
fn difference(one: &[Entry], other: &[Entry]) -> Option<[Option<Entry>; 2]> {
    let mut pairs = (0..one.len().max(other.len())).map(|at| [one.get(at), other.get(at)]);
    let differing = pairs.find(|pair| {
        let contents = pair.map(|it| it.map(|it| (&it.holder, it.token, &it.meta, &it.lease)));
        contents[0] != contents[1]
    });
    differing.map(|pair| pair.map(Option::<&Entry>::cloned))
}
