//! `tests/data/golden/` has a data directory and a backup from each release, which
//! `tests/data/golden/record` creates. Every later release must be able to restore the backup.
//!
//! The clusters of releases before 0.5.0 have a version that is no longer supported. For those
//! releases, `upgraded.tar.gz` is the same directory after `quorate cluster upgrade` with 0.5.0,
//! which still contains the old log entries and the old snapshot.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use test_support::nodes::{Nodes, free_port, http, quorate, stderr};

const UPGRADED: &str = "upgraded.tar.gz";

fn releases() -> Vec<PathBuf> {
    let golden =
        fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/golden")).unwrap();
    let found =
        golden.map(|entry| entry.unwrap().path()).filter(|dir| dir.join("data.tar.gz").exists());
    let found = found.collect::<Vec<_>>();
    assert!(!found.is_empty());
    found
}

/// Starts a node on a directory populated by `fill`, and checks that it has the recorded data.
fn check(release: &Path, fill: impl Fn(&Path)) {
    let mut nodes = Nodes::unstarted("127.0.0.1", vec![(free_port(), free_port())], &[]);
    fill(&nodes.data(0));
    nodes.restart(0);
    nodes.wait_ready(0);
    let read = |path, field: &str| {
        http(nodes.http_port(0), "GET", path, "").unwrap().json()[field].clone()
    };
    let recorded = |file, field: &str| {
        serde_json::from_slice::<serde_json::Value>(&fs::read(release.join(file)).unwrap()).unwrap()
            [field]
            .clone()
    };
    for (path, file, field) in [
        ("/v1/cp/names", "names.json", "names"),
        ("/v1/cp/groups/web/members", "web.json", "members"),
    ] {
        assert!(
            recorded(file, field).as_array().is_some_and(|entries| !entries.is_empty()),
            "{file}"
        );
        assert_eq!(read(path, field), recorded(file, field), "{path}");
    }
    assert_eq!(
        http(nodes.http_port(0), "POST", "/v1/cp/leases/kept/keepalive", "").unwrap().status,
        200
    );
}

fn unpack(archive: &Path, data: &Path) {
    fs::create_dir(data).unwrap();
    let mut tar = Command::new("tar");
    assert!(tar.arg("-xzf").arg(archive).arg("-C").arg(data).status().unwrap().success());
}

/// Returns the path and the content of each file below a directory.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    found
}

#[test]
fn v2_the_data_directory_of_each_release_is_read_once_it_has_a_supported_version() {
    for release in releases() {
        let upgraded = release.join(UPGRADED);
        let archive = if upgraded.exists() { upgraded } else { release.join("data.tar.gz") };
        check(&release, |data| unpack(&archive, data));
    }
}

#[test]
fn v2_the_data_directory_of_an_unsupported_version_is_rejected_unchanged() {
    let mut unsupported = releases();
    unsupported.retain(|release| release.join(UPGRADED).exists());
    assert!(!unsupported.is_empty());

    for release in unsupported {
        let mut nodes = Nodes::unstarted("127.0.0.1", vec![(free_port(), free_port())], &[]);
        let data = nodes.data(0);
        unpack(&release.join("data.tar.gz"), &data);
        let before = files(&data);

        nodes.restart(0);
        assert!(!nodes.wait_ended(0).success());
        let advice = "release 0.5.0, and run `quorate cluster upgrade` first";
        assert!(nodes.last_log_line(0).ends_with(advice), "{}", nodes.log(0));

        let [from, to] = [&data, &nodes.data(1)].map(|dir| dir.display().to_string());
        let error = stderr(&quorate(&["restore", "--wait=0s", "--from", &from, "--data", &to]));
        assert!(error.contains("run this command with release 0.5.0"), "{error}");
        assert!(files(&data) == before, "the directory of {} has changed", release.display());
    }
}

#[test]
fn the_backup_of_each_release_is_restored() {
    for release in releases() {
        check(&release, |data| {
            let file = release.join("table.backup");
            let data = data.to_str().unwrap();
            // This machine's clock may be behind the backup.
            let flags = ["--data", data, "--name", "node-1", "--revision-above", "1000"];
            let done =
                quorate(&[&["restore", "--wait=0s", file.to_str().unwrap()], &flags[..]].concat());
            assert!(done.status.success(), "{}", stderr(&done));
        });
    }
}

#[test]
fn v2_what_needs_version_4_is_malformed_until_the_upgrade() {
    let release =
        releases().into_iter().find(|release| release.ends_with("release-0.6.0")).unwrap();
    let mut nodes = Nodes::unstarted("127.0.0.1", vec![(free_port(), free_port())], &[]);
    unpack(&release.join("data.tar.gz"), &nodes.data(0));
    nodes.restart(0);
    nodes.wait_ready(0);

    let port = nodes.http_port(0);
    let put = |query: &str, body| {
        http(port, "PUT", &format!("/v1/cp/names/new?takeover=true{query}"), body).unwrap()
    };
    let take_over = ["register", "new", "--owner", "a", "--takeover", "--json"];
    put("", r#"{"owner":"a","meta":{"n":1}}"#);

    let early = put("&keep_meta=true", r#"{"owner":"a"}"#);
    assert_eq!((early.status, &early.json()["retryable"]), (400, &false.into()));

    super::cli::expect(port, &["cluster", "upgrade"], 0, "");
    super::cli::expect(port, &take_over, 0, r#""meta":{"n":1}"#);
    assert_eq!(put("&keep_meta=true", r#"{"owner":"a"}"#).json()["meta"]["n"], 1);
    let other = put("&keep_meta=true", r#"{"owner":"b","meta":{"n":2}}"#);
    assert_eq!(other.json()["meta"]["n"], 2);
}
