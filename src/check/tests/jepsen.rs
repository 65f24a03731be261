//! Jepsen's formats: a history is either read in full, or its verdict is unknown.

use quorate_check::jepsen::{self, JepsenError};
use quorate_check::{Budget, CheckResult};
use test_support::edn_shorthand::calls;

const GOOD: &str = "linearizable";
const BAD: &str = "not linearizable";
const UNKNOWN: &str = "unknown";

fn result_of(text: &str) -> CheckResult {
    match jepsen::read(text, None) {
        Ok(history) => history.check(None, &Budget::unlimited()).result,
        Err(JepsenError::Incomplete(error)) => CheckResult::Unknown(error.to_string()),
        Err(JepsenError::Unrecognised(error)) => panic!("{text}: {error}"),
    }
}

fn verdict(text: &str) -> &'static str {
    match result_of(text) {
        CheckResult::Linearizable => GOOD,
        CheckResult::NotLinearizable(_) => BAD,
        CheckResult::Unknown(_) => UNKNOWN,
    }
}

fn assert_verdicts(cases: &[(&str, &str)]) {
    for (short, expected) in cases {
        assert_eq!(verdict(&calls(short)), *expected, "{short}: {:?}", result_of(&calls(short)));
    }
}

#[test]
fn every_process_but_the_nemesis_is_a_client() {
    for process in ["\"c1\"", ":c1", "-1", "[1 2]", "99999999999999999999"] {
        let text =
            calls("write 1; read nil => 2").replace(":process 0", &format!(":process {process}"));
        let result = result_of(&text);
        assert!(
            result
                .violation()
                .expect(process)
                .reason
                .contains(&format!("process {process} :ok :read 2"))
        );
    }
}

#[test]
fn values_are_equal_as_they_are_in_clojure() {
    assert_verdicts(&[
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
    assert_verdicts(&[
        ("write [1 5]; read [2 nil]; cas [1 [5 6]]; read [1 nil] => [1 6]", GOOD),
        ("write [1 5]; write [2 6]; read [1 nil] => [1 6]", BAD),
        ("cas [1 [nil 5]]; cas [2 [nil 5]]", GOOD),
        ("acquire [1 nil]; acquire [2 nil]; release [1 nil]", GOOD),
        ("acquire [1 nil]; acquire [2 nil]; acquire [1 nil]", BAD),
        (
            "txn [1 [[:w :x 5]]]; txn [2 [[:w :x 6]]]; read [1 [[:r :x nil]]] => [1 [[:r :x 5]]]",
            GOOD,
        ),
    ]);
}

#[test]
fn both_interpretations_must_agree_if_values_may_be_keys() {
    assert_verdicts(&[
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
}

#[test]
fn an_explanation_names_the_values_and_the_lines_that_wrote_them() {
    let cases = [
        ("write 1; write 2; read nil => 1", "2 (written in line 4)"),
        ("write 1; write 2; read nil => 2; read nil => 1", "2 (written in line 4)"),
        (
            "write 1; write 3; write 4 => fail; write 2; read nil => 1; write 5",
            "2 (written in line 8)",
        ),
        ("write 1; write 3 => info; write 2; read nil => 1", "2 (written in line 6) or 3"),
        ("write [1 1]; cas [1 [1 2]]; write [2 3]; read [1 nil] => [1 1]", "2 (written in line 4)"),
    ];
    for (short, states) in cases {
        let result = result_of(&calls(short));
        let reason = &result.violation().expect(short).reason;
        assert!(reason.ends_with(&format!("can only have been {states}")), "{short}: {reason}");
    }
}

#[test]
fn a_damaged_line_cannot_hide_a_violation() {
    let prefix = "2020-01-01 10:00:00,123{GMT}\tINFO\t[jepsen worker 1] jepsen.util: ";
    let log = |fourth: &str, end: &str| {
        let events = ["0\t:invoke\t:write\t1", "0\t:ok\t:write\t1", "1\t:invoke\t:read\tnil"];
        let before = events.map(|event| format!("{prefix}{event}\n")).concat();
        format!("{before}{fourth}{prefix}2\t:invoke\t:write\t3\n{prefix}2\t:ok\t:write\t3\n{end}")
    };
    let is_unknown_at = |text: String, line: usize| {
        let result = result_of(&text);
        let says_line = matches!(
            &result,
            CheckResult::Unknown(reason) if reason.starts_with(&format!("line {line}: "))
        );
        assert!(says_line, "{text}: {result:?}");
    };
    let whole = format!("{prefix}1\t:ok\t:read\t2\n");
    let complete = "INFO jepsen.core: Run complete, writing\n";
    assert_eq!(verdict(&log(&whole, complete)), BAD);
    for len in "2020-".len()..whole.len() - 2 {
        is_unknown_at(log(&format!("{}\n", &whole[..len]), ""), 4);
    }
    for damaged in
        ["k\t:read\t2\n", "k :read 2\n", "til: 1 :ok :read 2\n", "\0\0\0\n", &prefix[..50]]
    {
        is_unknown_at(log(damaged, ""), 4);
    }
    // Nothing is left of the line. Only the end of the run shows that it is missing.
    is_unknown_at(log("", complete), 3);
    assert_eq!(verdict(&log("", "")), GOOD);
    assert_eq!(verdict(&log("WARN jepsen.core: Process 1 indeterminate\n", complete)), GOOD);
}

#[test]
fn a_transaction_may_be_called_read_or_write() {
    assert_verdicts(&[
        ("write [[:w 1 5] [:w 2 6]]; read [[:r 1 nil] [:r 2 nil]] => [[:r 1 5] [:r 2 6]]", GOOD),
        ("write [[:w 1 5] [:w 2 6]]; read [[:r 1 nil] [:r 2 nil]] => [[:r 1 5] [:r 2 nil]]", BAD),
    ]);
}

#[test]
fn a_verdict_does_not_rest_on_a_guessed_initial_value() {
    assert_verdicts(&[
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
}

#[test]
fn a_failed_cas_shows_another_value_only_in_an_old_log_without_other_failures() {
    let lines = |prefix: &str, more: &str| {
        let events =
            format!(":invoke :write 1;:ok :write 1;:invoke :cas [1 2];:fail :cas [1 2]{more}");
        events.split(';').map(|event| format!("{prefix}0 {event}\n")).collect::<String>()
    };
    assert_eq!(verdict(&lines("INFO  jepsen.util - ", "")), BAD);
    assert_eq!(verdict(&lines("INFO  jepsen.util - ", " :no-leader")), GOOD);
    assert_eq!(verdict(&lines("INFO  jepsen.util - ", ";:invoke :write 3;:fail :write 3")), GOOD);
    assert_eq!(verdict(&lines("INFO [jepsen worker 0] jepsen.util: ", "")), GOOD);
    assert_eq!(verdict(&lines("", "")), GOOD);
}

#[test]
fn an_unusable_event_gives_an_unknown_verdict_with_its_line_number() {
    let edn = |more: &str| calls("write 12") + more;
    let table = |more: &str| format!("0\t:invoke\t:write\t12\n0\t:ok\t:write\t12\n{more}");
    let log = |more: &str| {
        format!("jepsen.util: 0 :invoke :write 12\njepsen.util: 0 :ok :write 12\n{more}")
    };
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
        (
            edn("{:index 9 :process 1 :type :invoke :f :read}\n\
                {:index 3 :process 1 :type :ok :f :read}"),
            4,
        ),
        (table("something else\n"), 3),
        (table("1\t:invoke\t:write\t2 3\n"), 3),
        (table("1\t:invoke\t:read\tnil\n1\t:ok\t:read\t1"), 4),
        (log("jepsen.util: 1 :okay :read 2\n"), 3),
        (log("jepsen.util: 1 :invoke :cas [1\n"), 3),
        (log("jepsen.ut"), 3),
        (log("other.logger: 1\t:invoke\t:write\t2\n"), 3),
        (log("jepsen.core: Waiting\n1 :invoke :write 2\njepsen.util: 0 :invoke :read nil\n"), 4),
        (log("jepsen.core: Running test\njepsen.util: 0 :invoke :read nil\n"), 3),
    ];
    for (text, line) in cases {
        let result = result_of(&text);
        let says_line = matches!(
            &result,
            CheckResult::Unknown(reason) if reason.starts_with(&format!("line {line}: "))
        );
        assert!(says_line, "{text}: {result:?}");
    }
}
