//! The window that each kind of request is charged to, and how much fits into it (protocol M7).

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::join_all;
use quorate_api::Mode;
use tokio::task::coop::unconstrained;

use super::support::{Silent, state};
use super::tenants::{TwoTenants, batch_of_len, keep_alive_of, padded};

/// The method and path of a request, and its body.
type Sample = (String, String);

/// Returns a registration that is charged this many bytes: its path, its body, and 64 more.
fn registration(mode: Mode, bytes: usize) -> Sample {
    let path = format!("/v1/{mode}/names/a");
    (format!("PUT {path}"), padded(r#"{"owner":"o"}"#, bytes - path.len() - 64))
}

/// Returns a batch that is larger than a whole window of 512 KiB.
fn batch(mode: Mode) -> Sample {
    (format!("POST /v1/{mode}/batch"), batch_of_len(600_000))
}

fn keep_alive(mode: Mode, ids: usize) -> Sample {
    (format!("POST /v1/{mode}/leases/keepalive"), keep_alive_of(ids))
}

#[tokio::test]
async fn m7_a_full_window_rejects_only_the_requests_of_its_tenant_and_kind() {
    let deletion = r#"{"target":"names","prefix":"a"}"#.to_owned();

    // Each row has a window, a request, and the number of such requests that fit. The windows for
    // commands have 512 KiB, and the one for large `cp` commands admits at least two of any size.
    let cases = [
        ("small", registration(Mode::Cp, 2_048), 256),
        ("large", registration(Mode::Cp, 2_049), 255),
        ("large", batch(Mode::Cp), 2),
        ("large", ("POST /v1/cp/delete-prefix".to_owned(), deletion), 7),
        ("ids", keep_alive(Mode::Cp, 17), 20_000 / 17),
        ("ap", registration(Mode::Ap, 2_049), 255),
        ("ap", batch(Mode::Ap), 1),
    ];

    // These requests are too small to be charged to any window.
    let never_waiting =
        [keep_alive(Mode::Cp, 16), keep_alive(Mode::Ap, 17), registration(Mode::Ap, 2_048)];

    // The cases run concurrently, because each one has to wait for some timeouts.
    join_all(cases.iter().map(async |(window, sample, count)| {
        // These registries never respond, so a request keeps its room until its deadline.
        let server = TwoTenants::new(state(Arc::new(Silent(Mode::Cp)), Arc::new(Silent(Mode::Ap))));
        let send = |tenant: &str, (target, body): &Sample, timeout_ms: u64| {
            let target = format!("{target}?timeout_ms={timeout_ms}");
            server.api.respond(server.request(tenant, &target, body))
        };
        let is_rejected = |tenant: &str, sample: &Sample| {
            send(tenant, sample, 10).map(|response| response.status() == 429)
        };

        // The greedy tenant fills the window. A single poll takes a request as far as the registry.
        let mut in_progress = Vec::new();
        for number in 1..=*count {
            if number == *count {
                assert!(!is_rejected("greedy", sample).await, "the last {} fits", sample.0);
            }
            let mut request = Box::pin(send("greedy", sample, 30_000));
            assert!(unconstrained(request.as_mut()).now_or_never().is_none());
            in_progress.push(request);
        }

        assert!(is_rejected("greedy", sample).await, "more than {count} of {} fit", sample.0);

        // The tenant's other windows, and the same window of the other tenant, are still open.
        let mut others =
            BTreeMap::from_iter(cases.iter().rev().map(|(window, sample, _)| (window, sample)));
        others.remove(window);
        let own = others.into_values().chain(&never_waiting).map(|sample| ("greedy", sample));
        let unaffected = Vec::from_iter(own.chain([("honest", sample)]));

        let results =
            join_all(unaffected.iter().map(|(tenant, sample)| is_rejected(tenant, sample))).await;
        for ((tenant, (target, _)), is_rejected) in unaffected.iter().zip(results) {
            assert!(!is_rejected, "{target} of {tenant} waits for the window {window}");
        }
    }))
    .await;
}
