//! `quorate check` on the files that Jepsen's users have: it reads all of a file, or says unknown.

use std::path::Path;
use std::process::Command;

use quorate_referee::internals::checker::Budget;
use quorate_referee::{CheckOptions, CheckResult, CheckedHistory, HistoryModel, ResultKind, check_file, read_history};
use test_support::generated_histories::SeededRng;
use test_support::temporary;

const GOOD: ResultKind = ResultKind::Linearizable;
const BAD: ResultKind = ResultKind::NotLinearizable;
const UNKNOWN: ResultKind = ResultKind::Unknown;

/// Files in `tests/corpus/forms`. Each is linearizable, and only its last read returns 42.
const FORMS: [&str; 7] =
    ["records.edn", "vector.edn", "rows.edn", "history.txt", "spaces.txt", "jepsen.log", "console.log"];

fn corpus(name: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/corpus").join(name)).unwrap()
}

fn form(name: &str) -> String {
    corpus(&format!("forms/{name}"))
}

fn checked(text: &str, initial: Option<&str>) -> CheckedHistory {
    let initial = initial.map(|initial| initial.parse().unwrap());
    read_history(text, None).expect(text).check(initial.as_ref(), &Budget::unlimited())
}

fn verdict(text: &str) -> ResultKind {
    ResultKind::of(&checked(text, None).result)
}

/// Writes calls that follow each other, such as `write 1; read nil => 1; write 2 => fail`.
fn calls(short: &str) -> String {
    let lines = short.split("; ").map(|call| {
        let (asked, answer) = call.split_once(" => ").map_or((call, None), |(asked, answer)| (asked, Some(answer)));
        let (f, value) = asked.split_once(' ').unwrap();
        let (kind, answer) = match answer {
            Some(kind @ ("fail" | "info")) => (kind, value),
            answer => ("ok", answer.unwrap_or(value)),
        };
        format!("{{:process 0 :type :invoke :f :{f} :value {value}}}\n{{:process 0 :type :{kind} :f :{f} :value {answer}}}\n")
    });
    lines.collect()
}

fn all_get_their_verdicts(cases: &[(&str, ResultKind)]) {
    for (short, expected) in cases {
        assert_eq!(verdict(&calls(short)), *expected, "{short}: {:?}", checked(&calls(short), None));
    }
}

/// Runs `quorate check` on a file with these bytes. Returns the exit code and standard error.
fn command(bytes: impl AsRef<[u8]>, args: &[&str]) -> (Option<i32>, String) {
    let dir = temporary();
    std::fs::write(dir.path().join("file"), bytes).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    let done = command.arg("check").args(args).arg("file").current_dir(dir.path()).output().unwrap();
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
            for text in [format!("\u{feff}{}", text.replace('\n', "\r\n")), text.trim_end().to_owned(), text] {
                std::fs::write(dir.path().join(name), &text).unwrap();
                let result = check_file(&dir.path().join(name), &CheckOptions::default()).unwrap().result;
                assert_eq!(ResultKind::of(&result), expected, "{name}: {result:?}");
                if let Some(found) = result.violation() {
                    assert!(found.reason.starts_with(&format!("line {line}: ")), "{name}: {found}");
                }
            }
        }
    }
}

#[test]
fn every_process_but_the_nemesis_is_a_client() {
    for process in ["\"c1\"", ":c1", "-1", "[1 2]", "99999999999999999999"] {
        let text = calls("write 1; read nil => 2").replace(":process 0", &format!(":process {process}"));
        let result = checked(&text, None).result;
        assert!(result.violation().expect(process).reason.contains(&format!("process {process} :ok :read 2")));
    }
}

#[test]
fn values_are_equal_as_they_are_in_clojure() {
    all_get_their_verdicts(&[
        ("write #{1 2}; read nil => #{2 1}", GOOD),
        ("write {:a 1 :b 2}; read nil => {:b 2, :a 1}", GOOD),
        ("write [1 2]; cas [[1 2] [3 4]]; read nil => (3 4)", GOOD),
        ("write [1 2]; write [1 4]; read nil => [1 2]", BAD),
        ("write :a; read nil => \":a\"", BAD),
        ("write 1; read nil => \"1\"", BAD),
        ("write 1; read nil => nil", BAD),
    ]);
}

#[test]
fn independent_keys_are_checked_separately() {
    all_get_their_verdicts(&[
        ("write [1 5]; read [2 nil]; cas [1 [5 6]]; read [1 nil] => [1 6]", GOOD),
        ("write [1 5]; write [2 6]; read [1 nil] => [1 6]", BAD),
        ("cas [1 [nil 5]]; cas [2 [nil 5]]", GOOD),
        ("acquire [1 nil]; acquire [2 nil]; release [1 nil]", GOOD),
        ("acquire [1 nil]; acquire [2 nil]; acquire [1 nil]", BAD),
        ("txn [1 [[:w :x 5]]]; txn [2 [[:w :x 6]]]; read [1 [[:r :x nil]]] => [1 [[:r :x 5]]]", GOOD),
    ]);
    let text = calls("write [\"a\" 5]; write [\"b\" 6]; read [\"a\" nil] => [\"a\" 6]");
    let why = "file: key \"a\": line 6: process 0 :ok :read [\"a\" 6], but the state can only have been";
    let (code, printed) = command(&text, &["--explain", "--key", "a"]);
    assert!(code == Some(1) && printed.starts_with(why), "{printed}");
    assert_eq!(command(&text, &["--key", "b"]).0, Some(0));
}

#[test]
fn where_values_may_name_keys_a_verdict_needs_both_readings() {
    all_get_their_verdicts(&[
        ("write [1 1]; write [2 2]; read nil => [1 1]", UNKNOWN),
        ("write [1 1]; write [2 2]; read nil => info; read nil => [1 1]", UNKNOWN),
        ("write [1 1]; write [2 2]; read nil => [2 2]", GOOD),
        ("write [1 1]; write [2 2]; read nil => [1 2]", BAD),
        ("write [1 1]; cas [[1 1] [2 2]]; read nil => [1 1]", BAD),
        ("acquire :a; acquire :b", UNKNOWN),
        ("acquire :a; release :b", UNKNOWN),
        ("acquire :a; acquire :b; release nil", UNKNOWN),
        ("acquire :a => 7; release :a; acquire :b => 8", GOOD),
        ("acquire :a; acquire :b; acquire :a", BAD),
    ]);
    // The advice works.
    let locks = calls("acquire :a; acquire :b");
    let (_, printed) = command(&locks, &[]);
    assert!(printed.contains("--key") && printed.contains("the same :key") && printed.contains("line 4"), "{printed}");
    assert_eq!(command(&locks, &["--key", "a"]).0, Some(0));
    assert_eq!(verdict(&locks.replace(":value", ":key 0 :value")), BAD);
}

#[test]
fn an_explanation_names_the_values_and_the_lines_that_wrote_them() {
    let cases = [
        ("write 1; write 2; read nil => 1", "2 (written in line 4)"),
        ("write 1; write 2; read nil => 2; read nil => 1", "2 (written in line 4)"),
        ("write 1; write 3; write 4 => fail; write 2; read nil => 1; write 5", "2 (written in line 8)"),
        ("write 1; write 3 => info; write 2; read nil => 1", "2 (written in line 6) or 3"),
        ("write [1 1]; cas [1 [1 2]]; write [2 3]; read [1 nil] => [1 1]", "2 (written in line 4)"),
    ];
    for (short, states) in cases {
        let result = checked(&calls(short), None).result;
        let reason = &result.violation().expect(short).reason;
        assert!(reason.ends_with(&format!("can only have been {states}")), "{short}: {reason}");
    }
}

#[test]
fn a_log_does_not_pass_because_the_line_that_convicts_it_is_damaged() {
    let prefix = "2020-01-01 10:00:00,123{GMT}\tINFO\t[jepsen worker 1] jepsen.util: ";
    let log = |fourth: &str, end: &str| {
        let events = ["0\t:invoke\t:write\t1", "0\t:ok\t:write\t1", "1\t:invoke\t:read\tnil"];
        let before = events.map(|event| format!("{prefix}{event}\n")).concat();
        format!("{before}{fourth}{prefix}2\t:invoke\t:write\t3\n{prefix}2\t:ok\t:write\t3\n{end}")
    };
    let is_unknown_at = |text: String, line: usize| {
        let result = checked(&text, None).result;
        let says_line = matches!(&result, CheckResult::Unknown(why) if why.starts_with(&format!("line {line}: ")));
        assert!(says_line, "{text}: {result:?}");
    };
    let whole = format!("{prefix}1\t:ok\t:read\t2\n");
    let complete = "INFO jepsen.core: Run complete, writing\n";
    assert_eq!(verdict(&log(&whole, complete)), BAD);
    for cut in "2020-".len()..whole.len() - 2 {
        is_unknown_at(log(&format!("{}\n", &whole[..cut]), ""), 4);
    }
    for damaged in ["k\t:read\t2\n", "k :read 2\n", "til: 1 :ok :read 2\n", "\0\0\0\n", &prefix[..50]] {
        is_unknown_at(log(damaged, ""), 4);
    }
    // Nothing is left of the line. Only the end of the run shows that it is missing.
    is_unknown_at(log("", complete), 3);
    assert_eq!(verdict(&log("", "")), GOOD);
    assert_eq!(verdict(&log("WARN jepsen.core: Process 1 indeterminate\n", complete)), GOOD);
}

#[test]
fn advice_names_a_model_or_a_file_only_if_it_fits() {
    let (_, printed) = command(calls("add 1; read nil => #{1}"), &[]);
    assert!(printed.contains("No model has") && !printed.contains("--model"), "{printed}");
    let (_, printed) = command(calls("cas [nil 1]"), &["--model", "register"]);
    assert!(printed.contains("Pass --model cas-register"), "{printed}");

    let dir = temporary();
    let file = dir.path().join("history.edn");
    std::fs::write(&file, calls("write 1")).unwrap();
    let done = Command::new(env!("CARGO_BIN_EXE_quorate")).arg("check").arg(dir.path()).output().unwrap();
    let printed = String::from_utf8_lossy(&done.stderr);
    assert!(done.status.code() == Some(3) && printed.contains(&format!("check {}", file.display())), "{printed}");
}

#[test]
fn a_transaction_may_be_called_read_or_write() {
    all_get_their_verdicts(&[
        ("write [[:w 1 5] [:w 2 6]]; read [[:r 1 nil] [:r 2 nil]] => [[:r 1 5] [:r 2 6]]", GOOD),
        ("write [[:w 1 5] [:w 2 6]]; read [[:r 1 nil] [:r 2 nil]] => [[:r 1 5] [:r 2 nil]]", BAD),
    ]);
}

#[test]
fn a_verdict_does_not_rest_on_a_guessed_initial_value() {
    all_get_their_verdicts(&[
        ("read nil => 0; write 1; read nil => 1", GOOD),
        ("write 0 => fail; cas [0 1]", GOOD),
        ("read nil => 7; write 1; read nil => 1", UNKNOWN),
        ("cas [7 1] => info; read nil => 1; read nil => 1", UNKNOWN),
        ("read [1 nil] => [1 0]; read [2 nil]", UNKNOWN),
        ("txn [[:r :x nil] [:r :y nil]] => [[:r :x 1] [:r :y 2]]", UNKNOWN),
        // No initial value explains these.
        ("read nil => 0; read nil => nil", BAD),
        ("read nil => 7; write 1; read nil => 7", BAD),
        ("write 1; read nil => 0", BAD),
        ("txn [[:r :x nil]] => [[:r :x 1]]; txn [[:r :x nil]] => [[:r :x 2]]", BAD),
        // The value is that of a failed write.
        ("write 7 => fail; read nil => 7", BAD),
    ]);
    let (zero, seven) = (calls("read nil => 0"), calls("read nil => 7"));
    let (code, printed) = command(&zero, &[]);
    assert!(code == Some(0) && printed.contains("assumed that registers begin with 0"), "{printed}");
    let (code, printed) = command(&seven, &[]);
    assert!(code == Some(2) && printed.contains("--initial VALUE") && printed.contains("line 2"), "{printed}");
    assert_eq!(command(&seven, &["--initial", "7"]), (Some(0), String::new()));
    assert_eq!(command(&zero, &["--initial", "nil"]).0, Some(1));
    assert_eq!(command(calls("acquire nil"), &["--initial", "0"]).0, Some(3));
}

#[test]
fn a_failed_cas_shows_another_value_only_in_an_old_log_without_other_failures() {
    let lines = |prefix: &str, more: &str| {
        let events = format!(":invoke :write 1;:ok :write 1;:invoke :cas [1 2];:fail :cas [1 2]{more}");
        events.split(';').map(|event| format!("{prefix}0 {event}\n")).collect::<String>()
    };
    assert_eq!(verdict(&lines("INFO  jepsen.util - ", "")), BAD);
    assert_eq!(verdict(&lines("INFO  jepsen.util - ", " :no-leader")), GOOD);
    assert_eq!(verdict(&lines("INFO  jepsen.util - ", ";:invoke :write 3;:fail :write 3")), GOOD);
    assert_eq!(verdict(&lines("INFO [jepsen worker 0] jepsen.util: ", "")), GOOD);
    assert_eq!(verdict(&lines("", "")), GOOD);
}

#[test]
fn whatever_cannot_be_used_makes_the_verdict_unknown_and_names_the_line() {
    let edn = |more: &str| calls("write 12") + more;
    let table = |more: &str| format!("0\t:invoke\t:write\t12\n0\t:ok\t:write\t12\n{more}");
    let log = |more: &str| format!("jepsen.util: 0 :invoke :write 12\njepsen.util: 0 :ok :write 12\n{more}");
    let own = corpus("names/good-1.ndjson");
    let cases = [
        (String::new(), 1),
        ("[]".to_owned(), 1),
        ("{:process :nemesis :type :info :f :start}\n".to_owned(), 1),
        ("INFO jepsen.core: Running test\n".to_owned(), 1),
        (calls("write 1 => info"), 1),
        // If the call was left out, the read would be a violation.
        (calls("write 1; add 1; read nil => 2"), 3),
        (calls("write 1; cas 3"), 3),
        (calls("write 1; write 2 => 3"), 4),
        (calls("write 1; write #object[Foo 0x1 \"\"]"), 3),
        (calls("read [1 nil]; read nil"), 3),
        (calls("read [1 nil] => [2 nil]"), 2),
        (calls("read [1 nil] => 5"), 2),
        (calls("cas [[1 2] [3 4]]"), 1),
        (calls("acquire [:a 1]; acquire [:b 2]"), 1),
        (calls("txn [[:append 1 2]]"), 2),
        (calls("txn [[:w 1 2] [:r 1 nil]] => [[:w 1 2]]"), 2),
        (format!("[{}", edn("")), 2),
        (format!("[{}]\n[]", edn("")), 4),
        (edn("{:process 0 :type :inv"), 3),
        (edn("{:type :invoke :f :read}"), 3),
        (edn("{:process 0 :type :done :f :read}"), 3),
        (edn("{:process 1 :type :ok :f :read :value 2}"), 3),
        (edn("{:process 1 :type :info :f :write :value 2}"), 3),
        (edn("{:process 1 :type :invoke :f :write :value 1 :value 2}"), 3),
        (edn("{:process 1 :type :invoke :f :read}\n{:process 1 :type :invoke :f :read}"), 4),
        (edn("{:process 1 :type :invoke :f :read}\n{:process 1 :type :ok :f :write}"), 4),
        (edn("{:index 9 :process 1 :type :invoke :f :read}\n{:index 3 :process 1 :type :ok :f :read}"), 4),
        (table("something else\n"), 3),
        (table("1\t:invoke\t:write\t2 3\n"), 3),
        (table("1\t:invoke\t:read\tnil\n1\t:ok\t:read\t1"), 4),
        (log("jepsen.util: 1 :okay :read 2\n"), 3),
        (log("jepsen.util: 1 :invoke :cas [1\n"), 3),
        (log("jepsen.ut"), 3),
        (log("other.logger: 1\t:invoke\t:write\t2\n"), 3),
        (log("jepsen.core: Waiting\n1 :invoke :write 2\njepsen.util: 0 :invoke :read nil\n"), 4),
        (log("jepsen.core: Running test\njepsen.util: 0 :invoke :read nil\n"), 3),
        (own[..own.len() - 9].to_owned(), own.lines().count()),
    ];
    for (text, line) in cases {
        let result = checked(&text, None).result;
        let says_line = matches!(&result, CheckResult::Unknown(why) if why.starts_with(&format!("line {line}: ")));
        assert!(says_line, "{text}: {result:?}");
    }
    let (code, printed) = command(calls("write 1; add 1"), &[]);
    assert!(code == Some(2) && printed.starts_with("file: line 3: "), "{printed}");
}

#[test]
fn the_requested_model_must_fit_the_file() {
    let text = calls("cas [nil 2]");
    let passes = |model| {
        let history = read_history(&text, Some(model));
        history.is_ok_and(|history| history.check(None, &Budget::unlimited()).result.is_linearizable())
    };
    assert_eq!(
        HistoryModel::ALL.into_iter().filter(|model| passes(*model)).collect::<Vec<_>>(),
        [HistoryModel::CasRegister]
    );
}

#[test]
fn a_file_that_is_no_history_is_an_error_with_advice() {
    let cases: [(&[u8], &str); 6] = [
        (b"hello\nworld\n", "line 1: this is no history"),
        (b"; results\n{:valid? true}\n", "line 2: this is no history"),
        (b"{\"format\":1}\n", "line 1: "),
        (b"\x1f\x8b\x08\x00", "Unpack it"),
        (b"\xc0\xed\xca\xf7\xcd\xde", "give the history.edn"),
        (b"JEPSEN\x00\x00\x00\x01", "give the history.edn"),
    ];
    for (bytes, advice) in cases {
        let (code, printed) = command(bytes, &[]);
        assert!(code == Some(3) && printed.contains(advice) && printed.lines().count() == 1, "{printed}");
    }
}

#[test]
fn no_nesting_or_size_ends_the_process() {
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
    let others = ["names/bad-1.ndjson", "groups/good-1.ndjson", "kv/bad-1.txt", "multi-register/bad-1.edn"];
    let texts: Vec<String> = FORMS.map(form).into_iter().chain(others.map(corpus)).collect();
    let pieces =
        ["#", "#_", "#<", "\\", "\\u", "\"", "[", "]", "{", "}", "\n", "\t", ":", "é", "nil", "18446744073709551615"];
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
    assert!([GOOD, BAD, UNKNOWN].iter().all(|kind| seen.contains(kind)), "the damage never reached the checker");
}
