//! Panic handling: a panic ends either one piece of work or the whole process (protocol T6).
//!
//! By default, a panic ends only its own task. A node that has lost its consensus task or gossip
//! timer in that way would still pass the health check `/livez`, and would never be restarted. The
//! hook that [`end_process_on_panic`] installs therefore ends the process, with two exceptions:
//!
//! - [`contained`] wraps the work for a single client or peer, so that a request that triggers a
//!   bug does not stop the node.
//! - [`catch`] wraps work whose result the node can do without.

use std::any::Any;
use std::backtrace::{Backtrace, BacktraceStatus};
use std::future::Future;
use std::panic::{self, AssertUnwindSafe, PanicHookInfo};
use std::{process, thread};

use quorate_process::{LogQueue, STDERR};

/// The exit code of a node that cannot continue.
const EXIT_FAILED: i32 = 3;

tokio::task_local! {
    /// Set during work whose panic must not end the process. The panic hook looks for it.
    static CONTAINED: ();
}

/// Runs the work for one caller or connection, so that a panic ends only this work. A lock that the
/// work held is poisoned, and the next task that needs the lock ends the process.
pub async fn contained<T>(work: impl Future<Output = T>) -> T {
    CONTAINED.scope((), work).await
}

/// Runs work whose panic must not end the process, and returns the panic message as an error. The
/// caller must discard any state that the work may have partly changed.
pub fn catch<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    let caught = CONTAINED.sync_scope((), || panic::catch_unwind(AssertUnwindSafe(work)));
    caught.map_err(|payload| panic_message(payload.as_ref()))
}

/// Returns the message of a panic. The payload is a `&str` for a literal message, and a `String`
/// for a formatted one.
fn panic_message(payload: &(dyn Any + Send)) -> String {
    if let Some(text) = payload.downcast_ref::<&str>() {
        return (*text).to_owned();
    }
    payload.downcast_ref::<String>().cloned().unwrap_or_default()
}

/// Installs a panic hook that exits the process with a one-line message, except in [`contained`]
/// work and in [`catch`].
pub fn end_process_on_panic() {
    // The default hook is not called, because it would block if nobody reads standard error.
    panic::set_hook(Box::new(|info| {
        let report = describe_panic(info);

        // When the hook returns, the panic unwinds, and ends only the contained work.
        let is_contained = CONTAINED.try_with(|()| ()).is_ok();
        if is_contained {
            STDERR.line(&report);
            return;
        }

        STDERR.last_line(&report);
        end_process(
            "this is a bug, please report the lines above; this server is stopping and needs a \
             restart",
        );
    }));
}

/// Returns the thread, the location and the message of a panic, and its backtrace if enabled.
fn describe_panic(info: &PanicHookInfo<'_>) -> String {
    let mut report = format!("thread '{}' {info}", thread::current().name().unwrap_or("<unnamed>"));

    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        report += &format!("\n{backtrace}");
    }
    report
}

/// Exits the process with a one-line message, even if nobody reads standard error.
#[allow(clippy::disallowed_methods, reason = "this is the real `Env`'s `fatal`")]
pub fn end_process(reason: &str) -> ! {
    STDERR.last_line(&format!("quorate: {reason}"));
    STDERR.flush(LogQueue::EXIT_TIMEOUT);
    process::exit(EXIT_FAILED)
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Output, Stdio};

    use super::*;

    /// Set in the process that panics, which [`in_own_process`] starts.
    const CHILD: &str = "QUORATE_TEST_PANICS";

    fn in_own_process(test: &str) -> Output {
        let exe = std::env::current_exe().unwrap();
        Command::new(exe).args(["--exact", test, "--nocapture"]).env(CHILD, "1").output().unwrap()
    }

    #[tokio::test]
    async fn a_panic_in_a_task_that_nobody_waits_for_ends_the_process_with_one_line() {
        if std::env::var_os(CHILD).is_some() {
            end_process_on_panic();
            tokio::spawn(async { panic!("the consensus task is gone") });
            std::future::pending::<()>().await;
        }
        let name =
            "panics::tests::a_panic_in_a_task_that_nobody_waits_for_ends_the_process_with_one_line";
        let output = in_own_process(name);
        assert_eq!(output.status.code(), Some(EXIT_FAILED));
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(said.lines().filter(|line| line.starts_with("quorate: ")).count(), 1, "{said}");
    }

    #[test]
    fn a_panic_ends_the_process_although_nobody_reads_its_output() {
        if std::env::var_os(CHILD).is_some() {
            end_process_on_panic();
            panic!("{}", "more than a pipe holds ".repeat(10_000));
        }
        let name = "panics::tests::a_panic_ends_the_process_although_nobody_reads_its_output";
        let mut command = Command::new(std::env::current_exe().unwrap());
        command
            .args(["--exact", name, "--nocapture"])
            .env(CHILD, "1")
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let _unread = child.stderr.take();
        let (sender, ended) = std::sync::mpsc::channel();
        thread::spawn(move || sender.send(child.wait().unwrap().code()));
        assert_eq!(ended.recv_timeout(std::time::Duration::from_secs(40)), Ok(Some(EXIT_FAILED)));
    }

    #[tokio::test]
    async fn a_panic_in_one_call_ends_that_call_alone() {
        if std::env::var_os(CHILD).is_some() {
            end_process_on_panic();
            let call = tokio::spawn(contained(async { panic!("a call that nobody thought of") }));
            assert!(call.await.is_err());
            assert_eq!(
                catch(|| panic!("entry {} is a bug", 7)),
                Err::<(), _>("entry 7 is a bug".to_owned())
            );
            return;
        }
        let output = in_own_process("panics::tests::a_panic_in_one_call_ends_that_call_alone");
        assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stderr));
        // The harness also succeeds if no test has the name.
        assert!(String::from_utf8_lossy(&output.stdout).contains(" 1 passed;"));
    }
}
