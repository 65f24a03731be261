//! The tests of the Elixir client, against clusters of their own.

use std::path::Path;
use std::process::{Child, Command, Stdio};

use test_support::browser::BROWSERS;
use test_support::nodes::{free_port, quorate_path};
use test_support::{skipped, temporary};

use crate::dev::{Dev, free_ports};

/// Succeeds if a JSON library is available.
const HAS_JSON: &str =
    "System.halt(if Enum.any?([:json, :jiffy], &Code.ensure_loaded?/1), do: 0, else: 1)";

/// The number of clusters among which the test files are divided. Tests that partition a cluster
/// must run sequentially, and spend most of their time waiting.
const PARTITIONS: usize = 2;

/// Erlang's port mapper. If the test did not start its own, Erlang would start one that outlives
/// the test.
struct Epmd(Child);

impl Drop for Epmd {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn the_elixir_client_passes_its_tests() {
    match Command::new("elixir").args(["-e", HAS_JSON]).output() {
        Err(_) => return skipped("elixir is not installed"),
        Ok(output) if !output.status.success() => {
            return skipped("there is neither OTP 27 nor jiffy");
        }
        Ok(_) => {}
    }
    let _no_browsers = BROWSERS.blocking_write();
    let port = &free_port().to_string();
    let epmd = Command::new("epmd")
        .args(["-address", "127.0.0.1", "-port", port])
        .stderr(Stdio::null())
        .spawn();
    let Ok(_epmd) = epmd.map(Epmd) else { return skipped("epmd is not on the PATH") };
    std::thread::scope(|scope| {
        for partition in 1..=PARTITIONS {
            scope.spawn(move || assert_partition_passes(partition, port));
        }
    });
}

fn assert_partition_passes(partition: usize, epmd_port: &str) {
    let dir = temporary();
    let cluster = Dev::start(&dir, free_ports(), &[]);
    cluster.says("Ctrl-C stops the cluster");
    let output = Command::new("mix")
        .args(["test", "--warnings-as-errors", "--partitions", &PARTITIONS.to_string()])
        .env("MIX_TEST_PARTITION", partition.to_string())
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/elixir"))
        .env("MIX_ENV", "test")
        .env("MIX_HOME", dir.path())
        .env("MIX_BUILD_PATH", dir.path().join("build"))
        .env("TMPDIR", dir.path())
        .env("ERL_CRASH_DUMP", dir.path().join("crash.dump"))
        .env("LC_ALL", "C.UTF-8")
        .env("ERL_EPMD_PORT", epmd_port)
        // Erlang's idle schedulers spin and yield. On a busy machine the kernel then deschedules
        // them for hundreds of milliseconds, which would look like a late client.
        .env("ERL_FLAGS", "+sbwt none +sbwtdcpu none +sbwtdio none")
        .env("QUORATE", quorate_path())
        .env("QUORATE_DEV_PORT", cluster.port.to_string())
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let [printed, errors] =
        [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
    assert!(output.status.success(), "{printed}\n{errors}");
}
