//! Measures the cost of keep-alives, events, watchers, live pages and security. The figure is the
//! CPU time of three node processes, which stays comparable on a busy machine.
//!
//! `cargo bench --bench leases` measures everything. `-- leases`, `-- events`, `-- watchers`,
//! `-- resync`, `-- pages` or `-- locks` selects one part, `-- cp` or `-- ap` one mode, and
//! `-- --program FILE` another build.

mod cluster;
mod resync;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cluster::{Cluster, TIMEOUT, Usage};
use quorate_api::{Action, Answer, Condition, Consistency, Filter, LeaseId, Meta, Mode, Outcome, Page, Query};
use quorate_client::{Access, Call, CallOptions, Caller, Client};
use test_support::temporary;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, sleep_until};

const LEASES: usize = 10_000;
const TTL_MS: u64 = 60_000;
/// The interval between two keep-alives of a lease.
const RENEWAL: Duration = Duration::from_secs(20);
const ROUNDS: u32 = 2;
const IDLE: Duration = Duration::from_secs(20);
const BULK: usize = 1_000;
/// The number of concurrent callers under full load, and how long the load lasts.
const CALLERS: usize = 64;
const LOAD: Duration = Duration::from_secs(10);
const WATCHERS: usize = 1_000;
const READER_ROUNDS: u32 = 3;
/// How long writers are measured, over all rounds, with readers and without.
const WRITTEN: Duration = Duration::from_secs(15);
/// The number of open live pages, and of names in the registry meanwhile.
const PAGES: usize = 100;
const PAGE_NAMES: usize = 100_000;
/// How often each page polls every node for its status.
const PAGE_POLL: Duration = Duration::from_secs(1);

fn main() {
    let args = std::env::args().skip(1).filter(|arg| arg != "--bench").collect::<Vec<_>>();
    let program = match args.iter().position(|arg| arg == "--program") {
        Some(at) => PathBuf::from(args.get(at + 1).expect("--program FILE")),
        None => PathBuf::from(env!("CARGO_BIN_EXE_quorate")),
    };
    let parts = ["leases", "events", "watchers", "resync", "pages", "locks"];
    let asked =
        |part: &str| args.iter().any(|arg| arg == part) || !args.iter().any(|arg| parts.contains(&arg.as_str()));
    let modes = || {
        [Mode::Cp, Mode::Ap].into_iter().filter(|mode| {
            let named = |mode: Mode| args.iter().any(|arg| *arg == mode.to_string());
            named(*mode) || !(named(Mode::Cp) || named(Mode::Ap))
        })
    };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    runtime.expect("a runtime").block_on(async {
        if asked("leases") {
            for mode in modes() {
                leases(&program, mode).await;
            }
            health(&program).await;
        }
        if asked("events") {
            for mode in modes() {
                events(&program, mode).await;
            }
        }
        if asked("watchers") {
            for mode in modes() {
                watchers(&program, mode).await;
            }
        }
        if asked("resync") {
            for members in [100, 1_000] {
                resync::measure(&program, members).await;
            }
        }
        if asked("pages") {
            for mode in modes() {
                live_pages(&program, mode).await;
            }
        }
        if asked("locks") {
            locks(&program).await;
        }
    });
}

fn options() -> CallOptions {
    CallOptions { timeout: TIMEOUT, ..CallOptions::default() }
}

/// Measures trivial calls at the same rate as single keep-alives. This is the baseline of HTTP
/// itself: at that rate each call has to wake a sleeping thread.
async fn health(program: &Path) {
    let cluster = Cluster::start(program, &[], "http", &Access::default()).await;
    let idle = at_rest(&cluster).await;
    let (before, begun) = (cluster.used(), Instant::now());
    let call = |caller: Arc<Caller>, _| async move {
        caller.call(Call::ready(None), &CallOptions::with_timeout(TIMEOUT)).await.expect("it is well");
    };
    let calls = f64::from(paced(&cluster, call).await + paced(&cluster, call).await);
    let used = percent(cluster.used().since(before), begun.elapsed()) - idle;
    println!(
        "asking for health alone, {LEASES} times in {} s: {used:.2} % of a core above idle, {:.0} us a call",
        RENEWAL.as_secs(),
        used / 100.0 * begun.elapsed().as_secs_f64() * 1e6 / calls,
    );
}

/// Measures ten thousand leases, each renewed every twenty seconds: with single calls through every
/// node in turn, and with bulk calls.
async fn leases(program: &Path, mode: Mode) {
    let cluster = Cluster::start(program, &[], "http", &Access::default()).await;
    let idle = at_rest(&cluster).await;
    let made = create(&cluster, mode).await;
    // The first keep-alive of each lease under a leader may be logged, so it is not measured.
    bulk(&cluster, mode, &made).await;
    for (how, goal) in [("singly", 3.0), ("in bulk", 0.5)] {
        let (mark, log) = (revision(&cluster, mode).await, cluster.log_len().await);
        let (before, begun) = (cluster.used(), Instant::now());
        let mut calls = 0;
        for _ in 0..ROUNDS {
            calls += match how {
                "singly" => singly(&cluster, mode, &made).await,
                _ => bulk(&cluster, mode, &made).await,
            };
        }
        let used = cluster.used().since(before);
        let all = percent(used, begun.elapsed());
        let grown = match mode {
            Mode::Cp => format!("log growth {}", cluster.log_len().await - log),
            Mode::Ap => {
                format!("new operations: {}", if revision(&cluster, mode).await == mark { "none" } else { "some" })
            }
        };
        println!(
            "{mode}: {LEASES} leases kept alive every {} s {how}: {:.2} % of a core above idle ({all:.2} % in all, {idle:.2} % idle; \
             goal < {goal} %), {:.0} us a call, {:.1} wakeups a call, {grown}",
            RENEWAL.as_secs(),
            all - idle,
            (all - idle) / 100.0 * begun.elapsed().as_secs_f64() * 1e6 / f64::from(calls),
            used.wakeups as f64 / f64::from(calls),
        );
    }
}

/// Returns the idle CPU usage, in percent of a core.
async fn at_rest(cluster: &Cluster) -> f64 {
    let before = cluster.used();
    sleep(IDLE).await;
    percent(cluster.used().since(before), IDLE)
}

fn percent(used: Usage, time: Duration) -> f64 {
    100.0 * used.cpu.as_secs_f64() / time.as_secs_f64()
}

async fn create(cluster: &Cluster, mode: Mode) -> Arc<Vec<LeaseId>> {
    let mut creating = JoinSet::new();
    for at in 0..CALLERS {
        let caller = cluster.callers[at % cluster.callers.len()].clone();
        creating.spawn(async move {
            let mut made = Vec::new();
            for _ in (at..LEASES).step_by(CALLERS) {
                let action = Action::CreateLease { lease: None, ttl_ms: TTL_MS, credential: None };
                match caller.call(Call::execute(mode, &action), &options()).await.expect("a lease").value {
                    Outcome::LeaseCreated { lease, .. } => made.push(lease),
                    other => panic!("{other:?}"),
                }
            }
            made
        });
    }
    let made = creating.join_all().await.concat();
    assert_eq!(made.len(), LEASES);
    Arc::new(made)
}

/// Runs one round of single calls.
async fn singly(cluster: &Cluster, mode: Mode, leases: &Arc<Vec<LeaseId>>) -> u32 {
    let leases = leases.clone();
    let call = move |caller: Arc<Caller>, at: usize| {
        let leases = leases.clone();
        async move {
            caller
                .call(Call::keep_alive(mode, &leases[at], &[], &[]), &options())
                .await
                .expect("an answer")
                .expect("it lives");
        }
    };
    paced(cluster, call).await
}

/// Makes one call per lease, spread evenly over the round and over the nodes.
async fn paced<F, C>(cluster: &Cluster, call: F) -> u32
where
    F: Fn(Arc<Caller>, usize) -> C,
    C: Future<Output = ()> + Send + 'static,
{
    let begun = Instant::now();
    let mut calls = JoinSet::new();
    for at in 0..LEASES {
        sleep_until(begun + RENEWAL * at as u32 / LEASES as u32).await;
        calls.spawn(call(cluster.callers[at % cluster.callers.len()].clone(), at));
        while calls.try_join_next().is_some() {}
    }
    calls.join_all().await;
    sleep_until(begun + RENEWAL).await;
    LEASES as u32
}

/// Runs one round of bulk calls, each for a thousand leases.
async fn bulk(cluster: &Cluster, mode: Mode, leases: &Arc<Vec<LeaseId>>) -> u32 {
    let begun = Instant::now();
    let chunks = leases.chunks(BULK);
    let count = chunks.len() as u32;
    for (at, leases) in (0..).zip(chunks) {
        sleep_until(begun + RENEWAL * at / count).await;
        let caller = &cluster.callers[at as usize % cluster.callers.len()];
        let kept = caller.call(Call::keep_alive_each(mode, leases, &[]), &options()).await.expect("an answer");
        assert!(kept.iter().all(Result::is_ok));
    }
    sleep_until(begun + RENEWAL).await;
    count
}

async fn revision(cluster: &Cluster, mode: Mode) -> String {
    let query = Query::Names { page: Page { limit: 1, ..Page::default() } };
    let reply = cluster.callers[0].call(Call::query(mode, &query), &options()).await.expect("an answer");
    reply.revision.to_string()
}

/// Measures registrations with and without watchers.
async fn events(program: &Path, mode: Mode) {
    for (what, watchers) in [("no watcher", 0), ("10 watchers at each node", 10)] {
        let cluster = Cluster::start(program, &[], "http", &Access::default()).await;
        let mut watching = JoinSet::new();
        let seen = Arc::new(AtomicU64::new(0));
        for at in 0..watchers * cluster.callers.len() {
            let client = Client::builder().endpoints([cluster.urls[at % cluster.urls.len()].clone()]).mode(mode);
            let (client, seen) = (client.build().expect("a client"), seen.clone());
            watching.spawn(async move {
                let mut watch = client.watch(Filter::default());
                while watch.next().await.is_ok() {
                    seen.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        sleep(Duration::from_secs(1)).await;
        let (used, calls) = load(&cluster, move |caller, number| async move {
            let (name, owner) = (format!("n{number}").parse().unwrap(), "o".parse().unwrap());
            let condition = Condition::Free;
            let action = Action::Register { name, owner, meta: Meta::empty(), lease: None, condition };
            caller.call(Call::execute(mode, &action), &options()).await.expect("an outcome");
        })
        .await;
        println!(
            "{mode}: register, {CALLERS} callers, {what}: {:.0} us of processor time, {:.0} a second, {} events",
            used.cpu.as_secs_f64() * 1e6 / calls as f64,
            calls as f64 / LOAD.as_secs_f64(),
            seen.load(Ordering::Relaxed),
        );
    }
}

/// Measures one writer beside [`WATCHERS`] of a name that never changes, and then of everything.
async fn watchers(program: &Path, mode: Mode) {
    let cluster = Cluster::start(program, &[], "http", &Access::default()).await;
    for (filter, what) in [("?name=quiet", "a name that never changes"), ("", "everything, who read nothing")] {
        let what = format!("one writer beside {WATCHERS} watchers of {what}");
        with_readers(&cluster, mode, 1, &what, || {
            (0..WATCHERS).map(|_| watch_unread(cluster.urls[0].clone(), format!("/v1/{mode}/watch{filter}"))).collect()
        })
        .await;
    }
}

/// Opens a stream and never reads it, so that the watcher itself uses no CPU time.
async fn watch_unread(url: String, path: String) {
    let address = url.strip_prefix("http://").expect("no TLS");
    let mut stream = TcpStream::connect(address).await.expect("a connection");
    let request = format!("GET {path} HTTP/1.1\r\nhost: {address}\r\n\r\n");
    stream.write_all(request.as_bytes()).await.expect("a request");
    std::future::pending::<()>().await;
}

/// Measures [`CALLERS`] writers beside [`PAGES`], with [`PAGE_NAMES`] in the table.
async fn live_pages(program: &Path, mode: Mode) {
    let cluster = Cluster::start(program, &[], "http", &Access::default()).await;
    for first in (0..PAGE_NAMES).step_by(BULK) {
        let register = |at| Action::Register {
            name: format!("page-{at}").parse().unwrap(),
            owner: "o".parse().unwrap(),
            meta: Meta::empty(),
            lease: None,
            condition: Condition::Free,
        };
        let names = (first..first + BULK).map(register).collect::<Vec<_>>();
        cluster.callers[0].call(Call::batch(mode, &names), &options()).await.expect("outcomes");
    }
    // Wait until the other nodes have all of them.
    sleep(Duration::from_secs(5)).await;
    let what = format!("{CALLERS} writers beside {PAGES} live pages and {PAGE_NAMES} names");
    with_readers(&cluster, mode, CALLERS, &what, || {
        let mut reading = JoinSet::new();
        for at in 0..PAGES {
            let url = &cluster.urls[at % cluster.urls.len()];
            for mode in [Mode::Cp, Mode::Ap] {
                reading.spawn(watch_quiet_name(url.clone(), mode));
            }
            for url in &cluster.urls {
                reading.spawn(poll_status(url.clone(), PAGE_POLL * at as u32 / PAGES as u32));
            }
        }
        reading
    })
    .await;
}

async fn watch_quiet_name(url: String, mode: Mode) {
    let client = Client::builder().endpoints([url]).mode(mode).build().expect("a client");
    let mut watch = client.watch(Filter { names: vec!["quiet".parse().unwrap()], ..Filter::default() });
    while watch.next().await.is_ok() {}
}

/// Polls a node's status. Starts after `wait`, so that the pages are staggered.
async fn poll_status(url: String, wait: Duration) {
    let caller = Caller::new(&url).expect("a URL");
    sleep(wait).await;
    let mut due = interval(PAGE_POLL);
    loop {
        due.tick().await;
        // A busy node answers the next poll.
        let _ = caller.call(Call::cluster(), &CallOptions::with_timeout(TIMEOUT)).await;
    }
}

/// Measures writers with and without readers. The two alternate, so that a busy machine slows both.
async fn with_readers(cluster: &Cluster, mode: Mode, writers: usize, what: &str, readers: impl Fn() -> JoinSet<()>) {
    let (mut alone, mut beside) = (WriteStats::default(), WriteStats::default());
    for _ in 0..READER_ROUNDS {
        alone.add(written(cluster, mode, writers).await);
        let mut reading = readers();
        sleep(Duration::from_secs(2)).await;
        beside.add(written(cluster, mode, writers).await);
        reading.shutdown().await;
        sleep(Duration::from_secs(2)).await;
    }
    let reading = beside.cpu.as_secs_f64() - alone.cost() * beside.count as f64 / 1e6;
    println!(
        "{mode}: {what}: {:.0} % of the rate without them (goal >= 80 %), {:.0} registrations a second instead of {:.0}; \
         {:.0} us of processor time for each instead of {:.0}, so that reading takes {:.0} % of a core",
        100.0 * beside.count as f64 / alone.count as f64,
        beside.count as f64 / WRITTEN.as_secs_f64(),
        alone.count as f64 / WRITTEN.as_secs_f64(),
        beside.cost(),
        alone.cost(),
        100.0 * reading / WRITTEN.as_secs_f64(),
    );
}

/// The number of writes, and the nodes' CPU time for them.
#[derive(Default)]
struct WriteStats {
    count: u64,
    cpu: Duration,
}

impl WriteStats {
    fn add(&mut self, more: WriteStats) {
        self.count += more.count;
        self.cpu += more.cpu;
    }

    /// Returns the CPU time per registration, in microseconds.
    fn cost(&self) -> f64 {
        self.cpu.as_secs_f64() * 1e6 / self.count as f64
    }
}

/// Registers names for one round. Each writer makes one call at a time.
async fn written(cluster: &Cluster, mode: Mode, writers: usize) -> WriteStats {
    let (before, until) = (cluster.used(), Instant::now() + WRITTEN / READER_ROUNDS);
    let mut writing = JoinSet::new();
    for at in 0..writers {
        let caller = cluster.callers[at % cluster.callers.len()].clone();
        writing.spawn(async move {
            let mut count = 0;
            while Instant::now() < until {
                let (name, owner) = (format!("n{}", rand::random::<u64>()).parse().unwrap(), "o".parse().unwrap());
                let action =
                    Action::Register { name, owner, meta: Meta::empty(), lease: None, condition: Condition::Free };
                caller.call(Call::execute(mode, &action), &options()).await.expect("an outcome");
                count += 1;
            }
            count
        });
    }
    let count = writing.join_all().await.into_iter().sum();
    WriteStats { count, cpu: cluster.used().since(before).cpu }
}

/// Runs [`CALLERS`] concurrent callers over persistent connections. Returns the nodes' usage and
/// the number of calls.
async fn load<F, C>(cluster: &Cluster, call: F) -> (Usage, u64)
where
    F: Fn(Arc<Caller>, u64) -> C + Clone + Send + 'static,
    C: Future<Output = ()> + Send,
{
    let number = Arc::new(AtomicU64::new(0));
    let (before, until) = (cluster.used(), Instant::now() + LOAD);
    let mut callers = JoinSet::new();
    for at in 0..CALLERS {
        let (caller, call, number) =
            (cluster.callers[at % cluster.callers.len()].clone(), call.clone(), number.clone());
        callers.spawn(async move {
            while Instant::now() < until {
                call(caller.clone(), number.fetch_add(1, Ordering::Relaxed)).await;
            }
        });
    }
    callers.join_all().await;
    (cluster.used().since(before), number.load(Ordering::Relaxed))
}

/// Measures lookups and keep-alives without security, with TLS, with a credential, and with both.
async fn locks(program: &Path) {
    let dir = temporary();
    let authority = test_support::certificates::Authority::new();
    let roots = std::fs::read(authority.file(dir.path(), "ca")).expect("it was just written");
    let files = authority.issue(dir.path(), "http", "localhost");
    let made =
        Command::new(program).args(["credential", "new", "bench", "--admin"]).output().expect("the program runs");
    let made = String::from_utf8(made.stdout).expect("text");
    let (token, line) = made.trim().split_once('\n').expect("two lines");
    let credentials = dir.path().join("credentials");
    std::fs::write(&credentials, line).expect("the target directory is writable");
    let tls = ["--tls-cert".to_owned(), files.cert, "--tls-key".to_owned(), files.key];
    let shown = ["--credentials".to_owned(), credentials.display().to_string()];
    let trusting = || Access::default().tls(&roots, None).expect("roots");
    for (what, scheme, flags, access) in [
        ("in the open", "http", Vec::new(), Access::default()),
        ("by TLS", "https", tls.to_vec(), trusting()),
        ("with a credential", "http", shown.to_vec(), Access::default().credential(token).expect("a token")),
        ("with both", "https", [&tls[..], &shown[..]].concat(), trusting().credential(token).expect("a token")),
    ] {
        let cluster = Cluster::start(program, &flags, scheme, &access).await;
        let (used, calls) = load(&cluster, |caller, _| async move {
            let query = Query::Whereis { name: "nobody".parse().unwrap(), token: None };
            let local = CallOptions { consistency: Some(Consistency::Local), ..options() };
            let answer = caller.call(Call::query(Mode::Ap, &query), &local).await.expect("an answer").value;
            assert!(matches!(answer, Answer::Refused(_)));
        })
        .await;
        println!(
            "ap: lookup, {CALLERS} callers, {what}: {:.1} us of processor time",
            used.cpu.as_secs_f64() * 1e6 / calls as f64
        );
    }
}
