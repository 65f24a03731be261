//! Tests of the order, the timeouts and the combined result of a request's attempts.

use std::net::SocketAddr;

use quorate_api::Code;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::Rounds::{One, UntilDeadline};
use super::*;
use crate::error::IoError;
use crate::event::EventHandler;
use crate::transport::backoff::{PAUSE_MAX, PAUSE_MIN};

const LONG: Duration = Duration::from_secs(60);

fn servers(count: usize) -> Servers {
    let clients =
        (1..=count).map(|port| ServerClient::new(&format!("http://127.0.0.1:{port}")).unwrap());
    Servers::new(clients.collect(), EventHandler::default())
}

fn not_applied<T>() -> Result<T, CommandError> {
    Err(CommandError::NotApplied(Cause::Server(FailureReason::NoLeader)))
}

fn unknown<T>() -> Result<T, CommandError> {
    Err(CommandError::Unknown(Cause::Lost(IoError::other("gone"))))
}

fn rejected<T>(code: Code) -> Result<T, CommandError> {
    Err(CommandError::NotApplied(Cause::Rejected { code, detail: String::new() }))
}

/// Names the result of a request. Returns `None` if another attempt follows.
fn kind(result: Option<Result<(), Error>>) -> Option<&'static str> {
    Some(match result? {
        Ok(()) => "ok",
        Err(Error::NotApplied(_)) => "not applied",
        Err(Error::Unknown(_)) => "unknown",
        Err(_) => "another",
    })
}

#[tokio::test]
async fn a_request_with_an_unknown_outcome_is_retried_only_if_it_is_idempotent() {
    let servers = servers(3);
    assert_eq!(
        kind(servers.attempts(LONG, Resend::IfNotApplied, UntilDeadline).finish(unknown()).await),
        Some("unknown")
    );
    assert_eq!(
        kind(servers.attempts(LONG, Resend::Always, UntilDeadline).finish(unknown()).await),
        None
    );
    assert_eq!(
        kind(
            servers.attempts(LONG, Resend::IfNotApplied, UntilDeadline).finish(not_applied()).await
        ),
        None
    );
}

#[tokio::test]
async fn a_rejection_that_proves_nothing_does_not_cause_a_second_write() {
    // A proxy has changed the status of the response, so the outcome is unknown.
    let cause = Cause::Rejected { code: Code::Forbidden, detail: String::new() };
    let servers = servers(3);
    let mut attempts = servers.attempts(LONG, Resend::IfNotApplied, UntilDeadline);
    assert_eq!(kind(attempts.finish(Err(CommandError::Unknown(cause))).await), Some("unknown"));
}

#[tokio::test]
async fn one_unknown_attempt_makes_the_result_unknown_despite_later_failures() {
    let servers = servers(2);
    let mut attempts = servers.attempts(Duration::from_millis(200), Resend::Always, UntilDeadline);
    assert_eq!(attempts.finish::<()>(unknown()).await, None);
    let result = loop {
        if let Some(result) = attempts.finish::<()>(not_applied()).await {
            break result;
        }
    };
    let Err(Error::Unknown(causes)) = result else { panic!("{result:?}") };
    assert_eq!(
        causes.first(),
        &Cause::Lost(IoError::other("gone")),
        "the reason why the result is unknown"
    );
}

#[tokio::test]
async fn a_rejection_ends_a_change_of_the_cluster_but_does_not_hide_an_unknown_attempt() {
    let servers = servers(3);
    let mut attempts = servers.attempts(LONG, Resend::UntilRejected, UntilDeadline);
    assert_eq!(attempts.finish::<()>(not_applied()).await, None);
    let Some(Err(Error::NotApplied(causes))) =
        attempts.finish::<()>(rejected(Code::NodeBehind)).await
    else {
        panic!("a rejection ends the call")
    };
    assert!(matches!(causes.first(), Cause::Rejected { .. }));
    let mut attempts = servers.attempts(LONG, Resend::UntilRejected, UntilDeadline);
    assert_eq!(attempts.finish::<()>(unknown()).await, None);
    assert_eq!(kind(attempts.finish(rejected(Code::ChangeUnderWay)).await), Some("unknown"));
}

#[tokio::test]
async fn each_server_has_its_own_cause_and_the_most_important_comes_first() {
    let servers = servers(3);
    let mut attempts = servers.attempts(LONG, Resend::Always, One);
    let rejected = || Cause::Unreachable(IoError::other("refused"));
    let causes = [rejected(), Cause::Server(FailureReason::NoQuorum), rejected()];
    let mut result = None;
    for cause in causes {
        assert_eq!(result, None);
        result = attempts.finish::<()>(Err(CommandError::NotApplied(cause))).await;
    }
    let Some(Err(Error::NotApplied(causes))) = result else { panic!("{result:?}") };
    let by_server = causes
        .by_server()
        .iter()
        .map(|(url, cause)| (url.as_str(), cause.clone()))
        .collect::<Vec<_>>();
    let expected = [
        ("http://127.0.0.1:2", Cause::Server(FailureReason::NoQuorum)),
        ("http://127.0.0.1:1", rejected()),
        ("http://127.0.0.1:3", rejected()),
    ];
    assert_eq!(by_server, expected);
}

#[tokio::test]
async fn a_request_that_every_server_would_reject_is_sent_once() {
    let servers = servers(3);
    let result = servers
        .attempts(LONG, Resend::Always, UntilDeadline)
        .finish(rejected(Code::TooLarge))
        .await;
    assert_eq!(kind(result), Some("not applied"));
}

#[tokio::test]
async fn a_rejection_of_the_client_is_final_only_if_all_responding_servers_agree() {
    let servers = servers(3);
    let down = || Err(CommandError::NotApplied(Cause::Unreachable(IoError::other("refused"))));
    for code in [Code::Unauthorized, Code::Forbidden, Code::UnknownHost] {
        for resend in [Resend::IfNotApplied, Resend::Always, Resend::UntilRejected] {
            let mut attempts = servers.attempts(LONG, resend, UntilDeadline);
            // A failure before the first rejection does not count.
            for failure in [down(), rejected(code), down()] {
                assert_eq!(attempts.finish::<()>(failure).await, None);
            }
            let error = attempts.finish::<()>(down()).await.unwrap().unwrap_err();
            assert!(matches!(error, Error::NotApplied(_)) && !error.is_transient(), "{error}");
        }

        // A server without a leader has accepted the client, so waiting may help.
        let mut attempts = servers.attempts(LONG, Resend::Always, One);
        for failure in [rejected(code), not_applied()] {
            assert_eq!(attempts.finish::<()>(failure).await, None);
        }
        let error = attempts.finish::<()>(rejected(code)).await.unwrap().unwrap_err();
        assert!(error.is_transient(), "{error}");

        let mut attempts = servers.attempts(LONG, Resend::Always, UntilDeadline);
        for failure in [rejected(code), unknown()] {
            assert_eq!(attempts.finish::<()>(failure).await, None);
        }
        assert_eq!(kind(attempts.finish(rejected(code)).await), Some("unknown"));
    }
}

#[tokio::test]
async fn the_server_that_responded_is_tried_first_the_next_time() {
    let servers = servers(3);
    let mut attempts = servers.attempts(LONG, Resend::Always, UntilDeadline);
    assert_eq!(attempts.finish::<()>(not_applied()).await, None);
    assert_eq!(attempts.finish(Ok(())).await, Some(Ok(())));
    assert_eq!(servers.last_good().endpoint, 1);
}

#[tokio::test]
async fn a_late_response_does_not_undo_a_failover() {
    let servers = servers(3);
    let mut attempts = servers.attempts(LONG, Resend::Always, UntilDeadline);
    servers.move_on(servers.all()[0], servers.all()[2], MoveReason::Unsure);
    assert_eq!(attempts.finish(Ok(())).await, Some(Ok(())));
    assert_eq!(servers.last_good().endpoint, 2);
}

#[tokio::test]
async fn after_a_timeout_the_next_request_starts_at_another_server() {
    let servers = servers(3);
    let silent = Err(CommandError::Unknown(Cause::TimedOut));
    assert_eq!(
        kind(servers.attempts(LONG, Resend::IfNotApplied, UntilDeadline).finish(silent).await),
        Some("unknown")
    );
    assert_eq!(servers.last_good().endpoint, 1);
}

#[tokio::test]
async fn a_request_without_retries_fails_after_the_last_server() {
    let servers = servers(3);
    let mut attempts = servers.attempts(LONG, Resend::Always, One);
    assert_eq!(attempts.finish::<()>(not_applied()).await, None);
    assert_eq!(attempts.finish::<()>(not_applied()).await, None);
    assert_eq!(kind(attempts.finish(not_applied()).await), Some("not applied"));
}

#[tokio::test]
async fn a_silent_server_does_not_use_up_the_time_of_the_others() {
    let all = Duration::from_secs(60);
    let half = Duration::from_secs(30);
    let attempt = servers(3).attempts(all, Resend::Always, UntilDeadline).next().await.unwrap();
    assert!(attempt.timeout <= half && attempt.connect_timeout <= half);
    assert!(
        servers(1).attempts(all, Resend::Always, UntilDeadline).next().await.unwrap().timeout
            > half
    );

    // A non-idempotent request gets all the time, but only at a server that responds to the
    // probe.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let several = Servers::new(
        [&url, &url].map(|url| ServerClient::new(url).unwrap()).into(),
        EventHandler::default(),
    );
    let response = async {
        let (mut socket, _) = listener.accept().await.unwrap();
        assert!(socket.read(&mut [0; 1024]).await.unwrap() > 0);
        socket
            .write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n")
            .await
            .unwrap();
    };
    let mut attempts = several.attempts(all, Resend::IfNotApplied, UntilDeadline);
    let attempt = tokio::join!(attempts.next(), response).0.unwrap();
    assert!(attempt.timeout > half && attempt.connect_timeout <= half);
    several.move_on(several.last_good(), several.after(several.last_good()), MoveReason::Failed);
    assert!(several.attempts(SPLIT_MIN, Resend::IfNotApplied, UntilDeadline).next().await.is_err());
}

/// Returns servers of which only the last one responds, once. The listeners keep the others silent.
async fn silent_servers_and_one_more(silent: usize) -> (Servers, Vec<TcpListener>) {
    let mut listeners = Vec::new();
    for _ in 0..=silent {
        listeners.push(TcpListener::bind("127.0.0.1:0").await.unwrap());
    }
    let addresses = listeners.iter().map(|listener| listener.local_addr().unwrap().to_string());
    let clients = addresses.map(|address| ServerClient::new(&address).unwrap()).collect();

    let last = listeners.pop().unwrap();
    tokio::spawn(async move {
        let (mut socket, _) = last.accept().await.unwrap();
        assert!(socket.read(&mut [0; 1024]).await.unwrap() > 0);
        socket.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await.unwrap();
        std::future::pending::<()>().await;
    });
    (Servers::new(clients, EventHandler::default()), listeners)
}

#[tokio::test]
async fn after_a_timeout_a_retry_skips_the_other_silent_servers() {
    let no_response = CommandError::Unknown(Cause::TimedOut);
    let dropped = io::Error::from(io::ErrorKind::TimedOut);
    let no_connection = CommandError::NotApplied(Cause::Unreachable(dropped.into()));

    for (timeout, outcome) in [(no_response, "unknown"), (no_connection, "not applied")] {
        let (servers, _silent) = silent_servers_and_one_more(3).await;
        let mut attempts = servers.attempts(LONG, Resend::Always, One);
        assert_eq!(attempts.finish::<()>(Err(timeout)).await, None);
        attempts.next().await.unwrap();
        assert_eq!(attempts.server().endpoint, 3);

        // The skipped servers count as tried, and their probes do not change the outcome.
        assert_eq!(kind(attempts.finish(not_applied()).await), Some(outcome));
    }
}

#[tokio::test]
async fn after_a_timeout_the_next_request_skips_the_other_silent_servers() {
    let (servers, _silent) = silent_servers_and_one_more(3).await;
    let timeout = || Err(CommandError::Unknown(Cause::TimedOut));
    let mut attempts = servers.attempts(LONG, Resend::IfNotApplied, UntilDeadline);
    assert_eq!(kind(attempts.finish(timeout()).await), Some("unknown"));

    let mut attempts = servers.attempts(LONG, Resend::Always, One);
    attempts.next().await.unwrap();
    assert_eq!((attempts.server().endpoint, servers.last_good().endpoint), (3, 3));
}

#[tokio::test]
async fn requests_that_keep_timing_out_take_turns_at_probing() {
    let servers = servers(2);
    for is_expected in [false, true, false, true] {
        let mut attempts = servers.attempts(LONG, Resend::Always, One);
        assert_eq!(attempts.begins_with_probes, is_expected);

        for expected in [None, Some("unknown")] {
            attempts.next().await.unwrap();
            let timeout = Err(CommandError::Unknown(Cause::TimedOut));
            assert_eq!(kind(attempts.finish(timeout).await), expected);
        }
    }
}

#[tokio::test]
async fn overloaded_servers_get_the_longest_backoff_except_from_keep_alives() {
    let servers = servers(2);
    for (resend, pauses) in
        [(Resend::Always, PAUSE_MAX / 2..=PAUSE_MAX), (Resend::Promptly, PAUSE_MIN / 2..=PAUSE_MIN)]
    {
        let mut attempts = servers.attempts(LONG, resend, UntilDeadline);
        let overloaded = CommandError::NotApplied(Cause::Server(FailureReason::Overloaded));
        assert_eq!(attempts.finish::<()>(Err(overloaded)).await, None);
        assert_ne!(attempts.server(), attempts.first);
        assert!(pauses.contains(&attempts.backoff.next(2, servers.env())), "{resend:?}");
    }
}

#[test]
fn shuffled_clients_use_every_order_of_a_names_addresses() {
    let addresses = [1, 2, 3].map(|host| SocketAddr::from(([10, 0, 0, host], 1)));
    let mut servers = servers(1);
    let orders = (0..500).map(|_| {
        servers.shuffle();
        [0, 1, 2]
            .map(|address| servers.address(&addresses, ServerPosition { endpoint: 0, address }))
    });
    assert_eq!(std::collections::BTreeSet::from_iter(orders).len(), 6);
}

#[test]
fn backoff_starts_after_a_full_round_and_grows_to_a_limit() {
    let mut backoff = Backoff::default();
    let pauses = (0..300).map(|_| backoff.next(3, servers(1).env())).collect::<Vec<_>>();
    assert!(pauses[0].is_zero() && pauses[1].is_zero() && !pauses[2].is_zero());
    assert!(pauses.iter().all(|pause| *pause <= PAUSE_MAX) && pauses[299] >= PAUSE_MAX / 2);
}
