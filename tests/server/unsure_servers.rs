//! The commands that last, in `ap`, while their server is cut off or dies, or all servers restart.

use std::net::TcpListener;

use test_support::until;

use super::cli;
use super::ended_entries::Holding;
use super::nodes::{Nodes, http, stderr};

const RUN: [&str; 5] = ["run", "--group", "web", "--member", "run:1"];
const SLEEP: [&str; 3] = ["--", "sleep", "1000"];

/// Returns how many of the paths below `/v1/ap` a node shows.
fn shown(port: u16, paths: &[&str]) -> usize {
    paths.iter().filter(|path| http(port, "GET", &format!("/v1/ap/{path}"), "").unwrap().status == 200).count()
}

#[test]
fn commands_leave_a_server_that_is_cut_off_or_dead_and_nothing_vanishes() {
    let mut nodes = Nodes::start(5, &["--enable-faults"]);
    nodes.wait_all_sure();
    let hanging = TcpListener::bind("127.0.0.1:0").unwrap();
    let servers = (0..5).map(|at| nodes.http_port(at)).collect::<Vec<_>>();
    // Only one of the endpoints is sure after the cut, so that the test knows where all have gone.
    let ports = [servers[0], hanging.local_addr().unwrap().port(), servers[1]];
    let mut holders = [
        Holding::start_at(&ports, "ap", &[&RUN[..], &SLEEP].concat()),
        Holding::start_at(&ports, "ap", &["join", "web", "join:1", "--ttl", "10s"]),
        Holding::start_at(&ports, "ap", &["register", "name", "--owner", "a", "--ttl", "10s"]),
        Holding::start_at(&ports, "ap", &[&["lock", "lock"][..], &SLEEP].concat()),
    ];
    let paths = ["groups/web/members/run:1", "groups/web/members/join:1", "names/name", "names/lock"];
    until("all are shown", || servers.iter().all(|port| shown(*port, &paths) == paths.len()));
    let watch = Holding::start_at(&ports, "ap", &["watch", "--initial"]);
    let stays = Holding::start_at(&ports[..1], "ap", &["watch", "--initial"]);
    let survives = Holding::start_at(&servers[2..], "ap", &["watch", "--initial"]);
    let watches = [watch, stays, survives];
    watches.iter().for_each(|watch| watch.prints("exists  web  run:1"));

    nodes.cut_off(0);
    let majority_shows_all = |from: usize| {
        for port in &servers[from..] {
            assert_eq!(shown(*port, &paths), paths.len(), "at port {port}");
        }
    };
    until("the leases have run out at the server that is cut off", || {
        majority_shows_all(1);
        shown(servers[0], &paths) == 0
    });
    let moved = format!("quorate: moved to http://127.0.0.1:{}, because", servers[1]);
    holders.iter().chain(&watches[..1]).for_each(|command| command.prints(&moved));
    let read = cli::run(servers[0], &["members", "web", "--mode", "ap"]);
    assert!(stderr(&read).contains("note: entries may be missing"), "{}", stderr(&read));
    assert!(!stderr(&cli::run(servers[1], &["members", "web", "--mode", "ap"])).contains("may be missing"));

    nodes.kill(2);
    assert_eq!(http(servers[0], "DELETE", "/v1/faults", "").unwrap().status / 100, 2);
    watches[1].prints("note: the watch has a node that is sure now");
    majority_shows_all(3);
    cli::expect(servers[1], &["join", "web", "last:1", "--mode", "ap"], 0, "last:1 is in web");
    for watch in &watches {
        watch.prints("joined  web  last:1");
        let changes = watch.printed();
        let changes = changes.lines().filter(|line| line.contains("  token ") && !line.contains("  exists  "));
        assert_eq!(changes.count(), 1, "{}", watch.printed());
    }
    for holder in &mut holders {
        assert!(holder.is_running() && !holder.printed().contains("new lease"), "{}", holder.printed());
    }
}

#[test]
fn after_a_restart_of_all_servers_commands_are_back_long_before_their_ttl_but_lock_stops() {
    let mut nodes = Nodes::start(1, &[]);
    let port = nodes.http_port(0);
    let watch = Holding::start_at(&[port], "ap", &["watch", "--group", "web"]);
    watch.prints("note: entries may be missing");
    let run = Holding::start_at(&[port], "ap", &[&RUN[..], &["--ttl", "5m"], &SLEEP].concat());
    let register = Holding::start_at(&[port], "ap", &["register", "name", "--owner", "a", "--ttl", "5m"]);
    let mut lock = Holding::start_at(&[port], "ap", &[&["lock", "lock", "--ttl", "6s"][..], &SLEEP].concat());
    let paths = ["groups/web/members/run:1", "names/name", "names/lock"];
    until("all are shown", || shown(port, &paths) == paths.len());
    // A change that the watch prints shows that it has the member, too.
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
    run.prints("quorate: the server does not know the lease; making a new lease");
    run.prints("quorate: run:1 has joined web again");
    register.prints("quorate: name is a's again");
    lock.ends_with(2);
    assert_eq!((shown(port, &paths[..2]), shown(port, &paths[2..])), (2, 0));
    watch.prints("left  web  dead:2");
    let printed = watch.printed();
    let about_run = printed[before..].lines().filter(|line| line.contains("run:1")).collect::<Vec<_>>();
    assert!(matches!(about_run[..], [line] if line.contains("  updated  ")), "{printed}");
}
