//! Multiplexed requests, and the errors for requests that get no response.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use test_support::own_process::in_own_process;
use tokio::time::{Instant, sleep, timeout};

use crate::net::connection::{Connection, FRAME_LEN_MAX};
use crate::net::fault::{Direction, FaultTable, InjectedFault};
use crate::net::identity::{NodeIdentity, Purpose};
use crate::net::rpc::{self, LateResponse, RpcClient, RpcError};
use crate::net::transport::PeerTransport;
use crate::tests::clusters::test_env;

/// The time limit for something that must happen. It is generous, because the machine may be busy.
const SOON: Duration = Duration::from_secs(20);

/// The time to wait for something that must not happen.
const BRIEFLY: Duration = Duration::from_millis(150);

/// Returns a node's transport on a free port.
pub async fn transport(node: u64) -> PeerTransport {
    let identity = NodeIdentity {
        cluster: "test".into(),
        node,
        incarnation: node * 100,
        policy: "oldest".into(),
    };
    PeerTransport::bind(
        test_env().network,
        identity,
        "127.0.0.1:0".parse().unwrap(),
        FaultTable::new(1),
    )
    .await
    .unwrap()
}

/// Returns both ends of a connection from node 1 to node 2, and the transports of both nodes.
async fn pair() -> (Connection, Connection, [PeerTransport; 2]) {
    let one = transport(1).await;
    let two = transport(2).await;
    let mut accepted = two.accept(Purpose::Forward);
    let dialled = one.dial(2, &two.local_addr().to_string(), Purpose::Forward).await.unwrap();
    let other = accepted.recv().await.unwrap();
    (dialled, other, [one, two])
}

/// Returns a client that uses this connection.
fn connected(connection: Connection, late: LateResponse) -> RpcClient {
    let (client, mut queue) = rpc::client(8);
    tokio::spawn(async move { queue.carry(connection, late, || {}).await });
    client
}

/// Sends a request whose deadline is `time` from now.
async fn ask(client: &RpcClient, text: &'static str, time: Duration) -> Result<Bytes, RpcError> {
    let response = client.ask(Bytes::from_static(text.as_bytes()), Instant::now() + time);
    timeout(SOON + SOON, response).await.expect("the call ends at its deadline")
}

#[tokio::test]
async fn responses_are_matched_to_their_requests_in_any_order() {
    let one = transport(1).await;
    let two = transport(2).await;

    // The server echoes a request after 10 ms per byte, so a short request overtakes a long one.
    let echo = |_: u64, bytes: &[u8]| {
        let text = Bytes::copy_from_slice(bytes);
        let pause = 10 * bytes.len() as u64;
        let result = async move {
            sleep(Duration::from_millis(pause)).await;
            text
        };
        (bytes != b"bad").then_some(result)
    };
    tokio::spawn(rpc::serve(two.accept(Purpose::Forward), echo));

    let dial = async || one.dial(2, &two.local_addr().to_string(), Purpose::Forward).await.unwrap();
    let client = connected(dial().await, LateResponse::ClosesSilentConnection);

    let (slow, fast, none) = tokio::join!(
        ask(&client, "a slow request", SOON),
        ask(&client, "f", SOON),
        ask(&client, "", SOON)
    );
    assert_eq!(
        (&slow.unwrap()[..], &fast.unwrap()[..], &none.unwrap()[..]),
        (&b"a slow request"[..], &b"f"[..], &b""[..])
    );

    // An unreadable request closes the connection, which immediately fails all pending requests.
    let (pending, bad) = tokio::join!(
        ask(
            &client,
            "a much slower request, of one second or so: \
             xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx",
            SOON
        ),
        ask(&client, "bad", SOON)
    );
    assert_eq!((pending, bad), (Err(RpcError::Lost), Err(RpcError::Lost)));
}

#[tokio::test]
async fn a_request_that_never_reached_a_connection_was_not_sent() {
    // No connection serves the queue, so the request is withdrawn at its deadline.
    let (client, mut queue) = rpc::client(1);
    assert_eq!(ask(&client, "x", BRIEFLY).await, Err(RpcError::NotSent));

    // The withdrawn request still takes the only place in the queue.
    assert_eq!(ask(&client, "y", SOON).await, Err(RpcError::Overloaded));

    // A request is also not sent if the queue gives up on connecting.
    let (other_client, mut other_queue) = rpc::client(8);
    let (result, ()) = tokio::join!(ask(&other_client, "x", SOON), async {
        assert!(other_queue.wait().await);
        other_queue.give_up();
    });
    assert_eq!(result, Err(RpcError::NotSent));

    // A connection that comes later does not send the withdrawn request.
    let (connection, mut other, _transports) = pair().await;
    tokio::spawn(async move {
        queue.carry(connection, LateResponse::ClosesSilentConnection, || {}).await
    });
    assert!(
        timeout(BRIEFLY, other.reader.recv()).await.is_err(),
        "a withdrawn request has arrived"
    );
}

#[tokio::test]
async fn a_request_that_is_longer_than_a_frame_fails_alone() {
    let (connection, mut other, _transports) = pair().await;
    let client = connected(connection, LateResponse::ClosesSilentConnection);

    // Together with its id, this request exceeds a frame.
    let long = Bytes::from(vec![0; FRAME_LEN_MAX]);
    assert_eq!(client.ask(long, Instant::now() + SOON).await, Err(RpcError::Overloaded));

    // The connection still carries the next request, which has an id of 8 bytes and 1 byte of text.
    let (_, read) = tokio::join!(ask(&client, "x", BRIEFLY), other.reader.recv());
    assert_eq!(read.unwrap().len(), 8 + 1);
}

#[tokio::test]
async fn a_request_that_reached_a_connection_may_have_arrived() {
    // The peer reads the request and never responds.
    let (connection, mut other, _transports) = pair().await;
    let client = connected(connection, LateResponse::ClosesSilentConnection);
    let (result, read) = tokio::join!(ask(&client, "x", BRIEFLY), other.reader.recv());
    assert_eq!((result, read.unwrap().len()), (Err(RpcError::Lost), 8 + 1));

    // The peer reads the request, and then the connection breaks.
    let (connection, mut other, _transports) = pair().await;
    let client = connected(connection, LateResponse::ClosesSilentConnection);
    let begun = Instant::now();
    let (result, ()) = tokio::join!(ask(&client, "x", SOON), async {
        other.reader.recv().await.unwrap();
        drop(other);
    });
    assert_eq!(result, Err(RpcError::Lost));
    assert!(begun.elapsed() < SOON, "the error comes as soon as the connection breaks");
}

/// All clients of a node share its connection to the leader.
#[tokio::test]
async fn a_caller_with_a_short_deadline_does_not_fail_the_others() {
    let (connection, mut other, _transports) = pair().await;
    let client = connected(connection, LateResponse::ClosesSilentConnection);

    // Several requests miss their deadlines, but the connection is silent for less than a second.
    let hurried = async {
        for _ in 0..5 {
            assert_eq!(ask(&client, "now", Duration::from_millis(1)).await, Err(RpcError::Lost));
            sleep(BRIEFLY / 2).await;
        }
    };

    // The peer responds only to the first request, after the others have timed out.
    let responding = async {
        let first = other.reader.recv().await.unwrap();
        sleep(BRIEFLY * 4).await;
        other.writer.send(&first).await.unwrap();
    };

    let (patient, (), ()) = tokio::join!(ask(&client, "x", SOON), hurried, responding);
    assert_eq!(&patient.unwrap()[..], b"x");
}

#[tokio::test]
async fn a_connection_that_is_silent_for_long_is_closed() {
    let (connection, mut other, _transports) = pair().await;
    let client = connected(connection, LateResponse::ClosesSilentConnection);

    // The peer never responds. The overdue request closes the connection after a second of silence,
    // which also fails the request with the distant deadline.
    let (late, patient, read) =
        tokio::join!(ask(&client, "a", BRIEFLY), ask(&client, "b", SOON + SOON), async {
            while other.reader.recv().await.is_ok() {}
        });
    assert_eq!((late, patient, read), (Err(RpcError::Lost), Err(RpcError::Lost), ()));
}

#[tokio::test]
async fn an_overdue_request_that_a_partition_delays_never_arrives() {
    let (connection, mut other, [one, _two]) = pair().await;
    let client = connected(connection, LateResponse::ClosesConnection);

    one.faults().set([(
        (2, Direction::Outgoing),
        InjectedFault { drop: true, ..InjectedFault::default() },
    )]);
    assert_eq!(ask(&client, "stale", BRIEFLY).await, Err(RpcError::Lost));

    // The connection is closed before the link is healed.
    sleep(5 * BRIEFLY).await;
    one.faults().set([]);
    let read = timeout(SOON, other.reader.recv()).await.expect("the connection is closed");
    assert!(read.is_err(), "{read:?}");
}

/// Returns the frame of a request: an id of 8 bytes, followed by `len` zeros.
fn request(id: u64, len: usize) -> Vec<u8> {
    let mut frame = vec![0; 8 + len];
    frame[..8].copy_from_slice(&id.to_le_bytes());
    frame
}

#[tokio::test]
async fn requests_wait_in_the_connection_while_many_bytes_are_being_processed() {
    let one = transport(1).await;
    let two = transport(2).await;

    // The handler counts the requests, and never finishes one.
    let begun = Arc::new(AtomicUsize::new(0));
    let counter = begun.clone();
    let response = move |_: u64, _: &[u8]| {
        counter.fetch_add(1, Ordering::Relaxed);
        Some(std::future::pending::<Bytes>())
    };
    tokio::spawn(rpc::serve(two.accept(Purpose::Forward), response));

    let mut connection =
        one.dial(2, &two.local_addr().to_string(), Purpose::Forward).await.unwrap();
    connection.writer.send(&request(0, FRAME_LEN_MAX / 2 - 8)).await.unwrap();
    let reading = async {
        while begun.load(Ordering::Relaxed) == 0 {
            sleep(BRIEFLY).await;
        }
    };
    timeout(SOON, reading).await.expect("the first request is read");

    // The server processes at most two whole frames' worth of bytes, which is four of these
    // requests. It then stops reading, and the sender blocks.
    let sending = async {
        for id in 1..10 {
            connection.writer.send(&request(id, FRAME_LEN_MAX / 2 - 8)).await.unwrap();
        }
    };
    assert!(timeout(Duration::from_secs(1), sending).await.is_err(), "all were read");
    assert!((1..=4).contains(&begun.load(Ordering::Relaxed)), "{begun:?}");
}

#[tokio::test]
async fn a_peer_that_does_not_read_its_responses_loses_its_connection() {
    let one = transport(1).await;
    let two = transport(2).await;

    // Each response has a quarter of a frame, and the server holds at most four unread frames.
    let made = Arc::new(AtomicUsize::new(0));
    let counter = made.clone();
    let response = move |_: u64, _: &[u8]| {
        counter.fetch_add(1, Ordering::Relaxed);
        Some(std::future::ready(Bytes::from(vec![0; FRAME_LEN_MAX / 4])))
    };
    tokio::spawn(rpc::serve(two.accept(Purpose::Forward), response));

    let mut connection =
        one.dial(2, &two.local_addr().to_string(), Purpose::Forward).await.unwrap();

    // The peer keeps sending tiny requests until the server closes the connection.
    let begun = Instant::now();
    for id in 0.. {
        if connection.writer.send(&request(id, 0)).await.is_err() {
            break;
        }
        assert!(begun.elapsed() < SOON, "the connection stays open");
        sleep(Duration::from_millis(10)).await;
    }

    // TCP alone would close the connection two seconds later.
    assert!(made.load(Ordering::Relaxed) < 40, "{made:?}");
}

#[tokio::test]
async fn t6_a_panic_while_a_peers_request_is_read_or_handled_does_not_end_the_process() {
    if !in_own_process(
        "net::tests::rpc::\
        t6_a_panic_while_a_peers_request_is_read_or_handled_does_not_end_the_process",
    ) {
        return;
    }

    crate::end_process_on_panic();
    let one = transport(1).await;
    let two = transport(2).await;

    let respond = |_: u64, bytes: &[u8]| {
        assert_ne!(bytes, b"bug in the decoder");
        let text = Bytes::copy_from_slice(bytes);
        Some(async move {
            assert_ne!(text, "bug in the handler");
            text
        })
    };
    tokio::spawn(rpc::serve(two.accept(Purpose::Forward), respond));

    let connect = async || {
        let connection =
            one.dial(2, &two.local_addr().to_string(), Purpose::Forward).await.unwrap();
        connected(connection, LateResponse::ClosesSilentConnection)
    };

    // A panic in the decoder fails the request.
    assert!(ask(&connect().await, "bug in the decoder", SOON).await.is_err());

    // A panic in the handler leaves the connection open for the next request.
    let client = connect().await;
    let responded = tokio::select! {
        biased;
        response = ask(&client, "bug in the handler", SOON) => response,
        response = ask(&client, "next", SOON) => response,
    };
    assert_eq!(responded.unwrap(), "next");
}
