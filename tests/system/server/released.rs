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
use test_support::until;

const UPGRADED: &str = "upgraded.tar.gz";
/// The revision from which a restored cluster continues, here and in `tests/data/golden/record`. It
/// is above any time in microseconds, so that this machine's clock does not matter.
pub const RESTORED_REVISION: &str = "9000000000000000";

/// Returns the directory of each release.
pub fn releases() -> Vec<PathBuf> {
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

pub fn unpack(archive: &Path, data: &Path) {
    fs::create_dir(data).unwrap();
    let mut tar = Command::new("tar");
    assert!(tar.arg("-xf").arg(archive).arg("-C").arg(data).status().unwrap().success());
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
            let flags = ["--data", data, "--name", "node-1", "--revision-above", RESTORED_REVISION];
            let done =
                quorate(&[&["restore", "--wait=0s", file.to_str().unwrap()], &flags[..]].concat());
            assert!(done.status.success(), "{}", stderr(&done));
        });
    }
}

#[test]
fn v3_a_leader_raises_version_3_to_4_by_itself_and_no_further() {
    let release =
        releases().into_iter().find(|release| release.ends_with("release-0.6.0")).unwrap();
    let mut nodes = Nodes::unstarted("127.0.0.1", vec![(free_port(), free_port())], &[]);
    unpack(&release.join("data.tar.gz"), &nodes.data(0));
    nodes.restart(0);
    nodes.wait_ready(0);

    let port = nodes.http_port(0);
    let version = || http(port, "GET", "/v1/cluster", "").unwrap().json()["cluster_version"].take();
    assert_eq!(version(), 4);

    // Only version 4 can keep the metadata, which is that of a name from version 3.
    let path = "/v1/cp/names/snapshot?takeover=true&keep_meta=true";
    let kept = http(port, "PUT", path, r#"{"owner":"a"}"#).unwrap();
    assert_eq!(kept.json()["meta"]["port"], 1, "{kept:?}");

    // A server that leads again has no reason to raise the version again.
    nodes.kill(0);
    nodes.restart(0);
    nodes.wait_ready(0);
    assert_eq!(version(), 4);

    super::cli::expect(port, &["cluster", "upgrade"], 0, "");
    until("the cluster has version 5", || version() == 5);
}
