//! Many watches of one client share a stream, and each still gets every change (protocol M4).

use std::sync::{Arc, Mutex};

use quorate_api::{Change, Filter, Mode};
use quorate_client::{Client, Watch, WatchUpdate};
use serde_json::json;
use test_kit::text;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::interceptor::Handling::{NoSuchRoute, Reset};
use super::interceptor::Interceptor;
use super::{SECOND, with_one_node};
use crate::machines::lock;

const WATCHES: usize = 100;

/// Watches that each follow `all/` and a name of their own, and the names that each has reported.
struct Watches {
    seen: Vec<Arc<Mutex<Vec<String>>>>,
    tasks: JoinSet<()>,
}

async fn open(client: &Client, number: usize) -> Watch {
    let names = vec![text(&format!("own/{number}"))];
    let filter = Filter { names, name_prefixes: vec!["all/".to_owned()], ..Filter::default() };
    let mut watch = client.watch(filter).with_state();
    while watch.next().await.unwrap() != WatchUpdate::Synced {}
    watch
}

impl Watches {
    async fn start(client: &Client) -> Self {
        let mut watches = Self { seen: Vec::new(), tasks: JoinSet::new() };
        for number in 0..WATCHES {
            watches.follow(open(client, number).await);
        }
        watches
    }

    fn follow(&mut self, mut watch: Watch) {
        let seen = Arc::<Mutex<Vec<String>>>::default();
        self.seen.push(seen.clone());
        self.tasks.spawn(async move {
            loop {
                let WatchUpdate::Change(set) = watch.next().await.unwrap() else { continue };
                let entries = set.changes.iter().filter_map(Change::entry);
                lock(&seen).extend(entries.map(|entry| entry.holder_text().to_owned()));
            }
        });
    }
}

async fn write(client: &Client, name: &str) {
    client.register(name, name).send().await.unwrap();
}

#[test]
fn m4_watches_get_every_change_through_moves_breaks_and_servers_that_share_nothing() {
    with_one_node(async |nodes, test| {
        for (mode, can_share) in [(Mode::Cp, true), (Mode::Ap, true), (Mode::Cp, false)] {
            let (_, writer) = Interceptor::start(nodes, test, mode, 1);
            let (network, client) = Interceptor::start(nodes, test, mode, 1);
            let rule = move |network: &Interceptor| {
                network.disturb(NoSuchRoute, move |it| !can_share && it.path.contains("/streams/"));
            };
            rule(&network);

            // The last watches move while the first change is made.
            let watches = Watches::start(&client).await;
            let names = ["all/1", "all/2", "all/3"].map(|name| format!("{name}/{can_share}"));
            write(&writer, &names[0]).await;
            sleep(SECOND).await;

            // A stream of its own would now break, and its watch would have to ask again.
            network.disturb(Reset, |request| request.path.contains("/watch"));
            write(&writer, &names[1]).await;
            sleep(SECOND).await;
            let served = watches.seen.iter().filter(|seen| lock(seen).len() == 2).count();
            assert_eq!(served, if can_share { WATCHES - 8 } else { 0 }, "{mode}");

            network.set_rule(|_| Reset);
            write(&writer, &names[2]).await;
            sleep(SECOND).await;
            rule(&network);
            sleep(2 * SECOND).await;
            let own = format!("own/{}", WATCHES - 1 - usize::from(can_share));
            write(&writer, &own).await;
            sleep(SECOND).await;

            for (number, seen) in watches.seen.iter().enumerate() {
                let mut expected = names.to_vec();
                expected.extend((own == format!("own/{number}")).then(|| own.clone()));
                assert_eq!(*lock(seen), expected, "{mode}, watch {number}");
            }
        }
    });
}

#[test]
fn m4_a_watch_that_is_not_read_delays_no_other_and_misses_nothing() {
    with_one_node(async |nodes, test| {
        let (network, client) = Interceptor::start(nodes, test, Mode::Cp, 1);
        let mut watches = Watches { seen: Vec::new(), tasks: JoinSet::new() };
        for number in 0..10 {
            watches.follow(open(&client, number).await);
        }
        let slow = open(&client, 10).await;
        sleep(SECOND).await;
        network.take_requests();

        let names = Vec::from_iter((0..80).map(|number| format!("all/{number}")));
        for name in &names {
            let meta = json!({"text": "x".repeat(16_000)});
            client
                .register(name.as_str(), name.as_str())
                .meta(meta.to_string())
                .send()
                .await
                .unwrap();
        }
        sleep(SECOND).await;
        assert!(watches.seen.iter().all(|seen| *lock(seen) == names));

        // The stream has dropped the slow watch, which continues with a stream of its own.
        watches.follow(slow);
        sleep(SECOND).await;
        assert_eq!(*lock(&watches.seen[10]), names);
        let requests = network.take_requests();
        assert_eq!(requests.iter().filter(|it| it.is("POST", "/streams/")).count(), 1);
        assert_eq!(requests.iter().filter(|it| it.is("GET", "/watch")).count(), 1);
    });
}
