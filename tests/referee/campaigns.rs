//! Campaigns (repeated comparisons), and the cleanup after a killed run.

use std::path::Path;
use std::process::{Command, Output, Stdio};

use test_support::{skipped, temporary};

fn quorate(args: &[&str], dir: &Path) -> Output {
    Command::new(env!("CARGO_BIN_EXE_quorate")).args(args).current_dir(dir).output().unwrap()
}

fn printed(done: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&done.stdout), String::from_utf8_lossy(&done.stderr))
}

#[test]
#[ignore = "long: two runs of 8 s"]
fn a_passing_campaign_keeps_only_its_counts_and_repeats_no_seed() {
    let dir = temporary();
    let args = ["campaign", "--systems", "cp", "--nodes", "3", "--faults", "halves,kill", "--faults-per-run", "1"];
    let args = [&args[..], &["--seconds-per-system", "8", "--seeds", "1..2", "--out", "c"]].concat();
    let first = quorate(&args, dir.path());
    assert_eq!(first.status.code(), Some(0), "{}", printed(&first));
    assert!(printed(&first).contains("seed 1: kill: cp holds"), "{}", printed(&first));
    assert!(printed(&first).contains("2 held, 0 violated, 0 unknown, 0 not finished; c"), "{}", printed(&first));
    let kept = std::fs::read_dir(dir.path().join("c")).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(kept.collect::<Vec<_>>(), ["campaign.ndjson"]);

    let began = std::time::Instant::now();
    let again = quorate(&args, dir.path());
    assert!(began.elapsed().as_secs() < 5 && printed(&again).contains("2 held"), "{}", printed(&again));
    let other = quorate(&[&args[..], &["--rate", "100"]].concat(), dir.path());
    assert_eq!(other.status.code(), Some(64));
    assert!(printed(&other).contains("is of a campaign with other arguments"), "{}", printed(&other));
}

#[test]
#[ignore = "long: a campaign and a comparison"]
fn a_campaign_convicts_a_planted_flaw_and_keeps_what_replays_it() {
    let dir = temporary();
    let args = ["campaign", "--systems", "ap-never-resolves", "--nodes", "3", "--faults", "halves", "--seeds", "5..5"];
    let done = quorate(&[&args[..], &["--seconds-per-system", "10", "--out", "c"]].concat(), dir.path());
    assert_eq!(done.status.code(), Some(1), "{}", printed(&done));
    assert!(printed(&done).contains("ap-never-resolves: agreement violated"), "{}", printed(&done));
    let kept = dir.path().join("c/seed-5");
    for file in ["schedule.json", "index.html", "report.json", "ap-never-resolves/history.ndjson"] {
        assert!(kept.join(file).exists(), "{file}");
    }

    // The same cuts on the system without the flaw.
    let schedule = kept.join("schedule.json");
    let schedule = schedule.to_str().unwrap();
    let replayed = quorate(&["compare", "--systems", "ap", "--schedule", schedule, "--out", "replayed"], dir.path());
    assert_eq!(replayed.status.code(), Some(0), "{}", printed(&replayed));
    let met = |path: &Path| std::fs::read_to_string(path).unwrap();
    assert_eq!(met(&kept.join("schedule.json")), met(&dir.path().join("replayed/schedule.json")));
}

#[test]
#[ignore = "long: two runs of 8 s"]
fn a_campaign_keeps_passing_seeds_if_asked_and_other_systems_do_not_decide_it() {
    let dir = temporary();
    let args = ["campaign", "--nodes", "3", "--faults", "halves", "--seconds-per-system", "8", "--seeds", "1..1"];
    let other = quorate(&[&args[..], &["--systems", "3pc", "--out", "other"]].concat(), dir.path());
    assert!(printed(&other).contains("seed 1: halves: 3pc violated"), "{}", printed(&other));
    assert_eq!(other.status.code(), Some(0), "{}", printed(&other));

    let kept = quorate(&[&args[..], &["--systems", "ap", "--keep", "--out", "kept"]].concat(), dir.path());
    assert!(printed(&kept).contains("seed 1: halves: ap holds"), "{}", printed(&kept));
    let again = quorate(&["check", "kept/seed-1"], dir.path());
    assert_eq!(again.status.code(), Some(0), "{}", printed(&again));
}

#[test]
fn an_invalid_schedule_is_refused_before_anything_starts() {
    let dir = temporary();
    std::fs::write(dir.path().join("old.json"), r#"{"format":1,"seed":1,"nodes":[1],"length_ms":8000,"faults":[]}"#)
        .unwrap();
    let cases = [
        (&["--schedule", "none.json"][..], "cannot read none.json"),
        (&["--schedule", "old.json"], "old.json: its format is 1; this version reads 3"),
        (&["--schedule", "old.json", "--faults", "kill"], "cannot be used with"),
    ];
    for (args, wanted) in cases {
        let done = quorate(&[&["compare"], args].concat(), dir.path());
        assert_eq!(done.status.code(), Some(64), "{args:?}: {}", printed(&done));
        assert!(printed(&done).contains(wanted), "{args:?}: {}", printed(&done));
    }
}

#[cfg(target_os = "linux")]
#[test]
fn a_killed_run_leaves_only_data_and_clean_removes_it() {
    use std::io::{BufRead, BufReader};

    let dir = temporary();
    // With every feature that this machine offers: namespaces, disks.
    let (net, faults) = match quorate_referee::network::missing() {
        Some(why) => {
            skipped(&why);
            ("loopback", "halves")
        }
        None => (
            "netns",
            if quorate_referee::internals::systems::disk::missing().is_none() { "disk-full" } else { "halves" },
        ),
    };
    let args = ["compare", "--systems", "cp", "--nodes", "3", "--seconds-per-system", "18", "--out", "run"];
    let mut killed = Command::new(env!("CARGO_BIN_EXE_quorate"))
        .args(args)
        .args(["--net", net, "--faults", faults])
        .current_dir(dir.path())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(killed.stderr.take().unwrap()).lines();
    assert!(lines.by_ref().map_while(Result::ok).any(|line| line == format!("cp: {faults}")));
    let under_way = quorate(&["clean", "run"], dir.path());
    assert_eq!(under_way.status.code(), Some(1), "{}", printed(&under_way));
    assert!(printed(&under_way).contains("is still under way"), "{}", printed(&under_way));
    killed.kill().unwrap();
    killed.wait().unwrap();

    let run = dir.path().join("run");
    let named = run.canonicalize().unwrap().display().to_string();
    let mounts = std::fs::read_to_string("/proc/mounts").unwrap();
    assert!(!mounts.contains(&named), "{mounts}");
    assert!(run.join("cp/node-1").exists());
    let clean = quorate(&["clean", "run"], dir.path());
    assert_eq!(clean.status.code(), Some(0), "{}", printed(&clean));
    assert!(printed(&clean).contains("run/cp/node-1"), "{}", printed(&clean));
    let left = std::fs::read_dir(run.join("cp")).unwrap().map(|entry| entry.unwrap().path());
    assert!(left.into_iter().all(|path| path.extension().is_some_and(|extension| extension == "log")));
    let nowhere = quorate(&["clean", "."], dir.path());
    assert_eq!(nowhere.status.code(), Some(64), "{}", printed(&nowhere));
}
