//! Runs a test again in a child process, where no other test can disturb it.

use std::process::Command;

/// Runs this test in a process of its own. Returns true in that process.
pub fn in_own_process(test: &str) -> bool {
    in_process(Command::new(std::env::current_exe().unwrap()), test)
}

/// Like [`in_own_process`], with a command that starts this test program.
pub fn in_process(mut tests: Command, test: &str) -> bool {
    const OWN_PROCESS: &str = "QUORATE_TEST_OWN_PROCESS";
    if std::env::var_os(OWN_PROCESS).is_some() {
        return true;
    }
    let ran = tests.args(["--exact", test, "--nocapture"]).env(OWN_PROCESS, "1").output().unwrap();
    let printed = String::from_utf8_lossy(&ran.stdout) + String::from_utf8_lossy(&ran.stderr);
    // The harness also succeeds if no test has the name.
    assert!(ran.status.success() && printed.contains(" 1 passed;"), "{printed}");
    false
}
