//! Exports names as registers, and compares our verdicts with those of porcupine and Knossos, if
//! their sources and compilers are available.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_check::Budget;
use quorate_check::models::{NameCall, RegisterRet, check_names};
use quorate_referee::{CheckResult, ResultKind, export, read_history};
use test_support::generated_histories::{self, BUGS, SeededRng, Shape, ToyName};
use test_support::porcupine::Porcupine;
use test_support::skipped;

use crate::history_writers;

fn name_history(seed: u64, calls: usize, buggy: bool) -> Vec<NameCall> {
    let mut rng = SeededRng::new(seed);
    let bug = buggy.then(|| (calls / 3 + rng.below(calls / 3), BUGS[rng.below(BUGS.len())]));
    let shape = Shape { calls, processes: 4, open_percent: [0, 5][rng.below(2)], bug };
    let toy = ToyName::new([0, 3][rng.below(2)]);
    let name = format!("name {} \"{seed}\"", rng.below(2));
    generated_histories::run(toy, shape, &mut rng)
        .into_iter()
        .map(|call| NameCall { name: name.clone(), call })
        .collect()
}

fn verdict_on(text: &str) -> CheckResult {
    read_history(text, None).unwrap().check(None, &Budget::unlimited()).result
}

/// One history in every format.
struct ExportedHistory {
    edn: String,
    log: String,
    /// Our results for the name, for the register, and for the register without failed operations
    /// (EDN).
    name: ResultKind,
    register: ResultKind,
    register_in_edn: ResultKind,
}

fn exported(calls: &[NameCall]) -> ExportedHistory {
    let registers = export::registers(calls);
    let register = registers.values().next().unwrap();
    let edn = export::edn(register);
    let log = export::log(register);
    let word = |text: &str| ResultKind::of(&verdict_on(text));
    ExportedHistory {
        name: ResultKind::of(&check_names(calls, &Budget::unlimited())),
        register: word(&log),
        register_in_edn: word(&edn),
        edn,
        log,
    }
}

fn many() -> Vec<ExportedHistory> {
    (0..90).map(|seed| exported(&name_history(seed, 30, seed % 3 > 0))).collect()
}

#[test]
fn exporting_a_name_as_a_register_adds_no_violation_and_keeps_most() {
    let mut broken = 0;
    let mut seen = 0;
    for seed in 0..400 {
        let history = exported(&name_history(seed, 24, seed % 2 == 1));
        if history.name == ResultKind::Linearizable {
            assert_eq!(history.register, ResultKind::Linearizable, "seed {seed}:\n{}", history.log);
        }
        if history.register == ResultKind::Linearizable {
            assert_eq!(
                history.register_in_edn,
                ResultKind::Linearizable,
                "seed {seed}:\n{}",
                history.edn
            );
        }
        broken += usize::from(history.name == ResultKind::NotLinearizable);
        seen += usize::from(history.register == ResultKind::NotLinearizable);
    }
    // A register does not show violations that only the order of tokens reveals.
    assert!(broken >= 60 && seen * 3 >= broken * 2, "{seen} of {broken}");
}

#[test]
fn many_names_in_one_file_are_checked_separately() {
    let histories = [name_history(2, 24, false), name_history(4, 24, false)];
    let calls = histories.iter().flatten().cloned().enumerate().map(|(at, mut call)| {
        call.name = format!("{} \\ {}\n", call.name, usize::from(at >= histories[0].len()));
        // The second name has other processes.
        call.call.process += 1_000 * u64::from(at >= histories[0].len());
        call
    });
    let mut registers = export::registers(&calls.collect::<Vec<_>>());
    assert_eq!(registers.len(), 2);
    for (at, calls) in registers.values_mut().enumerate() {
        calls[0].process = 5_000 + at as u64;
    }
    assert_eq!(verdict_on(&export::edn_of_many(&registers)), CheckResult::Linearizable);
    let broken = registers.values_mut().next().unwrap();
    let read = broken.iter_mut().rev().find_map(|call| match &mut call.result {
        Some(RegisterRet::Read(value)) => Some(value),
        _ => None,
    });
    *read.unwrap() = quorate_check::models::Value::Int(4_711);
    assert!(verdict_on(&export::edn_of_many(&registers)).violation().is_some());
}

#[test]
fn the_command_writes_one_file_per_name_that_check_can_read() {
    let dir = tempfile::tempdir().unwrap();
    let calls = name_history(0, 12, false).into_iter().map(|call| call.call).collect::<Vec<_>>();
    let history = dir.path().join("history.ndjson");
    fs::write(&history, history_writers::names_ndjson(&calls)).unwrap();
    let quorate =
        |args: &[&str]| Command::new(env!("CARGO_BIN_EXE_quorate")).args(args).output().unwrap();
    for (form, ending) in [("edn", "edn"), ("log", "log")] {
        let out = dir.path().join(form);
        let history = history.to_str().unwrap();
        let out = out.to_str().unwrap();
        let exported = quorate(&["export", history, "--out", out, "--form", form]);
        assert!(exported.status.success(), "{}", String::from_utf8_lossy(&exported.stderr));
        let files = fs::read_dir(out).unwrap().map(|file| file.unwrap().path()).collect::<Vec<_>>();
        assert_eq!(files.len(), 1);
        assert_eq!(files[0].extension().unwrap(), ending);
        let checked = quorate(&["check", files[0].to_str().unwrap()]);
        assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stdout));
    }
    fs::write(&history, "no history\n").unwrap();
    let rejected =
        quorate(&["export", history.to_str().unwrap(), "--out", dir.path().to_str().unwrap()]);
    let printed = String::from_utf8(rejected.stderr).unwrap();
    assert_eq!((rejected.status.code(), printed.lines().count()), (Some(3), 1), "{printed}");
}

/// Writes each history to its own file.
fn written(
    dir: &Path,
    histories: &[ExportedHistory],
    ending: &str,
    text: impl Fn(&ExportedHistory) -> &str,
) -> Vec<PathBuf> {
    let write = |(at, history): (usize, &ExportedHistory)| {
        let path = dir.join(format!("{at}.{ending}"));
        fs::write(&path, text(history)).unwrap();
        path
    };
    histories.iter().enumerate().map(write).collect()
}

#[test]
#[ignore = "long: other people's checkers"]
fn porcupine_gives_the_same_verdicts() {
    let porcupine = match Porcupine::build() {
        Ok(porcupine) => porcupine,
        Err(error) => return skipped(&error),
    };
    let dir = tempfile::tempdir().unwrap();
    let histories = many();
    let files = written(dir.path(), &histories, "log", |history| &history.log);
    let checked = porcupine.check(&files);
    assert_eq!(checked.len(), histories.len());
    for (history, checked) in histories.iter().zip(&checked) {
        assert_eq!(history.register.to_string(), checked.verdict, "{}", history.log);
    }
    println!(
        "porcupine searched for {:?}",
        checked.iter().map(|checked| checked.took).sum::<std::time::Duration>()
    );
    assert_both_verdicts_occur(
        &checked.iter().map(|checked| checked.verdict.as_str()).collect::<Vec<_>>(),
    );
}

#[test]
#[ignore = "long: other people's checkers"]
fn knossos_gives_the_same_verdicts() {
    let Some(source) = std::env::var_os("QUORATE_KNOSSOS") else {
        return skipped("set QUORATE_KNOSSOS to a checkout of jepsen-io/knossos");
    };
    let jars = [
        "clojure",
        "spec.alpha",
        "core.specs.alpha",
        "potemkin",
        "clj-tuple",
        "riddley",
        "slingshot",
        "tools.logging",
        "math.combinatorics",
        "data.priority-map",
    ];
    let jars = jars.map(|jar| PathBuf::from(format!("/usr/share/java/{jar}.jar")));
    if let Some(missing) = jars.iter().find(|jar| !jar.exists()) {
        return skipped(&format!(
            "{} is missing: apt-get install clojure libpotemkin-clojure libslingshot-clojure \
             libtools-logging-clojure libmath-combinatorics-clojure libdata-priority-map-clojure",
            missing.display()
        ));
    }
    let dir = tempfile::tempdir().unwrap();
    let histories = many();
    let files = written(dir.path(), &histories, "edn", |history| &history.edn);
    let path =
        std::env::join_paths([Path::new(&source).join("src")].into_iter().chain(jars)).unwrap();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/referee/knossos.clj");
    let run = Command::new("java")
        .arg("-cp")
        .arg(path)
        .args(["clojure.main", script])
        .args(&files)
        .output()
        .unwrap();
    assert!(run.status.success(), "{}", String::from_utf8_lossy(&run.stderr));
    let printed = String::from_utf8(run.stdout).unwrap();
    let verdicts: Vec<&str> = printed.lines().filter_map(|line| line.split('\t').nth(1)).collect();
    assert_eq!(verdicts.len(), histories.len());
    for (history, verdict) in histories.iter().zip(&verdicts) {
        // A history that Knossos did not finish shows nothing.
        assert!(
            *verdict == "unknown" || *verdict == history.register_in_edn.to_string(),
            "{}",
            history.edn
        );
    }
    assert_both_verdicts_occur(&verdicts);
}

/// Checks that both verdicts occur. Otherwise the comparison proves nothing.
fn assert_both_verdicts_occur(verdicts: &[&str]) {
    for wanted in ["linearizable", "not-linearizable"] {
        let count = verdicts.iter().filter(|verdict| **verdict == wanted).count();
        assert!(count >= 10, "{wanted}: {count} of {}", verdicts.len());
    }
}
