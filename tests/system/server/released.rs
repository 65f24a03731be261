//! `tests/data/golden/` has a data directory and a backup from each release, which every later
//! release must be able to read. `tests/data/golden/record` creates them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use test_support::nodes::{Nodes, free_port, http, quorate, stderr};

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

#[test]
fn the_data_directory_of_each_release_is_read() {
    for release in releases() {
        check(&release, |data| {
            fs::create_dir(data).unwrap();
            let mut tar = Command::new("tar");
            assert!(
                tar.arg("-xzf")
                    .arg(release.join("data.tar.gz"))
                    .arg("-C")
                    .arg(data)
                    .status()
                    .unwrap()
                    .success()
            );
        });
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
            let done = quorate(&[&["restore", file.to_str().unwrap()], &flags[..]].concat());
            assert!(done.status.success(), "{}", stderr(&done));
        });
    }
}
