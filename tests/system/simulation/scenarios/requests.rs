//! Requests from the real client to servers that are silent, frozen or partitioned.

use std::net::SocketAddr;
use std::time::Duration;

use quorate_api::{Action, Condition, Consistency, Meta, Mode};
use quorate_client::{Cause, Error};
use test_kit::text;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::Instant;

use super::nodes::Nodes;
use super::simulated;

#[test]
fn every_request_respects_its_deadline_and_a_silent_server_does_not_block_it() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 1).await;
        let client = |urls: &[&str], ms| {
            nodes.client_of(urls, Mode::Cp).with_timeout(Duration::from_millis(ms))
        };
        let silent = nodes.block_proxy(1).await;
        let both = client(&[&silent.url, nodes.url(1)], 6_000);
        assert_eq!(both.whereis("nobody").await, Ok(None));
        // From now on, the client tries the working server first.
        let begun = Instant::now();
        both.register("x", "a").send().await.unwrap();
        assert!(begun.elapsed() < Duration::from_millis(100), "{:?}", begun.elapsed());
        let alone = client(&[&silent.url], 600);
        let begun = Instant::now();
        let unknown = alone.register("y", "a").send().await;
        assert!(
            matches!(
                &unknown,
                Err(error @ Error::Unknown(_)) if error.cause() == Some(&Cause::TimedOut)
            ),
            "{unknown:?}"
        );
        assert_eq!(alone.whereis("y").await.unwrap_err().cause(), Some(&Cause::TimedOut));
        // A takeover is not idempotent, so it is not retried if a server receives it and freezes.
        let freezing =
            test.env().network.bind(SocketAddr::new(test.machine().ip(), 7401)).await.unwrap();
        let unsafe_both = client(&[&format!("http://{}", freezing.at), nodes.url(1)], 2_000);
        let respond_once = async {
            let mut stream = freezing.streams.lock().await.accept().await.unwrap();
            assert!(stream.reader.read(&mut [0; 1_024]).await.unwrap() > 0);
            let lives = b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";
            stream.writer.write_all(lives).await.unwrap();
        };
        let takeover = Action::register(text("z"), text("a"), Meta::empty(), None)
            .with_condition(Condition::Takeover);
        let (unknown, ()) = tokio::join!(unsafe_both.execute(&takeover), respond_once);
        assert!(matches!(unknown, Err(Error::Unknown(_))), "{unknown:?}");
        assert_eq!(both.whereis("z").await, Ok(None));
        let nobody = client(&[&format!("http://{}:9", nodes.machine(1).ip())], 600);
        let error = nobody.register("x", "a").send().await.unwrap_err();
        assert!(
            matches!(
                &error,
                Error::NotApplied(causes) if matches!(causes.first(), Cause::Unreachable(_))
            ),
            "{error}"
        );
        assert!(begun.elapsed() < Duration::from_secs(6), "{:?}", begun.elapsed());
    });
}

#[test]
fn a_client_of_a_partitioned_cluster_finds_the_majority() {
    simulated(async |simulation, test| {
        let nodes = Nodes::new(&simulation, &test, 3).await;
        let client = nodes.client_of(&[1, 2, 3].map(|id| nodes.url(id)), Mode::Cp);
        let lease = client.lease(Duration::from_secs(60)).await.unwrap();
        nodes.isolate(1);
        // A leased join is retried even after an unknown outcome at the first server.
        lease.join("workers", "w1", "{}").await.unwrap();
        let first = nodes.client_of(&[nodes.url(1)], Mode::Cp);
        let rejected = first.join("workers", "w2").send().await.unwrap_err();
        assert!(matches!(rejected, Error::NotApplied(_) | Error::Unknown(_)), "{rejected}");
        assert_eq!(first.with_consistency(Consistency::Stale).whereis("x").await, Ok(None));
    });
}
