//! The curl recipes, pasted into two terminals at the same time.

use std::fs;

use test_support::nodes::{Nodes, http};
use test_support::{temporary, until};

use super::bad_day::Job;
use super::doc_examples::lacks;
use super::lock_recipes::{block, machine};

/// Pauses a terminal before it revokes its lease, until the test creates the file `NAME.go`.
const PRELUDE: &str = r#"exec > $MACHINE 2>&1
sleep() { command sleep 0.02; }
curl() {
  case "$*" in *DELETE*) echo paused >&2; until [ -e $MACHINE.go ]; do sleep; done ;; esac
  command curl "$@"
}
"#;

struct Terminals {
    nodes: Nodes,
    dir: tempfile::TempDir,
    script: String,
}

impl Terminals {
    fn new(page: &str, text: &str) -> Option<Self> {
        if lacks("curl") || lacks("jq") {
            return None;
        }
        let nodes = Nodes::start(1, &[]);
        let mut script = PRELUDE.to_owned() + &block(page, text);
        for printed in ["localhost:7401", "localhost:7402", "localhost:7403"] {
            script = script.replace(printed, "$QUORATE_ENDPOINTS");
        }
        Some(Self { nodes, dir: temporary(), script })
    }

    /// Pastes the recipe, and waits until the terminal shows a text.
    fn paste(&self, name: &str, shown: &str) -> Job {
        let job = machine(self.dir.path(), self.nodes.http_port(0), name, &self.script);
        until(shown, || self.output(name).contains(shown));
        job
    }

    fn resume(&self, name: &str) {
        fs::write(self.dir.path().join(format!("{name}.go")), "").unwrap();
    }

    fn finish(&self, name: &str, mut job: Job) -> String {
        self.resume(name);
        job.ended();
        self.output(name)
    }

    fn output(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(name)).unwrap_or_default()
    }

    fn exists(&self, path: &str) -> bool {
        http(self.nodes.http_port(0), "GET", path, "").unwrap().status == 200
    }
}

#[test]
fn the_election_has_one_leader_at_a_time_with_rising_fencing_tokens() {
    let Some(terminals) = Terminals::new("docs/guides/recipes.md", "names/scheduler") else {
        return;
    };
    let first = terminals.paste("a", "paused");
    let second = terminals.paste("b", "error: 409");
    assert!(!terminals.output("b").contains("step"));

    let tokens = [terminals.finish("a", first), terminals.finish("b", second)].map(|output| {
        let token = output.lines().find_map(|line| line.strip_prefix("step 5 with fencing token "));
        token.expect(&output).parse::<u64>().unwrap()
    });
    assert!(tokens[0] < tokens[1], "{tokens:?}");
    assert!(!terminals.exists("/v1/cp/names/scheduler"));
}

#[test]
fn a_leader_that_finishes_during_an_outage_frees_its_name_afterwards() {
    let Some(mut terminals) = Terminals::new("docs/guides/recipes.md", "names/scheduler") else {
        return;
    };
    let mut leader = terminals.paste("a", "paused");

    terminals.nodes.kill(0);
    terminals.resume("a");
    until("the revocation fails", || terminals.output("a").contains("curl: (7)"));

    terminals.nodes.restart(0);
    assert!(leader.ended().success(), "{}", terminals.output("a"));
    assert!(!terminals.exists("/v1/cp/names/scheduler"));
}

#[test]
fn a_service_that_stops_does_not_remove_its_successor() {
    let Some(terminals) = Terminals::new("docs/guides/recipes.md", "groups/web/members/") else {
        return;
    };
    let member = "/v1/cp/groups/web/members/10.0.0.5:8080";
    let first = terminals.paste("a", "paused");
    let second = terminals.paste("b", "paused");

    terminals.finish("a", first);
    assert!(terminals.exists(member));
    terminals.finish("b", second);
    assert!(!terminals.exists(member));
}

#[test]
fn the_second_terminal_neither_renews_nor_revokes_the_lease_of_the_first() {
    let Some(terminals) = Terminals::new("docs/reference/http-api.md", "leases/keepalive") else {
        return;
    };
    let _first = terminals.paste("a", "paused");
    let output = terminals.finish("b", terminals.paste("b", "paused"));
    assert!(output.contains("name_taken") && !output.contains("expires_in_ms"), "{output}");
    assert!(terminals.exists("/v1/cp/names/reporter"));
}
