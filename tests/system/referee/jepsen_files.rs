//! `quorate check` on Jepsen's file formats. It either reads a whole file, or reports unknown.

use std::path::Path;
use std::process::Command;

use quorate_check::Budget;
use quorate_referee::{
    CheckOptions, CheckResult, HistoryModel, ResultKind, check_file, read_history,
};
use test_support::edn_shorthand::calls;
use test_support::generated_histories::SeededRng;
use test_support::temporary;

const GOOD: ResultKind = ResultKind::Linearizable;
const BAD: ResultKind = ResultKind::NotLinearizable;
const UNKNOWN: ResultKind = ResultKind::Unknown;

/// Files in `tests/data/corpus/forms`. Each is linearizable, and only its last read returns 42.
const FORMS: [&str; 7] = [
    "records.edn",
    "vector.edn",
    "rows.edn",
    "history.txt",
    "spaces.txt",
    "jepsen.log",
    "console.log",
];

fn corpus(name: &str) -> String {
    std::fs::read_to_string(
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/corpus").join(name),
    )
    .unwrap()
}

fn form(name: &str) -> String {
    corpus(&format!("forms/{name}"))
}

fn result_of(text: &str) -> CheckResult {
    read_history(text, None).expect(text).check(None, &Budget::unlimited()).result
}

fn verdict(text: &str) -> ResultKind {
    ResultKind::of(&result_of(text))
}

/// Runs `quorate check` on a file with these bytes. Returns the exit code and standard error.
fn command(bytes: impl AsRef<[u8]>, args: &[&str]) -> (Option<i32>, String) {
    let dir = temporary();
    std::fs::write(dir.path().join("file"), bytes).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    let done =
        command.arg("check").args(args).arg("file").current_dir(dir.path()).output().unwrap();
    (done.status.code(), String::from_utf8_lossy(&done.stderr).into_owned())
}

#[test]
fn every_form_is_read_up_to_its_last_event() {
    let dir = temporary();
    for name in FORMS {
        let good = form(name);
        let at = good.rfind("42").unwrap();
        let bad = format!("{}43{}", &good[..at], &good[at + 2..]);
        let line = 1 + good[..at].matches('\n').count();
        for (text, expected) in [(good, GOOD), (bad, BAD)] {
            for text in [
                format!("\u{feff}{}", text.replace('\n', "\r\n")),
                text.trim_end().to_owned(),
                text,
            ] {
                std::fs::write(dir.path().join(name), &text).unwrap();
                let result =
                    check_file(&dir.path().join(name), &CheckOptions::default()).unwrap().result;
                assert_eq!(ResultKind::of(&result), expected, "{name}: {result:?}");
                if let Some(found) = result.violation() {
                    assert!(found.reason.starts_with(&format!("line {line}: ")), "{name}: {found}");
                }
            }
        }
    }
}

#[test]
fn one_key_can_be_checked_alone() {
    let text = calls("write [\"a\" 5]; write [\"b\" 6]; read [\"a\" nil] => [\"a\" 6]");
    let reason =
        "file: key \"a\": line 6: process 0 :ok :read [\"a\" 6], but the state can only have been";
    let (code, printed) = command(&text, &["--explain", "--key", "a"]);
    assert!(code == Some(1) && printed.starts_with(reason), "{printed}");
    assert_eq!(command(&text, &["--key", "b"]).0, Some(0));
}

#[test]
fn the_advice_for_values_that_may_name_keys_works() {
    let locks = calls("acquire :a; acquire :b");
    let (_, printed) = command(&locks, &[]);
    assert!(
        printed.contains("--key")
            && printed.contains("the same :key")
            && printed.contains("line 4"),
        "{printed}"
    );
    assert_eq!(command(&locks, &["--key", "a"]).0, Some(0));
    assert_eq!(verdict(&locks.replace(":value", ":key 0 :value")), BAD);
}

#[test]
fn advice_names_a_model_or_a_file_only_if_it_fits() {
    let (_, printed) = command(calls("add 1; read nil => #{1}"), &[]);
    assert!(printed.contains("No model supports") && !printed.contains("--model"), "{printed}");
    let (_, printed) = command(calls("cas [nil 1]"), &["--model", "register"]);
    assert!(printed.contains("Pass --model cas-register"), "{printed}");

    let dir = temporary();
    let file = dir.path().join("history.edn");
    std::fs::write(&file, calls("write 1")).unwrap();
    let done =
        Command::new(env!("CARGO_BIN_EXE_quorate")).arg("check").arg(dir.path()).output().unwrap();
    let printed = String::from_utf8_lossy(&done.stderr);
    assert!(
        done.status.code() == Some(3) && printed.contains(&format!("check {}", file.display())),
        "{printed}"
    );
}

#[test]
fn the_initial_value_is_reported_and_can_be_chosen() {
    let zero = calls("read nil => 0");
    let seven = calls("read nil => 7");
    let (code, printed) = command(&zero, &[]);
    assert!(
        code == Some(0) && printed.contains("assumed that registers begin with 0"),
        "{printed}"
    );
    let (code, printed) = command(&seven, &[]);
    assert!(
        code == Some(2) && printed.contains("--initial VALUE") && printed.contains("line 2"),
        "{printed}"
    );
    assert_eq!(command(&seven, &["--initial", "7"]), (Some(0), String::new()));
    assert_eq!(command(&zero, &["--initial", "nil"]).0, Some(1));
    assert_eq!(command(calls("acquire nil"), &["--initial", "0"]).0, Some(3));
}

#[test]
fn an_incomplete_history_of_either_format_is_unknown_and_names_the_line() {
    let own = corpus("names/good-1.ndjson");
    let result = result_of(&own[..own.len() - 9]);
    let last_line = format!("line {}: ", own.lines().count());
    assert!(
        matches!(&result, CheckResult::Unknown(reason) if reason.starts_with(&last_line)),
        "{result:?}"
    );

    let invocation = own.lines().nth(1).unwrap();
    let completion = invocation.replace("invoke", "ok");
    for (event, error) in [
        (invocation.to_owned(), "is still pending"),
        (completion.replace("\"process\":0", "\"process\":9"), "had invoked nothing"),
        (completion.replace("o2", "\u{fffd}"), "not UTF-8"),
        (completion, "does not belong to the request"),
    ] {
        let (code, printed) = command(format!("{invocation}\n{event}\n"), &[]);
        assert_eq!(code, Some(2), "{printed}");
        assert!(printed.starts_with("file: line 2: ") && printed.contains(error), "{printed}");
    }

    let (code, printed) = command(calls("write 1; add 1"), &[]);
    assert!(code == Some(2) && printed.starts_with("file: line 3: "), "{printed}");
}

#[test]
fn the_requested_model_must_fit_the_file() {
    let text = calls("cas [nil 2]");
    let passes = |model| {
        let history = read_history(&text, Some(model));
        history
            .is_ok_and(|history| history.check(None, &Budget::unlimited()).result.is_linearizable())
    };
    assert_eq!(
        HistoryModel::ALL.into_iter().filter(|model| passes(*model)).collect::<Vec<_>>(),
        [HistoryModel::CasRegister]
    );
}

#[test]
fn a_file_that_is_not_a_history_is_an_error_with_advice() {
    let cases: [(&[u8], &str); 6] = [
        (b"hello\nworld\n", "line 1: this is not a history"),
        (b"; results\n{:valid? true}\n", "line 2: this is not a history"),
        (b"{\"format\":1}\n", "line 1: "),
        (b"\x1f\x8b\x08\x00", "Unpack it"),
        (b"\xc0\xed\xca\xf7\xcd\xde", "pass the history.edn"),
        (b"JEPSEN\x00\x00\x00\x01", "pass the history.edn"),
    ];
    for (bytes, advice) in cases {
        let (code, printed) = command(bytes, &[]);
        assert!(
            code == Some(3) && printed.contains(advice) && printed.lines().count() == 1,
            "{printed}"
        );
    }
}

#[test]
fn no_nesting_or_size_crashes_the_process() {
    for part in ["#_", "#_[", "[", "#a ", "#a #_", "{", "#<", "#{"] {
        let deep = part.repeat(300_000);
        assert_eq!(command(&deep, &[]).0, Some(3), "{part}");
        let (code, printed) = command(calls("write 1") + &deep, &[]);
        assert!(code == Some(2) && printed.len() < 300, "{part}: {printed}");
    }
    let huge = "9".repeat(100_000);
    let (code, printed) = command(calls(&format!("write 1; read nil => {huge}")), &["--explain"]);
    assert!(code == Some(1) && printed.len() < 400, "{printed}");
}

#[test]
#[ignore = "long: fills a gigabyte"]
fn a_search_over_large_states_stops_before_the_memory_is_full() {
    let writes: Vec<String> = (0..6_000).map(|key| format!("txn [[:w {key} 1]]")).collect();
    let (code, printed) = command(calls(&writes.join("; ")), &["--budget", "600"]);
    assert!(code == Some(2) && printed.contains("memory"), "{printed}");
}

#[test]
fn no_damaged_file_causes_a_panic() {
    let others =
        ["names/bad-1.ndjson", "groups/good-1.ndjson", "kv/bad-1.txt", "multi-register/bad-1.edn"];
    let texts: Vec<String> = FORMS.map(form).into_iter().chain(others.map(corpus)).collect();
    let pieces = [
        "#",
        "#_",
        "#<",
        "\\",
        "\\u",
        "\"",
        "[",
        "]",
        "{",
        "}",
        "\n",
        "\t",
        ":",
        "é",
        "nil",
        "18446744073709551615",
    ];
    let mut seen = Vec::new();
    for seed in 0..4_000 {
        let mut rng = SeededRng::new(seed);
        let mut bytes = texts[rng.below(texts.len())].clone().into_bytes();
        for _ in 0..=rng.below(3) {
            let start = rng.below(bytes.len() + 1);
            let end = bytes.len().min(start + [0, 1, 8, 200][rng.below(4)]);
            let new = match rng.below(4) {
                0 => Vec::new(),
                1 => vec![rng.below(256) as u8],
                2 => bytes[start..end].repeat(2),
                _ => pieces[rng.below(pieces.len())].into(),
            };
            bytes.splice(start..end, new);
        }
        if let Ok(history) = read_history(&String::from_utf8_lossy(&bytes), None) {
            seen.push(ResultKind::of(&history.check(None, &Budget::steps(100_000)).result));
        }
    }
    assert!(
        [GOOD, BAD, UNKNOWN].iter().all(|kind| seen.contains(kind)),
        "the damage never reached the checker"
    );
}
