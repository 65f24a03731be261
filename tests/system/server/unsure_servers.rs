//! Long-running commands in `ap`, while their server is isolated or dies, or all servers restart.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use test_support::nodes::{Nodes, http, stderr};
use test_support::until;

use super::bad_day::Network;
use super::cli;
use super::ended_entries::Holding;

const RUN: [&str; 7] = ["run", "--group", "web", "--member", "run:1", "--drain", "0s"];
const SLEEP: [&str; 3] = ["--", "sleep", "1000"];

/// Returns how many of the paths below `/v1/ap` a node shows.
fn shown(port: u16, paths: &[&str]) -> usize {
    paths
        .iter()
        .filter(|path| http(port, "GET", &format!("/v1/ap/{path}"), "").unwrap().status == 200)
        .count()
}

#[test]
fn commands_fail_over_from_an_isolated_or_dead_server_and_lose_no_entry() {
    let mut nodes = Nodes::start(5, &["--enable-faults"]);
    nodes.wait_all_sure();
    let hanging = TcpListener::bind("127.0.0.1:0").unwrap();
    let servers = (0..5).map(|at| nodes.http_port(at)).collect::<Vec<_>>();
    // Only one endpoint is sure after the partition, so all commands must fail over to that one.
    let ports = [servers[0], hanging.local_addr().unwrap().port(), servers[1]];
    let mut holders = [
        Holding::start_at(&ports, "ap", &[&RUN[..], &SLEEP].concat()),
        Holding::start_at(&ports, "ap", &["join", "web", "join:1", "--ttl", "10s"]),
        Holding::start_at(&ports, "ap", &["register", "name", "--owner", "a", "--ttl", "10s"]),
        Holding::start_at(&ports, "ap", &[&["lock", "lock"][..], &SLEEP].concat()),
    ];
    let paths =
        ["groups/web/members/run:1", "groups/web/members/join:1", "names/name", "names/lock"];
    until("all are shown", || servers.iter().all(|port| shown(*port, &paths) == paths.len()));
    let watch = Holding::start_at(&ports, "ap", &["watch", "--initial"]);
    let stays = Holding::start_at(&ports[..1], "ap", &["watch", "--initial"]);
    let survives = Holding::start_at(&servers[2..], "ap", &["watch", "--initial"]);
    let watches = [watch, stays, survives];
    watches.iter().for_each(|watch| watch.prints("exists  web  run:1"));

    nodes.isolate(0);
    let majority_shows_all = |from: usize| {
        for port in &servers[from..] {
            assert_eq!(shown(*port, &paths), paths.len(), "at port {port}");
        }
    };
    until("the leases have expired on the isolated server", || {
        majority_shows_all(1);
        shown(servers[0], &paths) == 0
    });
    let moved = format!("quorate: moved to http://127.0.0.1:{}, because", servers[1]);
    holders.iter().chain(&watches[..1]).for_each(|command| command.prints(&moved));
    watches[0].prints("note: changes may have been missed, so the state was read again");
    let read = cli::run(servers[0], &["members", "web", "--mode", "ap"]);
    assert!(stderr(&read).contains("note: entries may be missing"), "{}", stderr(&read));
    assert!(
        !stderr(&cli::run(servers[1], &["members", "web", "--mode", "ap"]))
            .contains("may be missing")
    );

    nodes.kill(2);
    assert_eq!(http(servers[0], "DELETE", "/v1/faults", "").unwrap().status / 100, 2);
    watches[1].prints("note: the watch is now connected to a sure server");
    majority_shows_all(3);
    cli::expect(servers[1], &["join", "web", "last:1", "--mode", "ap"], 0, "last:1 is in web");
    for watch in &watches {
        watch.prints("joined  web  last:1");
        let changes = watch.printed();
        let changes = changes
            .lines()
            .filter(|line| line.contains("  token ") && !line.contains("  exists  "));
        assert_eq!(changes.count(), 1, "{}", watch.printed());
    }
    for holder in &mut holders {
        assert!(
            holder.is_running() && !holder.printed().contains("new lease"),
            "{}",
            holder.printed()
        );
    }
}

#[test]
fn after_a_restart_of_all_servers_commands_are_back_long_before_their_ttl_but_lock_stops() {
    let mut nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let watch = Holding::start_at(&[port], "ap", &["watch", "--group", "web"]);
    watch.prints("note: entries may be missing");
    let run = Holding::start_at(&[port], "ap", &[&RUN[..], &["--ttl", "5m"], &SLEEP].concat());
    let register =
        Holding::start_at(&[port], "ap", &["register", "name", "--owner", "a", "--ttl", "5m"]);
    let mut lock =
        Holding::start_at(&[port], "ap", &[&["lock", "lock", "--ttl", "5m"][..], &SLEEP].concat());
    let paths = ["groups/web/members/run:1", "names/name", "names/lock"];
    until("all are shown", || shown(port, &paths) == paths.len());
    // Once the watch prints a change, it must also have received the earlier member.
    until("the watch has begun", || {
        cli::expect(port, &["join", "web", "dead:1", "--mode", "ap"], 0, "");
        cli::expect(port, &["leave", "web", "dead:1", "--mode", "ap"], 0, "");
        watch.printed().contains("left  web  dead:1")
    });
    cli::expect(port, &["join", "web", "dead:2", "--mode", "ap"], 0, "");
    watch.prints("joined  web  dead:2");
    let before = watch.printed().len();

    nodes.kill(0);
    nodes.restart(0);
    nodes.wait_ready(0);
    run.prints("quorate: the server does not know the lease; creating a new lease");
    run.prints("quorate: run:1 has joined web again");
    register.prints("quorate: name is owned by a again");
    lock.prints("quorate: the server does not know the lease; the command was stopped");
    lock.ends_with(2);
    assert_eq!((shown(port, &paths[..2]), shown(port, &paths[2..])), (2, 0));
    watch.prints("left  web  dead:2");
    let printed = watch.printed();
    let about_run =
        printed[before..].lines().filter(|line| line.contains("run:1")).collect::<Vec<_>>();
    assert!(matches!(about_run[..], [line] if line.contains("  updated  ")), "{printed}");
}

#[test]
fn commands_that_stop_just_after_a_partition_leave_nothing_on_either_side() {
    let nodes = Nodes::start(3, &["--enable-faults"]);
    let hanging = TcpListener::bind("127.0.0.1:0").unwrap();
    let servers = [nodes.http_port(0), nodes.http_port(1)];
    let ports = [servers[0], hanging.local_addr().unwrap().port(), servers[1]];
    let mut holders = [
        Holding::start_at(&ports, "ap", &[&RUN[..], &["--ttl", "5m"], &SLEEP].concat()),
        Holding::start_at(&ports, "ap", &["join", "web", "join:1", "--ttl", "5m"]),
        Holding::start_at(&ports, "ap", &["register", "name", "--owner", "a", "--ttl", "5m"]),
        Holding::start_at(&ports, "ap", &[&["lock", "lock", "--ttl", "5m"][..], &SLEEP].concat()),
        Holding::start_at(&ports, "ap", &["lease", "hold", "--ttl", "5m"]),
    ];
    let lease = format!("leases/{}", held_lease(&holders[4]));
    let paths = [
        "groups/web/members/run:1",
        "groups/web/members/join:1",
        "names/name",
        "names/lock",
        &lease,
    ];
    until("all are shown", || servers.iter().all(|port| shown(*port, &paths) == paths.len()));
    nodes.wait_all_sure();

    nodes.isolate(0);
    holders.iter().for_each(|holder| holder.signal(Signal::TERM));
    until("all have ended", || holders.iter_mut().all(|holder| !holder.is_running()));
    assert_eq!(servers.map(|port| shown(port, &paths)), [0, 0]);
    for at in [1, 2, 4] {
        holders[at].ends_with(0);
    }
}

/// Waits until `lease hold` has printed its lease, and returns the id.
fn held_lease(hold: &Holding) -> String {
    hold.prints(" ms\n");
    let printed = hold.printed();
    let line = printed.lines().find_map(|line| line.strip_prefix("lease ")).unwrap();
    line.split(',').next().unwrap().to_owned()
}

#[test]
fn lock_and_lease_hold_revoke_a_lease_that_they_have_lost() {
    let nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let network = Network::to(&[nodes.http_port(0)]);
    let flags = ["--ttl", "4s", "--timeout-ms", "20000"];
    let mut lock =
        Holding::start_at(&network.ports, "ap", &[&["lock", "lock"][..], &flags, &SLEEP].concat());
    let mut hold =
        Holding::start_at(&network.ports, "ap", &[&["lease", "hold"][..], &flags].concat());
    until("the name is held", || shown(port, &["names/lock"]) == 1);
    let of_lock = http(port, "GET", "/v1/ap/names/lock", "").unwrap().json()["lease"]
        .as_str()
        .unwrap()
        .to_owned();
    let leases = [of_lock, held_lease(&hold)];
    // Keep the leases alive on the server, so that only a revocation can remove them.
    let kept_alive = || {
        let keep = |lease: &&String| {
            http(port, "POST", &format!("/v1/ap/leases/{lease}/keepalive"), "").unwrap()
        };
        leases.iter().filter(|lease| keep(lease).status == 200).count()
    };
    network.set_partitioned(true);
    until("both have lost their leases", || {
        assert_eq!(kept_alive(), 2);
        [&lock, &hold]
            .iter()
            .all(|command| command.printed().contains("could not be kept alive in time"))
    });
    network.set_partitioned(false);
    until("the leases are revoked", || kept_alive() == 0);
    lock.ends_with(2);
    hold.ends_with(1);
}

#[test]
fn commands_with_one_endpoint_warn_once_each_time_that_it_loses_its_majority() {
    let nodes = Nodes::start(3, &["--enable-faults"]);
    nodes.wait_all_sure();
    let port = nodes.http_port(0);
    let join = Holding::start_at(&[port], "ap", &["join", "web", "join:1", "--ttl", "3s"]);
    let watch = Holding::start_at(&[port], "ap", &["watch", "--initial"]);
    watch.prints("web  join:1");
    let warning = format!("quorate: warning: http://127.0.0.1:{port} cannot reach a majority");
    let warnings = || [&join, &watch].map(|command| command.printed().matches(&warning).count());
    nodes.isolate(0);
    until("both have warned", || warnings() == [1, 1]);
    let at_majority = || shown(nodes.http_port(1), &["groups/web/members/join:1"]);
    until("several keep-alives have not reached the majority", || at_majority() == 0);
    nodes.heal(0);
    nodes.wait_sure(0);
    assert_eq!(warnings(), [1, 1]);
    nodes.isolate(0);
    until("both have warned again", || warnings() == [2, 2]);
}

#[test]
fn a_watch_leaves_a_paused_server_long_before_its_stream_times_out() {
    let nodes = Nodes::start(3, &[]);
    nodes.wait_all_sure();
    let ports = [nodes.http_port(0), nodes.http_port(1)];
    cli::expect(ports[0], &["join", "web", "first:1", "--mode", "ap"], 0, "");
    let watch = Holding::start_at(&ports, "ap", &["watch", "--initial"]);
    watch.prints("exists  web  first:1");
    kill_process(Pid::from_raw(nodes.pid(0).cast_signed()).unwrap(), Signal::STOP).unwrap();
    let paused = Instant::now();
    watch.prints(&format!("quorate: moved to http://127.0.0.1:{}, because", ports[1]));
    println!("the watch has moved after {:?}", paused.elapsed());
    // The idle timeout alone would close the stream 15 to 20 s after the pause.
    assert!(paused.elapsed() < Duration::from_secs(14));
    cli::expect(ports[1], &["join", "web", "second:1", "--mode", "ap"], 0, "");
    watch.prints("joined  web  second:1");
}
