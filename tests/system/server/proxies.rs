//! Runs real nginx and Prometheus with the configurations of the documentation.

use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::json;
use test_kit::root;
use test_support::nodes::{Nodes, free_port, http, quorate_path};
use test_support::{skipped, temporary, until};

use super::cli::expect;

/// A process that ends with the test.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the block of the page that has this text in it.
fn printed_block(page: &str, with: &str) -> String {
    let page = fs::read_to_string(root().join(page)).unwrap();
    let block =
        page.split("```").skip(1).step_by(2).find(|block| block.contains(with)).expect(with);
    block.split_once('\n').unwrap().1.to_owned()
}

/// Starts nginx with these directives in its `http` block, and waits until it listens.
fn nginx(dir: &Path, port: u16, directives: &str) -> Option<Process> {
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path {kind};"));
    let http = format!("http {{ access_log off; {} {directives} }}", paths.concat());
    fs::write(
        dir.join("nginx.conf"),
        format!("daemon off; master_process off; pid pid; events {{}} {http}"),
    )
    .unwrap();
    let start = |program| {
        Command::new(program).args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(dir).spawn().ok()
    };
    let Some(child) = ["nginx", "/usr/sbin/nginx"].into_iter().find_map(start) else {
        skipped("nginx is not installed (apt-get install nginx-light)");
        return None;
    };
    let process = Process(child);
    until("nginx listens", || TcpStream::connect(("127.0.0.1", port)).is_ok());
    Some(process)
}

/// Checks that a watch, an inbox and a waiting lock get their events through a proxy.
fn check_streams(dir: &Path, port: u16) {
    let start = |args: &[&str]| {
        let output = dir.join(args[0]);
        let mut command = Command::new(quorate_path());
        command
            .args(args)
            .env("QUORATE_ENDPOINTS", format!("http://127.0.0.1:{port}"))
            .stdin(Stdio::null());
        let child = command
            .stdout(fs::File::create(&output).unwrap())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        (Process(child), move |text: &str| fs::read_to_string(&output).unwrap().contains(text))
    };
    until("a name is registered", || {
        http(port, "PUT", "/v1/cp/names/svc%2Fa", r#"{"owner":"o"}"#)
            .is_ok_and(|response| response.status < 300)
    });
    let (_lock, lock_printed) = start(&["lock", "svc/a", "--", "echo", "my turn"]);
    let (_watch, watch_printed) = start(&["watch", "--initial"]);
    let (_inbox, inbox_printed) = start(&["inbox", "o"]);
    until("the watch has the state", || watch_printed("svc/a"));
    until("the inbox has a message", || {
        http(port, "POST", "/v1/cp/names/svc%2Fa/messages", r#"{"message":"hello"}"#).unwrap();
        inbox_printed("hello")
    });
    expect(port, &["unregister", "svc/a"], 0, "ended");
    let freed = Instant::now();
    until("the watch has the change", || watch_printed("ended"));
    until("the lock is handed over", || lock_printed("my turn"));
    // Without events, a waiting lock asks again only after 30 s.
    assert!(freed.elapsed() < Duration::from_secs(15));
}

#[test]
fn streams_pass_an_nginx_with_default_settings() {
    let nodes = Nodes::start(1, &[]);
    let dir = temporary();
    let port = free_port();
    let server = format!(
        "server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass http://127.0.0.1:{}; }} }}",
        nodes.http_port(0)
    );
    let Some(_nginx) = nginx(dir.path(), port, &server) else { return };
    check_streams(dir.path(), port);
}

/// Returns the documented configuration of nginx, with these ports for the proxy and the servers.
fn printed_proxy(port: u16, servers: [u16; 3]) -> String {
    let mut directives = printed_block("docs/operations/proxy.md", "proxy_pass")
        .replace("listen 7400", &format!("listen 127.0.0.1:{port}"));
    for (host, real) in (1..).zip(servers) {
        directives =
            directives.replace(&format!("10.0.0.{host}:7401"), &format!("127.0.0.1:{real}"));
    }
    directives
}

#[test]
fn the_printed_configuration_of_nginx_works_while_a_node_is_down() {
    let nodes = Nodes::start(1, &[]);
    let dir = temporary();
    let port = free_port();
    let directives = printed_proxy(port, [free_port(), nodes.http_port(0), nodes.http_port(0)]);
    let Some(_nginx) = nginx(dir.path(), port, &directives) else { return };
    check_streams(dir.path(), port);
}

/// A Prometheus, and the port of its API.
struct Prometheus {
    _process: Process,
    port: u16,
}

impl Prometheus {
    fn start(dir: &Path, jobs: &str) -> Option<Self> {
        fs::write(dir.join("prometheus.yml"), format!("global: {{scrape_interval: 1s}}\n{jobs}"))
            .unwrap();
        let mut command = Command::new("prometheus");
        let port = free_port();
        command.current_dir(dir).args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"]);
        let Ok(child) = command
            .arg(format!("--web.listen-address=127.0.0.1:{port}"))
            .stderr(Stdio::null())
            .spawn()
        else {
            skipped("Prometheus is not installed (apt-get install prometheus)");
            return None;
        };
        Some(Self { _process: Process(child), port })
    }

    fn targets(&self) -> Vec<serde_json::Value> {
        let url = format!("http://127.0.0.1:{}/api/v1/targets", self.port);
        let asked = Command::new("curl").args(["-s", &url]).output().unwrap();
        let response =
            serde_json::from_slice::<serde_json::Value>(&asked.stdout).unwrap_or_default();
        response["data"]["activeTargets"].as_array().cloned().unwrap_or_default()
    }
}

#[test]
fn prometheus_keeps_its_targets_while_its_server_is_cut_off() {
    let nodes = Nodes::start(3, &["--enable-faults"]);
    let dir = temporary();
    // The second job is the control: it accepts the list of an unsure server.
    let url = format!("http://127.0.0.1:{}/v1/ap/groups/web/http_sd", nodes.http_port(0));
    let jobs = [("careful", ""), ("trusting", "?allow_unsure=true")].map(|(job, query)| {
        json!({
            "job_name": job,
            "http_sd_configs": [{ "url": format!("{url}{query}"), "refresh_interval": "200ms" }],
        })
    });
    let Some(prometheus) =
        Prometheus::start(dir.path(), &format!("scrape_configs: {}", json!(jobs)))
    else {
        return;
    };
    let keep_joined = || {
        let send = |method, path, body| http(nodes.http_port(1), method, path, body).unwrap();
        send("POST", "/v1/ap/leases", r#"{"ttl_ms":4000,"lease":"l"}"#);
        send("PUT", "/v1/ap/groups/web/members/127.0.0.1:9", r#"{"lease":"l"}"#);
    };
    let jobs_with_target = || {
        keep_joined();
        prometheus
            .targets()
            .iter()
            .map(|target| target["scrapePool"].as_str().unwrap().to_owned())
            .collect::<Vec<_>>()
    };
    nodes.wait_sure(0);
    until("both jobs have the target", || jobs_with_target().len() == 2);
    nodes.isolate(0);
    until("the control has lost the target", || {
        !jobs_with_target().contains(&"trusting".to_owned())
    });
    // Prometheus applies the lists of all jobs together, every five seconds.
    let lost = Instant::now();
    while lost.elapsed() < Duration::from_secs(6) {
        assert_eq!(jobs_with_target(), ["careful"]);
        std::thread::sleep(Duration::from_millis(200));
    }
}

#[test]
fn with_the_documented_config_no_member_can_alter_its_scrape_or_break_the_list() {
    let nodes = Nodes::start(1, &[]);
    let dir = temporary();
    let port = nodes.http_port(0);
    let forged = json!({
        "job": "other",
        "instance": "other",
        "__metrics_path__": "/v1/cluster",
        "__address__": "a:1",
    });
    let odd = json!({
        "2nd": "x",
        "": "",
        "ä \u{0}": "\u{0}\u{ffff}",
        "le": [{ "a": null }],
        "rack": "b2",
    });
    let members = [(format!("127.0.0.1:{port}"), forged), (format!("localhost:{port}"), odd)];
    let broken = ["no address", "a/b:80", "[:::]:80"].map(|member| (member.to_owned(), json!({})));
    let join = |(member, meta): &(String, serde_json::Value)| {
        json!({
            "join": { "group": "web", "member": member, "meta": meta },
        })
    };
    let commands =
        json!({ "commands": members.iter().chain(&broken).map(join).collect::<Vec<_>>() });
    assert_eq!(http(port, "POST", "/v1/cp/batch", &commands.to_string()).unwrap().status, 200);

    let recipe = printed_block("docs/guides/prometheus.md", "http_sd_configs")
        .replace("10.0.0.9:7400", &format!("127.0.0.1:{port}"));
    let Some(prometheus) = Prometheus::start(dir.path(), &recipe) else { return };
    let mut scraped = Vec::new();
    until("both members are scraped", || {
        scraped = prometheus.targets();
        scraped.retain(|target| target["health"] == "up");
        scraped.len() == 2
    });
    scraped.sort_by_key(|target| target["scrapeUrl"].to_string());
    for (target, (member, _)) in scraped.iter().zip(&members) {
        assert_eq!(target["scrapeUrl"], format!("http://{member}/metrics"));
        assert_eq!(
            (&target["labels"]["job"], &target["labels"]["instance"]),
            (&json!("web"), &json!(member))
        );
    }
    assert_eq!(scraped[1]["labels"]["meta_rack"], "b2");
}
