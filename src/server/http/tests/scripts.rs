//! Golden scripts of the API: requests as a user types them, and their responses.

use std::error::Error;

use goldenscript::{Command, Context, Runner};
use test_kit::root;
use test_support::raw;
use tokio::runtime::Runtime;

use super::support::{Server, reference};

/// Headers that scripts show; the others are always the same or change with the clock.
const SHOWN: [&str; 7] = [
    "allow",
    "etag",
    "quorate-mode",
    "quorate-revision",
    "location",
    "retry-after",
    "access-control-allow-origin",
];

/// Runs the requests of a script against one server.
struct Api {
    runtime: Runtime,
    server: Server,
}

impl Runner for Api {
    type Command = Command;

    /// Sends the request `METHOD PATH [BODY] [Header=value]…`, and prints the response.
    fn run(&mut self, command: &Command, _: &Context) -> Result<String, Box<dyn Error>> {
        let mut arguments = command.consume_args();
        let path = arguments.next_pos().ok_or("a path is missing")?;
        let body = arguments.next_pos().unwrap_or_default();
        let mut headers = Vec::new();
        while let Some(header) = arguments.next_key() {
            headers.push(header);
        }
        arguments.reject_next()?;

        let sending = raw::send(self.server.addr, &command.name, path, &headers, body.as_bytes());
        let response = self.runtime.block_on(sending);

        // `code` asserts that an error is a well-formed problem document.
        if response.status >= 400 {
            response.code();
        }
        assert_eq!(response.header("quorate-node"), Some("1"));

        let shown =
            SHOWN.iter().filter_map(|name| Some(format!(" {name}={}", response.header(name)?)));
        Ok(format!("{}{}\n{}", response.status, shown.collect::<String>(), response.body))
    }
}

fn run(script: &str) {
    let runtime = Runtime::new().unwrap();
    let server = runtime.block_on(Server::start(reference()));
    let path = root().join("tests/data/scripts/http").join(script);
    goldenscript::run(&mut Api { runtime, server }, path).unwrap();
}

#[test]
fn names_are_registered_looked_up_and_unregistered() {
    run("names.txt");
}

#[test]
fn groups_are_joined_listed_and_left() {
    run("groups.txt");
}

#[test]
fn bad_input_of_every_kind_gets_an_error_that_says_what_is_wrong() {
    run("rejections.txt");
}

#[test]
fn c6_an_abandoned_attempt_cannot_undo_a_later_write() {
    run("epochs.txt");
}

#[test]
fn nodes_are_promoted_and_removed() {
    run("nodes.txt");
}

#[test]
fn the_cluster_its_conflicts_and_faults_are_served() {
    run("cluster.txt");
}
