//! Runs the Python client's own tests against real nodes.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use test_support::certificates::Authority;
use test_support::nodes::{Nodes, quorate_path, stderr};
use test_support::temporary;

use crate::doc_examples::lacks;
use crate::security::{SingleNode, new_credential};

/// The tests that start their own cluster. They mostly wait, so they run in parallel with the rest.
const AVAILABILITY: [&str; 2] = ["tests/test_availability.py", "tests/test_stopping.py"];
const SIGNALS: &str = "tests/test_signals.py";

/// Returns the command that runs the Python client's tests, or none if Python is missing.
fn python(endpoints: &str) -> Option<Command> {
    if lacks("python3") {
        return None;
    }
    let mut command = Command::new("python3");
    command
        .args(["-m", "unittest", "--verbose"])
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/python"))
        .env("QUORATE_ENDPOINTS", endpoints)
        .env("QUORATE_PROGRAM", quorate_path())
        // Write nothing into the source tree.
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .stdin(Stdio::null());
    Some(command)
}

#[track_caller]
fn passes(mut tests: Command) {
    let output = tests.output().unwrap();
    assert!(output.status.success(), "{}", stderr(&output));
    assert!(!stderr(&output).contains("skipped"), "{}", stderr(&output));
}

#[test]
fn the_python_client_passes_its_tests() {
    let nodes = Nodes::start(3, &["--enable-faults"]);
    let urls =
        nodes.ports.iter().map(|(http, _)| format!("http://127.0.0.1:{http}")).collect::<Vec<_>>();
    let Some(mut tests) = python(&urls.join(",")) else { return };
    let files = fs::read_dir(tests.get_current_dir().unwrap().join("tests")).unwrap();
    let files = files.map(|file| format!("tests/{}", file.unwrap().file_name().display()));
    tests.args(files.filter(|file| {
        file.starts_with("tests/test_") && !AVAILABILITY.contains(&file.as_str()) && file != SIGNALS
    }));
    passes(tests);
}

#[test]
fn the_python_client_is_as_available_as_the_ap_servers() {
    let Some(mut tests) = python("") else { return };
    tests.args(AVAILABILITY);
    passes(tests);
}

#[test]
#[ignore = "long: hundreds of interruptions"]
fn no_signal_makes_the_python_client_leak_a_lock() {
    let nodes = Nodes::start(1, &[]);
    let Some(mut tests) = python(&format!("http://127.0.0.1:{}", nodes.http_port(0))) else {
        return;
    };
    tests.arg(SIGNALS);
    passes(tests);
}

#[test]
fn the_python_client_presents_its_access_token_and_certificate() {
    let dir = temporary();
    let authority = Authority::new();
    let clients = Authority::new();
    let ca = authority.file(dir.path(), "ca");
    let client_ca = clients.file(dir.path(), "clients");
    let files = authority.issue(dir.path(), "http", "localhost");
    let own = clients.issue(dir.path(), "own", "client");
    let (token, line) = new_credential(&["tests", "--write", "test/"]);
    let credentials = dir.path().join("credentials");
    fs::write(&credentials, line).unwrap();
    let flags = [
        "--tls-cert",
        &files.cert,
        "--tls-key",
        &files.key,
        "--tls-client-ca",
        client_ca.to_str().unwrap(),
    ];
    let node = SingleNode::start(
        dir,
        &[&flags[..], &["--credentials", credentials.to_str().unwrap()]].concat(),
    );
    let Some(mut tests) = python(&format!("https://localhost:{}", node.port)) else { return };
    tests
        .env("QUORATE_TLS_ROOTS", ca)
        .env("QUORATE_TLS_CERT", &own.cert)
        .env("QUORATE_TLS_KEY", &own.key);
    tests.env("QUORATE_CREDENTIAL", token).args([
        "-k",
        "has_one_owner",
        "-k",
        "RegistryTest.test_a_member",
    ]);
    tests.args(["-k", "verified_by_its_name"]);
    passes(tests);
}
