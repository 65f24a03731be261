//! Other systems under the same faults. The referee must find the known behaviour of each.

use std::process::Command;

use quorate_referee::internals::systems::{clock, disk};
use quorate_referee::network;
use serde_json::Value;
use test_support::{skipped, temporary};

use super::comparison::compare_in_child;

/// Runs a comparison in a child process. Returns none, and prints why, if it was skipped.
fn report(systems: &str, arguments: &[&str]) -> Option<Value> {
    if arguments.contains(&"netns")
        && let Some(reason) = network::missing()
    {
        skipped(&reason);
        return None;
    }
    let dir = temporary();
    let arguments = [&["--systems", systems][..], arguments].concat();
    let (code, report, printed) = compare_in_child(&dir.path().join("run"), &arguments);
    if let Some(skipped) = report["skipped"].as_array().unwrap().first() {
        test_support::skipped(skipped["why"].as_str().unwrap());
        return None;
    }
    assert!(!printed.contains("could not be finished"), "{printed}");
    let mut found = report["systems"].as_array().unwrap().iter();
    let is_violated = found.any(|found| found["verdict"] == "violated");
    assert_eq!(code, Some(is_violated.into()), "{printed}");
    Some(report)
}

fn through_halves(systems: &str, seconds: &str) -> Option<Value> {
    let arguments = [
        "--nodes",
        "3",
        "--seed",
        "31",
        "--faults",
        "halves",
        "--net",
        "netns",
        "--seconds-per-system",
    ];
    report(systems, &[&arguments[..], &[seconds]].concat())
}

fn of<'a>(report: &'a Value, system: &str) -> &'a Value {
    report["systems"].as_array().unwrap().iter().find(|found| found["system"] == system).unwrap()
}

pub fn verdict<'a>(found: &'a Value, guarantee: &str) -> &'a str {
    let guarantee = found["promises"].as_array().unwrap().iter().find(|p| p["id"] == guarantee);
    guarantee.map_or("none", |guarantee| guarantee["verdict"].as_str().unwrap())
}

fn fact<'a>(found: &'a Value, what: &str) -> &'a str {
    let fact = found["facts"].as_array().unwrap().iter().find(|fact| fact["what"] == what);
    fact.unwrap_or_else(|| panic!("no {what}: {}", found["facts"]))["value"].as_str().unwrap()
}

#[test]
#[ignore = "long: other people's systems"]
fn etcd_is_linearizable_and_its_serializable_reads_are_stale() {
    // Both partitions must outlast an election, because no read is stale until there is a new
    // leader.
    let Some(report) = through_halves("etcd,etcd-stale", "16") else { return };
    let etcd = of(&report, "etcd");
    let stale = of(&report, "etcd-stale");
    for guarantee in [
        "linearizable-names",
        "linearizable-groups",
        "linearizable-writes",
        "one-owner",
        "nothing-lost",
    ] {
        assert_eq!(verdict(etcd, guarantee), "holds", "{guarantee}: {}", etcd["promises"]);
    }
    assert_eq!(etcd["stale_reads"]["stale"], 0);
    assert_eq!(verdict(stale, "linearizable-writes"), "holds", "{}", stale["promises"]);
    assert_eq!(verdict(stale, "linearizable-names"), "violated", "{}", stale["promises"]);
    assert_ne!(stale["stale_reads"]["stale"], 0);
    assert!(fact(etcd, "program").starts_with("etcd 3."));
}

#[test]
#[ignore = "long: other people's systems"]
fn zookeepers_writes_are_linearizable() {
    let Some(report) = through_halves("zookeeper", "12") else { return };
    let found = of(&report, "zookeeper");
    for guarantee in [
        "linearizable-writes",
        "one-owner",
        "nothing-lost",
        "nothing-resurrected",
        "minority-refuses",
    ] {
        assert_eq!(verdict(found, guarantee), "holds", "{guarantee}: {}", found["promises"]);
    }
    assert!(fact(found, "program").starts_with("ZooKeeper 3."));
}

#[test]
#[ignore = "long: other people's systems"]
fn consul_and_cp_behind_our_agent_are_linearizable_through_one_adapter() {
    let Some(report) = through_halves("consul,cp-agent", "24") else { return };
    for found in [of(&report, "consul"), of(&report, "cp-agent")] {
        for guarantee in [
            "linearizable-names",
            "linearizable-groups",
            "one-owner",
            "nothing-lost",
            "minority-refuses",
        ] {
            assert_eq!(verdict(found, guarantee), "holds", "{guarantee}: {}", found["promises"]);
        }
        assert!(fact(found, "its adapter adds").ends_with(" ms"));
    }
}

#[test]
#[ignore = "long: other people's systems"]
fn global_gives_one_name_to_both_sides_of_a_partition() {
    let Some(report) = through_halves("erlang-global", "24") else { return };
    let found = of(&report, "erlang-global");
    assert_ne!(found["duplicates"]["names"], 0, "{}", found["promises"]);

    // The nodes usually stay disconnected after the heal, but any late message reconnects them. OTP
    // then kills one owner of each duplicate name, and without that the nodes cannot agree.
    let has_reconnected = fact(found, "processes killed by a conflict") != "0";
    match verdict(found, "agreement") {
        "holds" => assert!(has_reconnected, "{}", found["facts"]),
        other => assert_eq!(other, "violated", "{}", found["promises"]),
    }
}

#[test]
#[ignore = "long: other people's systems"]
fn pg_stays_apart_after_the_heal_and_loses_nothing() {
    let Some(report) = through_halves("erlang-pg", "12") else { return };
    let found = of(&report, "erlang-pg");
    assert_eq!(verdict(found, "nothing-lost"), "holds", "{}", found["promises"]);
    assert_eq!(verdict(found, "agreement"), "violated", "{}", found["promises"]);
    // The system has no names, so the report does not mention them.
    assert_eq!(verdict(found, "linearizable-names"), "none");
}

#[test]
#[ignore = "long: other people's systems"]
fn one_database_is_linearizable_and_serves_whoever_reaches_it() {
    let Some(report) = through_halves("postgresql", "10") else { return };
    let single = of(&report, "postgresql");
    for guarantee in ["linearizable-names", "linearizable-groups", "one-owner", "nothing-lost"] {
        assert_eq!(verdict(single, guarantee), "holds", "{guarantee}: {}", single["promises"]);
    }
    assert_eq!(verdict(single, "all-answer"), "violated", "{}", single["promises"]);
}

#[test]
#[ignore = "long: other people's systems"]
fn other_systems_recover_from_kills_and_pauses_with_their_data() {
    for system in ["etcd", "zookeeper", "consul", "cp-agent", "erlang-pg", "postgresql"] {
        let arguments = [
            "--nodes",
            "3",
            "--seed",
            "32",
            "--faults",
            "kill,pause",
            "--seconds-per-system",
            "12",
        ];
        let Some(report) = report(system, &arguments) else { continue };
        let found = of(&report, system);
        let faults = found["faults"].as_array().unwrap();
        assert!(
            faults.iter().all(|fault| fault["state"] == "installed"),
            "{system}: {}",
            found["faults"]
        );
        assert_eq!(faults.len(), 2);
        if system != "erlang-pg" {
            assert_eq!(verdict(found, "nothing-lost"), "holds", "{system}: {}", found["promises"]);
            assert_eq!(
                verdict(found, "linearizable-writes"),
                "holds",
                "{system}: {}",
                found["promises"]
            );
        }
    }
}

#[test]
#[ignore = "long: other people's systems"]
fn etcd_and_postgresql_survive_disk_faults_and_only_postgresql_can_be_skewed() {
    if let Some(reason) =
        disk::missing().or(clock::library().is_none().then(|| clock::MISSING.to_owned()))
    {
        return skipped(&reason);
    }
    let faults = "power-cut,disk-full,skew";
    let arguments = [
        "--nodes",
        "3",
        "--seed",
        "32",
        "--faults",
        faults,
        "--seconds-per-system",
        "30",
        "--rate",
        "50",
    ];
    let Some(report) = report("etcd,postgresql", &arguments) else { return };
    for system in ["etcd", "postgresql"] {
        let found = of(&report, system);
        assert_eq!(verdict(found, "nothing-lost"), "holds", "{system}: {}", found["promises"]);
        for fault in found["faults"].as_array().unwrap() {
            // etcd is written in Go. It may load libfaketime, but never calls it.
            let expected =
                if system == "etcd" && fault["kind"] == "skew" { "skipped" } else { "installed" };
            assert_eq!(fault["state"], expected, "{system}: {fault}");
        }
    }
}

#[test]
#[ignore = "long: other people's systems"]
fn on_loopback_other_systems_are_not_partitioned_and_the_report_says_so() {
    let Some(report) =
        report("etcd", &["--nodes", "3", "--seconds-per-system", "8", "--faults", "halves"])
    else {
        return;
    };
    let found = of(&report, "etcd");
    for fault in found["faults"].as_array().unwrap() {
        assert_eq!(fault["state"], "skipped");
        assert!(fault["detail"].as_str().unwrap().contains("needs --net netns"), "{fault}");
    }
    assert!(
        found["doubts"][0].as_str().unwrap().contains("never installed"),
        "{}",
        found["doubts"]
    );
}

#[test]
fn a_system_that_is_not_installed_is_skipped_with_the_line_that_installs_it() {
    let dir = temporary();
    let mut compare = Command::new(env!("CARGO_BIN_EXE_quorate"));
    // The program cannot be found.
    compare
        .args(["compare", "--seconds-per-system", "8", "--systems", "etcd,erlang-global"])
        .env("PATH", dir.path());
    let done = compare.current_dir(dir.path()).output().unwrap();
    let shown = String::from_utf8_lossy(&done.stdout);
    let error = String::from_utf8_lossy(&done.stderr);
    for line in ["apt-get install etcd-server", "apt-get install erlang-base"] {
        assert!(shown.contains(line), "{shown}{error}");
    }
    // Nothing ran, so nothing is known.
    assert_eq!(done.status.code(), Some(2), "{shown}{error}");
}
