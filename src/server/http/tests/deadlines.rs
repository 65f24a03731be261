//! Every request finishes by its deadline, regardless of what the registry does.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_api::{Action, FailureReason, Mode, Query};
use quorate_client::{Call, CallOptions, Cause, CommandError, ServerClient};
use test_support::raw;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::support::{Server, Silent, reference, state};
use crate::http::{HttpConfig, ServeOptions, router, serve_with};

/// Returns the state of a server whose registries never respond.
fn silent() -> HttpConfig {
    state(Arc::new(Silent(Mode::Cp)), Arc::new(Silent(Mode::Ap)))
}

fn unregister() -> Action {
    Action::Unregister { name: "a".parse().unwrap(), token: None }
}

#[tokio::test]
async fn a_hanging_registry_makes_commands_unknown_and_queries_time_out() {
    let server = Server::start(silent()).await;
    let began = Instant::now();

    // The registration may still be applied, and a retry could apply it a second time.
    let response =
        raw::send(server.addr, "PUT", "/v1/cp/names/a?timeout_ms=100", &[], br#"{"owner":"x"}"#)
            .await;
    assert_eq!((response.status, response.code().as_str()), (504, "timeout"));
    assert_eq!(response.json()["outcome"], "unknown");
    assert_eq!(response.json()["retryable"], false);

    // A deletion with a fencing token affects only one grant, so a retry is harmless.
    let response =
        raw::send(server.addr, "DELETE", "/v1/cp/names/a?token=1&timeout_ms=100", &[], b"").await;
    assert_eq!(response.json()["retryable"], true);

    // A query changes nothing, so its error has no outcome.
    let response = raw::send(server.addr, "GET", "/v1/ap/names/a?timeout_ms=100", &[], b"").await;
    assert_eq!((response.status, response.code().as_str()), (504, "timeout"));
    assert_eq!(response.json().get("outcome"), None);

    let response = raw::send(server.addr, "GET", "/readyz?mode=cp&timeout_ms=100", &[], b"").await;
    assert_eq!(response.status, 504);

    assert!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
}

#[tokio::test]
async fn a_stalled_body_times_out() {
    let server = Server::start(reference()).await;

    // The head announces 50 bytes, but only 8 of them arrive.
    let head = "PUT /v1/cp/names/a?timeout_ms=100 HTTP/1.1\r\nHost: x\r\nContent-Length: 50\r\n\r\n\
        {\"owner\"";

    let response = raw::exchange(server.addr, head.as_bytes()).await;
    assert_eq!((response.status, response.code().as_str()), (408, "body_late"));
    assert_eq!(response.json()["outcome"], "not_applied");
    assert_eq!(response.header("connection"), Some("close"));
}

#[tokio::test]
async fn a_server_that_says_nothing_leaves_a_command_unknown() {
    // The kernel completes the connection, but nobody ever reads from it.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let caller = ServerClient::new(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
    let options = CallOptions { timeout: Duration::from_millis(200), ..CallOptions::default() };

    let began = Instant::now();
    let result = caller.call(Call::execute(Mode::Cp, &unregister()), &options).await;
    assert_eq!(result, Err(CommandError::Unknown(Cause::TimedOut)));

    let query = Query::Whereis { name: "a".parse().unwrap(), token: None };
    assert_eq!(caller.call(Call::query(Mode::Cp, &query), &options).await, Err(Cause::TimedOut));

    assert!(began.elapsed() < Duration::from_secs(3));
}

#[tokio::test]
async fn a_refused_connection_means_not_applied() {
    // The listener is dropped immediately, which leaves a port that nobody listens on.
    let addr = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let caller = ServerClient::new(&format!("http://{addr}")).unwrap();

    let result = caller.call(Call::execute(Mode::Cp, &unregister()), &CallOptions::default()).await;
    assert!(matches!(result, Err(CommandError::NotApplied(Cause::Unreachable(_)))), "{result:?}");
}

#[tokio::test]
async fn a_server_that_dies_during_a_command_leaves_it_unknown() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let caller = ServerClient::new(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
    let options = CallOptions::default();

    // The server dies after reading the request, then in the middle of its response, and then sends
    // garbage.
    for response in [
        "",
        "HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\n{\"ended\"",
        "HTTP/1.1 503 No\r\nContent-Length: 4\r\n\r\noops",
    ] {
        let action = unregister();
        let call = caller.call(Call::execute(Mode::Cp, &action), &options);
        let die = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut piece = [0; 1024];
            assert!(stream.read(&mut piece).await.unwrap() > 0);
            stream.write_all(response.as_bytes()).await.unwrap();
        };

        let (result, ()) = tokio::join!(call, die);
        assert!(
            matches!(
                result,
                Err(CommandError::Unknown(Cause::Lost(_) | Cause::InvalidResponse(_)))
            ),
            "{response:?}: {result:?}"
        );
    }
}

#[tokio::test]
async fn a_dead_pooled_connection_is_detected_before_anything_is_sent() {
    let server = Server::start(reference()).await;
    let caller = ServerClient::new(&server.url()).unwrap();

    // The first request leaves a connection in the client's pool.
    caller.call(Call::execute(Mode::Cp, &unregister()), &CallOptions::default()).await.unwrap();

    let addr = server.addr;
    drop(server);

    // The listener closes with the server, and so does the pooled connection.
    for _ in 0..200 {
        if TcpStream::connect(addr).await.is_err() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    tokio::time::sleep(Duration::from_millis(50)).await;

    let result = caller.call(Call::execute(Mode::Cp, &unregister()), &CallOptions::default()).await;
    assert!(matches!(result, Err(CommandError::NotApplied(Cause::Unreachable(_)))), "{result:?}");
}

#[tokio::test]
async fn requests_beyond_the_limit_are_rejected_except_health_checks_and_heals() {
    let server = Server::start(HttpConfig { max_in_flight: 2, ..silent() }).await;
    let caller = ServerClient::new(&server.url()).unwrap();
    let options = CallOptions { timeout: Duration::from_millis(500), ..CallOptions::default() };

    // Two hanging commands take both permits. The other requests arrive while they hang.
    let action = unregister();
    let late = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let rejected = caller.call(Call::execute(Mode::Cp, &action), &options).await;
        assert_eq!(
            rejected,
            Err(CommandError::NotApplied(Cause::Server(FailureReason::Overloaded)))
        );
        let response = raw::send(server.addr, "GET", "/v1/cluster", &[], b"").await;
        assert_eq!((response.status, response.header("retry-after")), (429, Some("1")));
        assert_eq!(raw::send(server.addr, "GET", "/livez", &[], b"").await.status, 200);
        assert_eq!(raw::send(server.addr, "DELETE", "/v1/faults", &[], b"").await.status, 200);
    };

    let (one, two, ()) = tokio::join!(
        caller.call(Call::execute(Mode::Cp, &action), &options),
        caller.call(Call::execute(Mode::Ap, &action), &options),
        late
    );
    assert!(matches!(one, Err(CommandError::Unknown(_))), "{one:?}");
    assert!(matches!(two, Err(CommandError::Unknown(_))), "{two:?}");

    // The permits are released by their deadlines. Until then, a client that has disconnected looks
    // like one that has half-closed and is still waiting for its response.
    let is_free = async {
        while raw::send(server.addr, "GET", "/v1/cluster", &[], b"").await.status != 200 {}
    };
    tokio::time::timeout(Duration::from_secs(5), is_free).await.unwrap();
}

#[tokio::test]
async fn a_stopping_server_finishes_requests_in_progress() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let serving =
        tokio::spawn(serve_with(ServeOptions::default(), listener, router(silent()), async {
            let _ = stopped.await;
        }));

    // The server is stopped while one connection is idle, and another one waits for a response.
    let mut idle = TcpStream::connect(addr).await.unwrap();
    let call = raw::send(addr, "GET", "/v1/cp/names/a?timeout_ms=300", &[], b"");
    let stopping = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        drop(stop);
    };
    let (response, ()) = tokio::join!(call, stopping);

    assert_eq!(response.status, 504);

    // The server then closes the idle connection and its port.
    serving.await.unwrap().unwrap();
    assert_eq!(idle.read(&mut [0; 1]).await.unwrap(), 0);
    assert!(TcpStream::connect(addr).await.is_err());
}
