//! The effect and the price of asking an arbiter before `ap` grants a name (protocol A16).

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::connection::{Connection, Mode, Work};
use super::load::{self, Load};
use super::process::first_line;
use super::report::Metric;
use super::systems::{Cluster, System};
use super::workloads::{CLIENTS, MANY_CLIENTS};

const ROUND_TRIPS_MS: [u64; 4] = [0, 1, 70, 200];
const CONTESTED_NAMES: usize = 300;
/// The number of pairs of clients. One pair would take long between distant servers.
const PAIRS: usize = 10;
/// The number of requests whose median latency is reported.
const TIMED_REQUESTS: usize = 41;
/// Servers admit that they have no reservation until they have all been in contact for a while.
const CONTACT_TIME: Duration = Duration::from_secs(3);

/// Prints a table of contests and latencies, and a table of rates.
pub async fn measure(systems: &[System], time: Duration) -> anyhow::Result<()> {
    let ap = systems.iter().find(|system| system.mode == Mode::Ap).context("ap is not measured")?;
    println!(
        "| servers | round trip, ms | granted twice | unreserved | when busy: granted twice | \
         unreserved | registration, ms | join, ms |\n|--:|--:|--:|--:|--:|--:|--:|--:|"
    );
    for servers in [3, 5] {
        for round_trip_ms in ROUND_TRIPS_MS {
            let round_trip = (round_trip_ms > 0).then(|| Duration::from_millis(round_trip_ms));
            let cluster = System { round_trip, ..ap.clone() }.start(servers).await?;
            sleep(CONTACT_TIME).await;
            let registration = median_ms(&cluster, "names/", r#"{"owner":"o"}"#).await?;
            let join = median_ms(&cluster, "groups/g/members/", "").await?;
            let idle = contest(&cluster, "idle").await?;
            let busy = contest_under_load(&cluster).await?;
            println!(
                "| {servers} | {round_trip_ms} | {} | {} | {} | {} | \
                 {registration:.1} | {join:.1} |",
                idle.twice, idle.unreserved, busy.twice, busy.unreserved
            );
        }
    }

    println!(
        "\n| registrations per second | 1 client | {CLIENTS} | {MANY_CLIENTS} |\n|---|--:|--:|--:|"
    );
    for system in systems {
        print_rates(system, "", &[Work::Register], time).await?;
    }
    print_rates(ap, ", `reserve=false`", &[Work::RegisterUnreserved], time).await?;
    let args = ["benches/side_by_side/global.escript".to_owned(), time.as_millis().to_string()];
    println!("{}", first_line("escript", &args).context("`:global` needs erlang-base")?);
    Ok(())
}

async fn print_rates(
    system: &System,
    label: &str,
    works: &'static [Work],
    time: Duration,
) -> anyhow::Result<()> {
    let cluster = system.start(3).await?;
    let mut row = format!("| {}{label} |", system.name);
    for clients in [1, CLIENTS, MANY_CLIENTS] {
        let values =
            load::run(&cluster, Load { works, clients, shares_library: false, names: 1, time })
                .await?;
        let (_, rate) =
            values.iter().find(|(of, _)| *of == Metric::Throughput).context("no rate")?;
        row += &format!(" {rate:.0} |");
    }
    println!("{row}");
    Ok(())
}

/// Returns the median time that one client needs to create an entry under a path.
async fn median_ms(cluster: &Cluster, path: &str, body: &str) -> anyhow::Result<f64> {
    let mut connection = Connection::open(cluster.kind, cluster.nodes[0].addr).await?;
    let mut latencies = Vec::new();
    for number in 0..TIMED_REQUESTS {
        let sent = Instant::now();
        let response = connection.put(&format!("/v1/ap/{path}alone-{number}"), body).await?;
        ensure!(response.status() == 201, "{response:?}");
        latencies.push(sent.elapsed());
    }
    latencies.sort_unstable();
    Ok(latencies[TIMED_REQUESTS / 2].as_secs_f64() * 1e3)
}

#[derive(Default)]
struct Contests {
    /// The number of names that both clients were granted.
    twice: usize,
    /// The number of grants whose response admitted that the name was not reserved.
    unreserved: usize,
}

/// Lets two clients register each name at the same moment, at two neighbouring servers.
async fn contest(cluster: &Cluster, prefix: &'static str) -> anyhow::Result<Contests> {
    let mut pairs = JoinSet::new();
    let address = |at: usize| -> SocketAddr { cluster.nodes[at % cluster.nodes.len()].addr };
    for pair in 0..PAIRS {
        let mut alice = Connection::open(cluster.kind, address(pair)).await?;
        let mut bob = Connection::open(cluster.kind, address(pair + 1)).await?;
        pairs.spawn(async move {
            let mut responses = Vec::new();
            for number in 0..CONTESTED_NAMES / PAIRS {
                let path = format!("/v1/ap/names/{prefix}-{pair}-{number}");
                let first = alice.put(&path, r#"{"owner":"alice"}"#);
                let second = bob.put(&path, r#"{"owner":"bob"}"#);
                responses.push(<[_; 2]>::from(tokio::try_join!(first, second)?));
            }
            anyhow::Ok(responses)
        });
    }

    let mut contests = Contests::default();
    for responses in pairs.join_all().await {
        for pair in responses? {
            let (granted, rejected): (Vec<_>, Vec<_>) =
                pair.iter().partition(|response| response.status() == 201);
            let is_decided = !granted.is_empty() && rejected.iter().all(|it| it.status() == 409);
            ensure!(is_decided, "{pair:?}");
            let reserved = granted.iter().filter_map(|it| it.headers().get("quorate-reserved"));
            contests.twice += granted.len() - 1;
            contests.unreserved +=
                granted.len() - reserved.filter(|value| *value == "true").count();
        }
    }
    Ok(contests)
}

/// Repeats the contest while many clients register and unregister other names at full speed.
async fn contest_under_load(cluster: &Cluster) -> anyhow::Result<Contests> {
    let works = &[Work::Register, Work::Unregister];
    let load = Load {
        works,
        clients: MANY_CLIENTS,
        shares_library: false,
        names: 1,
        time: Duration::from_secs(600),
    };
    let contests = async {
        sleep(2 * load::WARM_UP).await;
        contest(cluster, "busy").await
    };
    tokio::select! {
        result = load::run(cluster, load) => Err(result.err().context("the load ended early")?),
        result = contests => result,
    }
}
