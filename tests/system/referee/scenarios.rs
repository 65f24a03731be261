//! Scenarios with real servers. `.ci/long scenarios` runs the built-in ones.

use std::path::Path;
use std::process::Command;

use quorate_referee::internals::systems::disk;
use quorate_referee::{SCENARIOS, network, write_report};
use serde_json::{Value, json};
use test_support::{skipped, temporary};

use crate::comparison::compare_in_child;
use crate::report::checked;

/// Recounts the outages and the lost writes of a report from the histories.
pub fn assert_recounted(histories: &Path, report: &Path) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/system/referee/recount.py");
    let Ok(done) = Command::new("python3").arg(script).args([histories, report]).output() else {
        return skipped("python3 is not installed");
    };
    let output = String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned();
    assert!(done.status.success() && output.contains("ok: "), "{output}");
}

/// Runs a scenario, in which every system has to pass. Returns the systems of its report.
fn run(scenario: &str, args: &[&str]) -> Vec<Value> {
    let dir = temporary();
    let out = dir.path().join("run");
    let args = [&["--scenario", scenario, "--rate", "100"], args].concat();
    let (code, report, printed) = compare_in_child(&out, &args);
    let systems = report["systems"].as_array().unwrap().clone();
    assert!(code == Some(0) && systems.iter().all(|it| it["verdict"] == "holds"), "{printed}");
    assert_recounted(&out, &out.join("report.json"));
    systems
}

/// Returns a figure of one of a system's places.
fn figure(system: &Value, place: usize, pointer: &str) -> f64 {
    system["impact"][place].pointer(pointer).and_then(Value::as_f64).expect("it is measured")
}

#[test]
fn a_mistake_in_a_scenario_is_reported_before_anything_starts() {
    let dir = temporary();
    let quorate = |args: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        let done = command.arg("compare").args(args).current_dir(dir.path()).output().unwrap();
        (done.status.code(), String::from_utf8([done.stdout, done.stderr].concat()).unwrap())
    };
    let (_, text) = quorate(&["--print-scenario", "two-regions"]);
    std::fs::write(dir.path().join("mine.toml"), text.replace("kill us-east", "kill us-eats"))
        .unwrap();
    for (args, expected) in [
        (&["mine.toml"][..], "mine.toml: line 10: unknown server or region \"us-eats-1\": did you"),
        (&["two-region"], "unknown scenario \"two-region\": did you mean two-regions?"),
        (&["two-regions", "--systems", "cp,etcd"], "etcd cannot run with latency between regions"),
        (&["rolling-restart", "--systems", "2pc"], "2pc does not support the step \"4s restart\""),
    ] {
        let (code, printed) = quorate(&[&["--scenario"], args].concat());
        assert!(code == Some(64) && printed.contains(expected), "{printed}");
    }
    assert!(!dir.path().join("quorate-runs").exists());
}

#[test]
fn the_scenario_of_the_guide_is_a_built_in_one() {
    let guide = include_str!("../../../docs/guides/scenarios.md");
    assert!(guide.contains(SCENARIOS[0].1));
}

#[test]
fn the_documented_jq_line_fails_on_a_slow_failover() {
    if Command::new("jq").arg("--version").output().is_err() {
        return skipped("jq is not installed");
    }
    let dir = temporary();
    std::fs::create_dir(dir.path().join("run")).unwrap();
    write_report(checked(), &dir.path().join("run")).unwrap();
    let page = include_str!("../../../docs/start/choosing-a-mode.md");
    let line = page.lines().find(|line| line.starts_with("jq ")).unwrap();
    let passes = |line: &str| {
        let done = Command::new("sh").args(["-c", line]).current_dir(dir.path()).output();
        done.unwrap().status.success()
    };
    // The failover in the saved run took about a second.
    assert!(passes(line) && !passes(&line.replace("2000", "500")));
}

#[test]
#[ignore = "long: a whole comparison"]
fn between_two_regions_cp_needs_the_larger_one_and_ap_has_a_holder_in_each() {
    let [cp, ap] = &run("two-regions", &[])[..] else { panic!("two systems") };
    for (region, what) in
        [0, 1].into_iter().flat_map(|at| [(at, "write_outage"), (at, "new_service_invisible")])
    {
        let [cp, ap] =
            [cp, ap].map(|system| figure(system, region, &format!("/{what}/longest_ms")));
        assert!(cp > 9_000.0 && ap < 5_000.0, "{what} in region {region}: {cp} and {ap}");
    }
    let lock = |system: &Value, what: &str| system["lock"][what]["total_ms"].as_f64().unwrap();
    assert!(lock(cp, "held_twice") == 0.0 && lock(cp, "vacant") > 5_000.0, "{}", cp["lock"]);
    assert!(lock(ap, "held_twice") > 3_000.0, "{}", ap["lock"]);
    // The library keeps the members that it knows while its server is unsure.
    assert!(figure(ap, 0, "/service_missing/total_ms") > 3_000.0, "{}", ap["impact"]);
    assert_eq!(figure(ap, 1, "/service_missing/total_ms"), 0.0);
}

#[test]
#[ignore = "long: two comparisons"]
fn a_broken_link_stops_the_servers_opposite_the_leader_but_not_their_clients() {
    let dir = temporary();
    let file = dir.path().join("mine.toml");
    let (_, text) = SCENARIOS.into_iter().find(|(name, _)| *name == "broken-link").unwrap();
    for (leader, opposite) in [(2, 1), (3, 0)] {
        std::fs::write(&file, text.replace("\"east\"", &leader.to_string())).unwrap();
        let cp = &run(file.to_str().unwrap(), &["--systems", "cp"])[0];
        assert_eq!(cp["first_leader"], leader);
        assert!((9_000.0..20_000.0).contains(&figure(cp, opposite, "/no_writes/longest_ms")));
        assert!(figure(cp, opposite, "/write_outage/longest_ms") < 5_000.0, "{}", cp["impact"]);
    }
}

#[test]
#[ignore = "long: a whole comparison"]
fn in_three_regions_each_write_of_cp_and_of_etcd_takes_a_round_trip() {
    if let Some(reason) = network::missing() {
        return skipped(&reason);
    }
    let systems = run("three-regions", &["--systems", "cp,etcd,ap", "--net", "netns"]);
    let [cp, etcd, ap] = &systems[..] else { return skipped("etcd is not installed") };
    for region in 0..3 {
        let latency = |system| figure(system, region, "/write_latency/no_fault/p50_ms");
        assert!(latency(cp) >= 70.0 && latency(etcd) >= 70.0 && latency(ap) < latency(cp));
    }
}

#[test]
#[ignore = "long: a whole comparison"]
fn a_rolling_restart_costs_cp_no_write() {
    let [cp, _] = &run("rolling-restart", &[])[..] else { panic!("two systems") };
    assert_eq!(figure(cp, 0, "/lost_writes/count"), 0.0);
}

#[test]
#[ignore = "long: a whole comparison"]
fn in_a_power_failure_only_ap_loses_writes() {
    if let Some(reason) = disk::missing() {
        return skipped(&reason);
    }
    let [cp, ap] = &run("power-failure", &[])[..] else { panic!("two systems") };
    assert_eq!(figure(cp, 0, "/lost_writes/count"), 0.0);
    assert!(figure(ap, 0, "/lost_writes/count") > 0.0);
}

#[test]
#[ignore = "long: a whole comparison"]
fn both_modes_pass_an_even_split_and_a_restart_without_a_majority() {
    let dir = temporary();
    let file = dir.path().join("even.toml");
    let text = "regions = { east = [1, 2], west = [3, 4] }\nround_trip_ms.east.west = 150\n\
        steps = ['4s cut east', '9s heal', '14s kill all', '16s restart 1', '19s restart all']";
    std::fs::write(&file, text).unwrap();
    run(file.to_str().unwrap(), &[]);
}

#[test]
#[ignore = "long: five comparisons"]
fn a_partition_outlasts_a_restart_of_all_servers() {
    let dir = temporary();
    let file = dir.path().join("restart.toml");
    let text = "servers = 5\nsteps = ['2s cut 1,2', '3s kill all', '4s restart all', '12s heal']";
    std::fs::write(&file, text).unwrap();

    // Whether a link leaks depends on the order in which the servers come up.
    for _ in 0..5 {
        let out = temporary();
        let args = ["--scenario", file.to_str().unwrap(), "--systems", "cp"];
        let (code, report, printed) = compare_in_child(out.path(), &args);
        assert_eq!(code, Some(0), "{printed}");

        // Nearly all writes to the minority arrive while its servers are starting.
        let guarantees = report["systems"][0]["promises"].as_array().unwrap();
        let minority = guarantees.iter().find(|it| it["id"] == "minority-refuses").unwrap();
        assert!(minority["cases"].as_u64() > Some(100), "{minority}");
    }
}

#[test]
#[ignore = "long: six comparisons"]
fn both_modes_pass_a_slow_link_together_with_another_fault() {
    let links = [[1, 3], [3, 1], [2, 3], [3, 2]];
    let server = json!({ "nodes": [1] });
    for (kind, target) in
        [("cut", &json!({ "links": links })), ("kill", &server), ("pause", &server)]
    {
        // The delay outlasts the run, or ends in the middle of the other fault.
        for delay_until in [None, Some(7_000)] {
            let faults = json!([
                { "id": 1, "group": 1, "kind": "delay", "at_ms": 0, "until_ms": delay_until,
                  "action": { "delay": { "links": links, "ms": 35 } } },
                { "id": 2, "group": 2, "kind": kind, "at_ms": 4_000, "until_ms": 10_000,
                  "action": { kind: target } },
            ]);
            let schedule = json!({
                "format": 3, "seed": 1, "nodes": [1, 2, 3], "length_ms": 20_000, "faults": faults,
            });
            let dir = temporary();
            let file = dir.path().join("schedule.json");
            std::fs::write(&file, schedule.to_string()).unwrap();
            let args = ["--rate", "60", "--schedule", file.to_str().unwrap()];
            let (code, _, printed) = compare_in_child(&dir.path().join("run"), &args);
            assert_eq!(code, Some(0), "{schedule}: {printed}");
        }
    }
}
