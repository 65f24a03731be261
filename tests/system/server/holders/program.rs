//! The Rust program. [`Role`](super::programs::Role) describes what it does.

use std::fmt::Display;
use std::fs::File;
use std::io::{Write, stdin};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use quorate_client::{
    Action, Call, Client, Election, Error, Group, LeaseId, Semaphore, Shard, Shards,
};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

/// Runs the program and exits, if this process was given a role.
pub fn run_if_asked() {
    let Ok(role) = std::env::var("HOLDERS_ROLE") else { return };
    // The client's tasks run on other threads, so this thread may block on its input.
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = new_client();
        let name: &str = &setting("NAME");
        let group = Group::new(&client, name).unwrap();
        match role.as_str() {
            "Election" => lead(&client, name).await,
            "Semaphore" => hold_permits(&client, name).await,
            "Shards" => own_shards(&client, name).await,
            "Member" => stay_member(&group).await,
            "Crowd" => join_and_leave(&group).await,
            "Owner" => own_names(&client, name).await,
            "Reader" => read(&group).await,
            "Lister" => list(&group).await,
            "Writer" => repeat(|| client.register(name, "rust").send()).await,
            "Updater" => update(&client, name).await,
            "Rewriter" => rewrite_all(name).await,
            _ => panic!("this program cannot be a {role}"),
        }
        std::process::exit(0)
    })
}

fn new_client() -> Client {
    let endpoints = std::env::var("QUORATE_ENDPOINTS").unwrap();
    let mode = std::env::var("QUORATE_MODE").unwrap().parse().unwrap();
    Client::builder().endpoints(endpoints.split(',')).mode(mode).build().unwrap()
}

fn setting(name: &str) -> String {
    std::env::var(format!("HOLDERS_{name}")).unwrap()
}

fn number(name: &str) -> usize {
    setting(name).parse().unwrap()
}

fn ttl() -> Duration {
    Duration::from_secs(number("TTL") as u64)
}

fn record(resource: impl Display, value: impl Display) {
    let line = format!("{resource} {value} {}\n", setting("WORKER"));
    let mut file = File::options().append(true).open(setting("FILE")).unwrap();
    file.write_all(line.as_bytes()).unwrap();
}

async fn lead(client: &Client, name: &str) {
    let election = Election::new(client, name, "rust").unwrap().ttl(ttl());
    loop {
        let held = election.campaign().await.unwrap();
        while held.is_held() {
            record(name, held.token());
            sleep(Duration::from_millis(20)).await;
        }
    }
}

async fn hold_permits(client: &Client, name: &str) {
    let semaphore = Semaphore::new(client, name, "rust", number("LIMIT")).unwrap().ttl(ttl());
    let mut terminations = signal(SignalKind::terminate()).unwrap();
    while let Some(permit) =
        semaphore.acquire_until(terminations.recv().map(drop), drop).await.unwrap()
    {
        for _ in (0..number("STEPS")).take_while(|_| permit.is_held()) {
            record(name, permit.token());
            if timeout(Duration::from_millis(20), terminations.recv()).await.is_ok() {
                let _ = permit.release().await;
                return;
            }
        }
    }
}

async fn own_shards(client: &Client, name: &str) {
    let handler = async |shard: Shard| {
        let behaviour = setting("BEHAVIOUR");
        assert_ne!(behaviour, "Fails");
        while behaviour == "Hangs" || shard.is_active() {
            record(shard.index(), shard.token());
            sleep(Duration::from_millis(50)).await;
        }
    };
    let mut terminations = signal(SignalKind::terminate()).unwrap();
    let pool = Shards::new(client, name, "rust", number("COUNT")).unwrap().ttl(ttl());
    pool.run(handler, terminations.recv()).await.unwrap();
}

async fn stay_member(group: &Group) {
    let member = group.join(setting("WORKER"), "{}", ttl()).await.unwrap();
    for state in stdin().lines() {
        member.set_meta(format!(r#"{{"state":"{}"}}"#, state.unwrap())).unwrap();
    }
}

async fn join_and_leave(group: &Group) {
    let joins = (0..number("COUNT")).map(|member| group.join(member.to_string(), "{}", ttl()));
    let members: Vec<_> = stream::iter(joins).buffered(16).map(Result::unwrap).collect().await;
    stdin().lines().next();
    let _leaves = JoinSet::from_iter(members.into_iter().map(|member| member.leave()));
    std::future::pending().await
}

async fn own_names(client: &Client, prefix: &str) {
    let lease = client.lease(ttl()).await.unwrap();
    for index in 0..number("COUNT") {
        lease.register(format!("{prefix}/{index}"), "rust", "{}").await.unwrap();
    }
    std::future::pending().await
}

async fn read(group: &Group) {
    let mut copy = group.local_copy();
    loop {
        record("members", copy.changed().await.unwrap().len());
        if setting("BEHAVIOUR") == "Slow" {
            sleep(Duration::from_millis(200)).await;
        }
    }
}

async fn list(group: &Group) {
    for _ in stdin().lines() {
        let members = group.members().await.unwrap();
        record(if members.is_sure { "sure" } else { "unsure" }, members.len());
    }
}

async fn update(client: &Client, group: &str) {
    let lease = client.lease(ttl()).await.unwrap();
    repeat(|| lease.join(group, "rust", "{}")).await
}

async fn repeat<T, E, F: Future<Output = Result<T, E>>>(write: impl Fn() -> F) {
    loop {
        if write().await.is_ok() {
            record("written", 0);
        }
        sleep(Duration::from_millis(50)).await;
    }
}

async fn rewrite_all(group: &str) {
    let line = spawn_blocking(|| stdin().lines().next()).map(drop).shared();
    join_all(setting("KEYS").split(' ').map(|key| rewrite(group, key, line.clone()))).await;
}

async fn rewrite(group: &str, key: &str, line: impl Future<Output = ()>) {
    const UP: &str = r#"{"state":"up"}"#;
    const DRAINING: &str = r#"{"state":"draining"}"#;
    const HOUR: Duration = Duration::from_secs(3_600);

    let client = new_client();
    let id: LeaseId = key.parse().unwrap();
    let hold = async || {
        let lease = client.lease(ttl()).await.unwrap();
        lease.register(format!("{key}.kept"), "rust", "{}").await.unwrap();
        lease
    };
    let create = async || client.create_lease(Some(&id), HOUR).await;
    let register = |meta| client.register(key, "rust").lease(&id).meta(meta).send();
    let round = Round { key, line };
    match setting("WRITES").as_str() {
        "Metadata" => {
            let lease = hold().await;
            lease.join(group, key, "{}").await.unwrap();
            round.run(lease.join(group, key, UP), |_| lease.join(group, key, DRAINING)).await
        }
        "SetMeta" => {
            let _lease = hold().await;
            let group = Group::new(&client, group).unwrap();
            let member = group.try_join(key, "{}", ttl()).await.unwrap();
            let first = async {
                member.set_meta(UP)?;
                // Of two changes in quick succession, only the last one would be sent.
                sleep(Duration::from_millis(500)).await;
                Ok(())
            };
            round.run(first, async |_| member.set_meta(DRAINING)).await
        }
        "Release" => {
            let lease = hold().await;
            let release = async |granted: Result<_, _>| lease.release(&granted?).await;
            round.run(lease.register(key, "rust", UP), release).await
        }
        "Leave" => {
            round.run(client.join(group, key).send(), |_| client.leave(group, key, None)).await
        }
        "OtherLease" => {
            create().await.unwrap();
            round.run(register(UP), |_| register(DRAINING)).await
        }
        "Batch" => {
            let mut joins = Vec::new();
            let mut leaves = Vec::new();
            for index in 0..number("COUNT") {
                let member = format!("{key}:{index}");
                joins.push(client.join(group, member.as_str()).action().unwrap());
                let group = group.parse().unwrap();
                leaves.push(Action::Leave { group, member: member.parse().unwrap(), token: None });
            }
            let batch = |actions| client.call(Call::batch(client.mode(), actions));
            round.run(batch(&joins), |_| batch(&leaves)).await
        }
        "Revoke" => {
            create().await.unwrap();
            let create_again = async |_| {
                create().await?;
                register(DRAINING).await
            };
            round.run(client.revoke_lease(key), create_again).await
        }
        "Create" => round.run(create(), |_| client.revoke_lease(key)).await,
        writes => panic!("this program cannot write {writes}"),
    }
}

struct Round<'a, F> {
    key: &'a str,
    line: F,
}

impl<F: Future<Output = ()>> Round<'_, F> {
    /// Makes both calls after the line of input. Never returns, so that the caller's leases live.
    async fn run<T, U, L: Future<Output = Result<U, Error>>>(
        self,
        first: impl Future<Output = Result<T, Error>>,
        later: impl FnOnce(Result<T, Error>) -> L,
    ) {
        let report = |step: &str, error: Option<&Error>| {
            let result = match error.inspect(|error| println!("{step}/{}: {error}", self.key)) {
                None => "ok",
                Some(Error::Unknown(_)) => "unknown",
                Some(_) => "failed",
            };
            record(format!("{step}/{}", self.key), result);
        };
        report("ready", None);
        self.line.await;

        let result = first.await;
        report("first", result.as_ref().err());
        report("later", later(result).await.as_ref().err());
        std::future::pending().await
    }
}
