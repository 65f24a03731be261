//! Stored data gives the same table as in the release that wrote it (protocol V2).
//!
//! The subdirectories of `tests/data/golden/release-*/` have every kind of row and of log entry,
//! and `tests/data/golden/record` describes their files. A table is compared as the bytes in its
//! backup, which also have what no response shows, such as epochs and the tickets of waiters. Each
//! lease in these tables lasts for a day, so only the ticks of lingering change it during a test.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use quorate_api::committed;
use quorate_table::{Events, LogCommand, snapshot};
use serde_json::Value;
use test_support::nodes::{Nodes, free_port, quorate, stderr};

use super::released::{RESTORED_REVISION, releases, unpack};

/// The fixture that 0.7.0 cannot open within 512 MiB.
const OVERSIZED: &str = "release-0.7.0/oversized";

/// A data directory of a release, and what that release has made of it.
struct Fixture {
    dir: PathBuf,
    /// Requests, each with its response. The last ones change the table.
    exchanges: Vec<Value>,
}

impl Fixture {
    fn all() -> Vec<Self> {
        let files = releases().into_iter().flat_map(|release| fs::read_dir(release).unwrap());
        let dirs = files.map(|file| file.unwrap().path()).filter(|path| path.is_dir());
        let found = Vec::from_iter(dirs.map(Self::read));
        assert!(found.iter().any(|fixture| fixture.dir.ends_with(OVERSIZED)));
        found
    }

    fn read(dir: PathBuf) -> Self {
        let json = decompress(&dir.join("exchanges.json.gz"));
        let exchanges = serde_json::from_slice(&json).unwrap();
        Self { dir, exchanges }
    }

    /// Returns the headers with which an admin sends a request.
    fn admin(&self) -> &Value {
        &self.exchanges[0]["headers"]
    }

    /// Returns a server that has not started yet, on the recorded directory.
    fn unpack(&self) -> Nodes {
        let nodes = unstarted();
        unpack(&self.dir.join("data.tar.xz"), &nodes.data(0));
        nodes
    }

    /// Returns the name of the backup with the table of the recorded directory, in the format of
    /// version 4 or later.
    fn served_backup(&self) -> &'static str {
        let upgraded = "upgraded.backup.gz";
        if self.dir.join(upgraded).exists() { upgraded } else { "online.backup.gz" }
    }

    /// Checks that a server has the table of this backup, and gives the recorded responses.
    fn check(&self, nodes: &Nodes, backup: &str) {
        nodes.wait_ready(0);
        let port = nodes.http_port(0);
        let dir = self.dir.display();

        // The backup precedes the writes below. It is compared last, because a wrong response is
        // easier to understand than a wrong byte.
        let (status, served) = send(port, "GET cluster/backup?timeout_ms=30000", self.admin());
        assert_eq!(status, 200, "{dir}: {}", String::from_utf8_lossy(&served));

        for exchange in &self.exchanges {
            let request = exchange["request"].as_str().unwrap();
            let (status, body) = send(port, request, &exchange["headers"]);
            let body = serde_json::from_slice::<Value>(&body).unwrap();
            assert_eq!(exchange["status"], status, "{dir}: {request}: {body}");
            assert_includes(&body, &exchange["body"], &format!("{dir}: {request}: body"));
        }

        let recorded = decompress(&self.dir.join(backup));
        let [actual, expected] = &with_equal_ticks([table_of(&served), table_of(&recorded)]);
        let equal_len = actual.iter().zip(expected).take_while(|(one, other)| one == other).count();
        let excerpt = |table: &[u8]| {
            let start = equal_len.saturating_sub(100);
            let end = table.len().min(equal_len + 50);
            table[start..end].escape_ascii().to_string()
        };
        assert!(
            actual == expected,
            "{dir}/{backup}: the table differs at byte {equal_len}\nactual:   {}\nexpected: {}",
            excerpt(actual),
            excerpt(expected)
        );
    }

    /// Restores the source that these arguments name, and checks the new cluster.
    fn check_restored(&self, source: &[&str]) {
        let mut nodes = unstarted();
        let data = nodes.data(0).display().to_string();
        let flags = ["--data", &data, "--name", "node-1", "--revision-above", RESTORED_REVISION];
        let done = quorate(&[&["restore", "--wait=0s"], source, &flags[..]].concat());
        assert!(done.status.success(), "{}: {}", self.dir.display(), stderr(&done));

        nodes.restart(0);
        self.check(&nodes, "restored.backup.gz");
    }
}

fn unstarted() -> Nodes {
    Nodes::unstarted("127.0.0.1", vec![(free_port(), free_port())], &["--memory", "256MiB"])
}

fn decompress(file: &Path) -> Vec<u8> {
    let done = Command::new("gzip").arg("-dc").arg(file).output().unwrap();
    assert!(done.status.success(), "{}", stderr(&done));
    done.stdout
}

/// Returns the part of a backup that follows its header, which names the cluster and the time.
fn table_of(backup: &[u8]) -> &[u8] {
    let header_len = u32::from_le_bytes(backup[8..12].try_into().unwrap());
    &backup[16 + header_len as usize..]
}

/// Adds ticks to the table that has fewer. A leader logs one every second while a lease lingers.
fn with_equal_ticks(tables: [&[u8]; 2]) -> [Vec<u8>; 2] {
    let decode = |table| committed::decode(|| snapshot::decode_slice(table)).unwrap();
    let most = tables.map(|table| decode(table).table.ticks()).into_iter().max().unwrap();
    tables.map(|table| {
        let mut content = decode(table);
        if content.table.ticks() == most {
            return table.to_vec();
        }
        while content.table.ticks() < most {
            content.table.apply_log_command(&LogCommand::Tick, &mut Events::default());
        }
        snapshot::encode_to_vec(&content)
    })
}

/// Sends a request below `/v1/`, and returns the status and the body of its response.
fn send(port: u16, request: &str, headers: &Value) -> (u16, Vec<u8>) {
    // In HTTP/1.0, a body is never chunked, and ends with the connection.
    let (method, path) = request.split_once(' ').unwrap();
    let mut head = format!("{method} /v1/{path} HTTP/1.0\r\nHost: localhost\r\n");
    for (name, value) in headers.as_object().unwrap() {
        head += &format!("{name}: {}\r\n", value.as_str().unwrap());
    }
    head += "Content-Length: 0\r\n\r\n";

    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    stream.write_all(head.as_bytes()).unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).unwrap();

    let status = String::from_utf8_lossy(&response[9..12]).parse().unwrap();
    let head_len = response.windows(4).position(|bytes| bytes == b"\r\n\r\n").unwrap() + 4;
    (status, response.split_off(head_len))
}

/// Asserts that two values are equal, except that an object may have more fields than were
/// recorded. The recorder omits those that change, and a later release may add some.
fn assert_includes(actual: &Value, recorded: &Value, place: &str) {
    match (actual, recorded) {
        (Value::Object(actual), Value::Object(recorded)) => {
            for (key, recorded) in recorded {
                let actual = actual.get(key).unwrap_or_else(|| panic!("{place} lacks {key}"));
                assert_includes(actual, recorded, &format!("{place}.{key}"));
            }
        }
        (Value::Array(actual), Value::Array(recorded)) => {
            for (index, (actual, recorded)) in actual.iter().zip(recorded).enumerate() {
                assert_includes(actual, recorded, &format!("{place}[{index}]"));
            }
            assert_eq!(actual.len(), recorded.len(), "the length of {place}");
        }
        _ => assert_eq!(actual, recorded, "{place}"),
    }
}

#[test]
fn v2_a_server_replays_each_directory_to_the_recorded_table() {
    for fixture in Fixture::all() {
        let mut nodes = fixture.unpack();
        let copy = nodes.data(0).join("credentials.copy");
        let recorded_copy = fs::read(&copy).unwrap();
        nodes.restart(0);
        fixture.check(&nodes, fixture.served_backup());

        // No backup has the removed servers. Removing one again succeeds, unlike an unknown one.
        if fixture.dir.ends_with("snapshot") || fixture.dir.ends_with("version-3") {
            let (status, _) = send(nodes.http_port(0), "DELETE cluster/nodes/2", fixture.admin());
            assert_eq!(status, 200, "{}", fixture.dir.display());
        }

        // A server that cannot read its copy of the credentials only warns, and writes a new one.
        assert!(!nodes.log(0).contains("credentials.copy"), "{}", nodes.log(0));
        assert!(fs::read(&copy).unwrap() == recorded_copy, "{}", fixture.dir.display());
    }
}

#[test]
fn v2_a_restore_replays_each_directory_to_the_recorded_table() {
    for fixture in Fixture::all() {
        let survivor = fixture.unpack();
        fixture.check_restored(&["--from", survivor.data(0).to_str().unwrap()]);
    }
}

#[test]
fn v2_each_backup_is_restored_to_the_recorded_table() {
    for fixture in Fixture::all() {
        let dir = test_support::temporary();
        let file = dir.path().join("backup");
        fs::write(&file, decompress(&fixture.dir.join("online.backup.gz"))).unwrap();
        fixture.check_restored(&[file.to_str().unwrap()]);
    }
}

/// The log has a name with 700 KiB of metadata, and a batch of 1,000 rejected registrations of it.
#[test]
#[cfg(target_os = "linux")]
#[allow(unsafe_code)]
fn a_batch_that_has_exhausted_the_memory_of_a_release_is_replayed_within_the_same_limit() {
    use std::os::unix::process::CommandExt;

    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/golden");
    let fixture = Fixture::read(golden.join(OVERSIZED));
    let mut nodes = fixture.unpack();
    nodes.restart_by(0, |mut command| {
        let limit = libc::rlimit { rlim_cur: 512 << 20, rlim_max: 512 << 20 };
        // SAFETY: the closure makes only a system call.
        unsafe {
            command.pre_exec(move || match libc::setrlimit(libc::RLIMIT_DATA, &limit) {
                0 => Ok(()),
                _ => Err(std::io::Error::last_os_error()),
            })
        }
        .spawn()
    });
    fixture.check(&nodes, fixture.served_backup());
}
