//! Locks and members still fit when a client has filled both registries (protocol M2).

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures_util::future::try_join_all;
use quorate_api::{Action, FailureReason, LeaseId, Meta, Mode, Outcome};
use quorate_client::{Call, CallOptions, Cause, CommandError, ServerClient};
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, POLL_PERIOD, REQUEST_TIMEOUT};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The number of concurrent writers. Together their requests are larger than a small reserve.
const WRITERS: usize = 8;
const META_LEN: usize = 16_000;
/// The number of service instances. Together they exceed the minimum quota of a credential. They
/// fit into a quarter of the smallest table's reserve, which is all that a leak has to leave them.
const INSTANCES: usize = 3;
const INSTANCE_META_LEN: usize = 5_000;
/// In a third of a smaller table, the minimum quota of a credential would hold too few leases.
const FALLING_TABLE_BYTES_MIN: usize = 1 << 20;

/// Limits each table to `table_bytes` and fills it. Then hands over a lock and deploys a service.
/// The tables are left full.
pub async fn check(cluster: &Cluster, table_bytes: usize) -> anyhow::Result<()> {
    cluster.simulation.note("THE REGISTRIES ARE FILLED");
    cluster.nodes.values().for_each(|node| node.limit_tables(table_bytes));
    let checking = async {
        // Use the leader, because other nodes may be permanently partitioned.
        let caller = loop {
            match cluster.leader() {
                Some(leader) => break &cluster.nodes[&leader].caller,
                None => sleep(POLL_PERIOD).await,
            }
        };
        for mode in Mode::ALL {
            try_join_all((0..WRITERS).map(|writer| leak(caller, mode, writer, table_bytes)))
                .await?;
            for version in ["old", "new"] {
                deploy(caller, mode, version, INSTANCES).await?;
            }
        }

        if table_bytes < FALLING_TABLE_BYTES_MIN {
            return Ok(());
        }
        // The limit falls far below the data, as it does when a server returns with less memory.
        sleep(REQUEST_TIMEOUT).await;
        cluster.nodes.values().for_each(|node| node.limit_tables(table_bytes / 3));
        for version in ["older", "newer"] {
            // The minimum quota of so small a table holds only two leases of `ap`, which the run's
            // other clients may take.
            deploy(caller, Mode::Cp, version, 0).await?;
        }
        cluster.nodes.values().for_each(|node| node.limit_tables(table_bytes));
        Ok(())
    };
    timeout(TIMEOUT, checking).await.context("no progress: while the registries are full")?
}

fn meta(len: usize) -> Meta {
    format!(r#"{{"x":"{}"}}"#, "x".repeat(len)).parse().unwrap()
}

/// Retries a command until its outcome is known. Returns `None` if the registry is full.
async fn execute(caller: &ServerClient, mode: Mode, action: &Action) -> Option<Outcome> {
    loop {
        match caller
            .call(Call::execute(mode, action), &CallOptions::with_timeout(REQUEST_TIMEOUT))
            .await
        {
            Ok(reply) => return Some(reply.value),
            Err(CommandError::NotApplied(Cause::Server(FailureReason::Full))) => return None,
            Err(_) => sleep(POLL_PERIOD).await,
        }
    }
}

/// Registers names without a lease until one is rejected.
async fn leak(
    caller: &ServerClient,
    mode: Mode,
    writer: usize,
    table_bytes: usize,
) -> anyhow::Result<()> {
    for at in 0..table_bytes / META_LEN {
        let action = Action::register(
            format!("leak/{writer}/{at}").parse()?,
            "leak".parse()?,
            meta(META_LEN),
            None,
        );
        if execute(caller, mode, &action).await.is_none() {
            return Ok(());
        }
    }
    bail!("a registry exceeds its budget: {mode} rejects no name")
}

/// Takes a lock and joins a group under a new lease, and then revokes the lease.
async fn deploy(
    caller: &ServerClient,
    mode: Mode,
    version: &str,
    instances: usize,
) -> anyhow::Result<()> {
    let id: LeaseId = format!("deploy-{version}").parse()?;
    let lease = Some(id.clone());
    let mut actions = vec![
        Action::CreateLease {
            lease: lease.clone(),
            ttl_ms: TIMEOUT.as_millis() as u64,
            credential: None,
        },
        Action::register("deploy/lock".parse()?, version.parse()?, Meta::empty(), lease.clone()),
    ];
    for instance in 0..instances {
        let member = format!("{version}-{instance}").parse()?;
        let meta = meta(INSTANCE_META_LEN);
        actions.push(Action::Join {
            group: "deploy/web".parse()?,
            member,
            meta,
            lease: lease.clone(),
        });
    }
    actions.push(Action::RevokeLease { lease: id, by: None });

    for (step, action) in actions.iter().enumerate() {
        let outcome = execute(caller, mode, action).await;
        let is_done = !matches!(outcome, None | Some(Outcome::Rejected(_)));
        ensure!(
            is_done,
            "a full registry stops a deploy: step {step} in {mode} has the outcome {outcome:?}"
        );
    }
    Ok(())
}
