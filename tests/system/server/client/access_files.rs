//! The Rust client and the commands, on the CA, key and token files that all clients are tested on.

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};

use quorate_client::{BuildError, Client, Mode};
use test_kit::root;
use test_support::nodes::{Nodes, free_port, quorate_path, stderr};
use test_support::{temporary, until};

use crate::doc_examples::lacks;

/// The files of a client, relative to the directory of the shared files.
#[derive(Clone, Copy, Debug)]
struct Files<'a> {
    dir: &'a Path,
    roots: &'a str,
    cert: &'a str,
    key: &'a str,
    token: &'a str,
}

impl Files<'_> {
    fn client(self, port: u16) -> Result<Client, BuildError> {
        let builder = Client::builder().endpoints([format!("localhost:{port}")]).mode(Mode::Ap);
        builder
            .tls_roots_file(self.dir.join(self.roots))
            .tls_identity_files(self.dir.join(self.cert), self.dir.join(self.key))
            .credential_file(self.dir.join(self.token))
            .build()
    }

    fn command(self, port: u16) -> Command {
        let mut command = Command::new(quorate_path());
        command.args(["names", "--mode=ap", &format!("--endpoints=localhost:{port}")]);
        command.args(["--tls-roots", self.roots, "--tls-cert", self.cert, "--tls-key", self.key]);
        command.args(["--credential-file", self.token]).current_dir(self.dir);
        command
    }
}

/// Starts a server that has this certificate, and requires one of the new CA.
fn server(dir: &Path, name: &str) -> Nodes {
    let flags = [
        format!("--tls-cert={}/{name}.pem", dir.display()),
        format!("--tls-key={}/{name}.key", dir.display()),
        format!("--tls-client-ca={}/new-ca.pem", dir.display()),
    ];
    let ports = vec![(free_port(), free_port())];
    let mut nodes = Nodes::unstarted("127.0.0.1", ports, &flags.each_ref().map(String::as_str));
    nodes.restart(0);
    nodes
}

/// Returns the access token that a command sends from this file.
fn sent_token(file: &Path) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut command = Command::new(quorate_path());
    command.args(["names", "--mode=ap", "--timeout-ms=30000", "--credential-file"]).arg(file);
    command.arg(format!("--endpoints={}", listener.local_addr().unwrap()));
    let mut child = command.stderr(Stdio::null()).spawn().unwrap();

    let mut lines = BufReader::new(listener.accept().unwrap().0).lines().map(Result::unwrap);
    let token =
        lines.find_map(|line| Some(line.strip_prefix("authorization: Bearer ")?.to_owned()));
    child.kill().unwrap();
    child.wait().unwrap();
    token.unwrap()
}

#[tokio::test]
async fn the_shared_files_are_accepted_or_rejected_as_by_every_client() {
    if lacks("python3") || lacks("openssl") {
        return;
    }
    let directory = temporary();
    let dir = directory.path();
    let generating = Command::new(root().join("tests/data/access/generate")).arg(dir).status();
    assert!(generating.unwrap().success());
    let token = fs::read_to_string(dir.join("token.txt")).unwrap().trim().to_owned();

    let roots = "roots.accepted.two.plain";
    let usual = Files { dir, roots, cert: "client.pem", key: "client.key", token: "token.txt" };
    let servers = ["old-server", "new-server"].map(|name| server(dir, name));
    let ports = servers.each_ref().map(|nodes| nodes.http_port(0));
    for port in ports {
        until("the server serves", || usual.command(port).output().unwrap().status.success());
    }

    for line in fs::read_to_string(dir.join("expected.tsv")).unwrap().lines() {
        let [kind, file, result] = Vec::from_iter(line.split('\t'))[..] else { panic!("{line}") };
        let files = match kind {
            "roots" => Files { roots: file, ..usual },
            "cert" => Files { cert: file, ..usual },
            "key" => Files { key: file, ..usual },
            "token" => Files { token: file, ..usual },
            _ => panic!("{line}"),
        };

        if result == "rejected" {
            let output = files.command(ports[0]).output().unwrap();
            assert_eq!(output.status.code(), Some(64), "{file}: {output:?}");
            let errors = stderr(&output) + &files.client(ports[0]).expect_err(file).to_string();
            let content = fs::read_to_string(dir.join(file)).unwrap();
            let mut secrets = content.split_whitespace().filter(|word| word.len() > 30);
            assert!(!secrets.any(|secret| errors.contains(secret)), "{file}: {errors}");
        } else if kind == "token" {
            assert!(files.client(ports[0]).expect(file).access_settings().contains(&token));
            assert_eq!(sent_token(&dir.join(file)), token, "{file}");
        } else {
            for port in ports {
                files.client(port).expect(file).all_names("").await.expect(file);
                let output = files.command(port).output().unwrap();
                assert!(output.status.success(), "{file}: {output:?}");
            }
        }
    }
}
