//! The alert rules in a real Prometheus, which scrapes real servers. Their times are shortened.

use std::fs;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use serde_json::json;
use test_kit::root;
use test_support::nodes::{Nodes, free_port, http, http_with, quorate_path};
use test_support::until;

use crate::doc_examples::lacks;

struct Prometheus {
    process: Child,
    port: u16,
}

impl Prometheus {
    fn start(nodes: &Nodes) -> Self {
        let dir = nodes.dir.path();
        let rules = fs::read_to_string(root().join("deploy/alerts.yaml")).unwrap();
        let rules = rules.replace("2 * 3600", "8").replace("offset 2m", "offset 2s");
        let rules = rules.lines().filter(|line| !line.trim_start().starts_with("for: "));
        fs::write(dir.join("alerts.yaml"), Vec::from_iter(rules).join("\n")).unwrap();

        let targets = nodes.ports.iter().map(|(port, _)| format!("127.0.0.1:{port}"));
        let config = json!({
            "global": { "scrape_interval": "1s", "evaluation_interval": "1s" },
            "rule_files": ["alerts.yaml"],
            "scrape_configs": [{
                "job_name": "quorate",
                "static_configs": [{ "targets": Vec::from_iter(targets) }],
                "authorization": { "credentials_file": "prometheus.token" },
            }],
        });
        fs::write(dir.join("prometheus.yml"), config.to_string()).unwrap();

        let port = free_port();
        let mut command = Command::new("prometheus");
        command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=series"]);
        command.arg(format!("--web.listen-address=127.0.0.1:{port}"));
        Self { process: command.current_dir(dir).stderr(Stdio::null()).spawn().unwrap(), port }
    }

    #[track_caller]
    fn wait_for(&self, alert: &str, fires: bool) {
        let path = format!("/api/v1/query?query=ALERTS%7Balertname=%22{alert}%22%7D");
        until(&format!("{alert} fires: {fires}"), || {
            let response = http(self.port, "GET", &path, "");
            response.is_ok_and(|it| it.status == 200 && it.body.contains("firing") == fires)
        });
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Runs a command at the first server, with the access token in a file.
fn succeeds(nodes: &Nodes, token_file: &str, args: &str) -> bool {
    let mut command = Command::new(quorate_path());
    command.args(args.split(' ')).current_dir(nodes.dir.path());
    command.env("QUORATE_ENDPOINTS", format!("127.0.0.1:{}", nodes.http_port(0)));
    command.env("QUORATE_CREDENTIAL_FILE", token_file).output().unwrap().status.success()
}

#[test]
#[ignore = "long: it waits for an access token to age"]
fn alerts_precede_an_expiry_and_follow_a_stopped_backup_job_and_a_total_outage() {
    if lacks("prometheus") {
        return;
    }
    let mut nodes = Nodes::start(3, &["--enable-faults"]);
    let url = format!("--endpoints=127.0.0.1:{}", nodes.http_port(0));
    let admin = nodes.dir.path().join("admin.token");
    let first = ["credential", "create", "admin", "--admin", &url, "--output"];
    assert!(Command::new(quorate_path()).args(first).arg(admin).status().unwrap().success());
    let create = |nodes: &Nodes, name: &str, flags: &str| {
        let args = format!("credential create {name} {flags} --output {name}.token");
        until(&format!("{name} is created"), || succeeds(nodes, "admin.token", &args));
    };
    create(&nodes, "prometheus", "--metrics");
    create(&nodes, "backups", "--backup");
    let prometheus = Prometheus::start(&nodes);

    prometheus.wait_for("QuorateBackupTooOld", true);
    assert!(succeeds(&nodes, "backups.token", "backup ."));
    prometheus.wait_for("QuorateBackupTooOld", false);
    prometheus.wait_for("QuorateBackupTooOld", true);

    create(&nodes, "job", "--read jobs/ --ttl 40s");
    assert!(succeeds(&nodes, "job.token", "names"));
    sleep(Duration::from_secs(31));
    prometheus.wait_for("QuorateAccessTokenEnds", false);
    assert!(succeeds(&nodes, "job.token", "names"));
    prometheus.wait_for("QuorateAccessTokenEnds", true);
    assert!(succeeds(&nodes, "job.token", "names"), "the alert has to precede the expiry");
    until("the audit log names the credential", || {
        let names_it = |line: &str| line.contains("expired access token") && line.contains("job");
        !succeeds(&nodes, "job.token", "names") && nodes.log(0).lines().any(names_it)
    });

    prometheus.wait_for("QuorateCredentialsDiffer", false);
    let token = fs::read_to_string(nodes.dir.path().join("admin.token")).unwrap();
    let authorization = format!("Authorization: Bearer {}\r\n", token.trim());
    let partition = json!({ "incoming": { "drop": true }, "outgoing": { "drop": true } });
    let faults = json!({ "peers": { "1": partition, "2": partition } }).to_string();
    let cut = http_with(nodes.http_port(2), "PUT", "/v1/faults", &authorization, &faults);
    assert_eq!(cut.unwrap().status, 200);
    create(&nodes, "late", "--metrics");
    prometheus.wait_for("QuorateCredentialsDiffer", true);
    prometheus.wait_for("QuorateNoQuorum", true);

    prometheus.wait_for("QuorateAllServersDown", false);
    nodes.kill_all();
    prometheus.wait_for("QuorateAllServersDown", true);
}
