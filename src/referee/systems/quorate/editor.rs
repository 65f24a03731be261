//! An application that edits a group through the Rust client library, to find attempts that take
//! effect after their call has returned.
//!
//! One *editor* runs beside each server, its *home*, and is the only writer of its group. In each
//! round, it joins as a member, and changes its metadata or leaves. Between rounds, it reads. It
//! makes one call at a time, and records each call once, however many attempts the library made.
//!
//! Everything else serves to provoke a late attempt, and to keep its effect visible:
//!
//! - An editor writes only while its client uses its home, so that each server has a writer.
//! - A round begins as soon as a fault has begun, so that its join is sent into that fault. The
//!   call that follows is the one that a late attempt of the join would undo.
//! - After a failover or a failure, it never writes that member again. It waits until its home
//!   responds, and continues as a new member, with a new client and a new lease.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_api::{NodeId, Rejection};
use quorate_client::{Client, ClientBuilder, ClientEvent, Error, Lease};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::applications::Applications;
use crate::shared::noticed::{
    ApplicationEvent, ApplicationHost, EditOutcome, Noticed, edited_group,
};

/// The time between two rounds, unless a fault begins. It is long, because a fault that begins in
/// the middle of a round rarely causes a late attempt.
const ROUND_PAUSE: Duration = Duration::from_secs(5);
/// The pause between two reads, and after a failure.
const READ_PAUSE: Duration = Duration::from_millis(250);
/// The timeout of a write. The first attempt gets half of it, which is shorter than a pause of a
/// server. The other half has to outlast an election, because an unknown outcome proves nothing.
const WRITE_TIMEOUT: Duration = Duration::from_millis(2_500);
/// The TTL of the leases. It is longer than any run, so that no expiry explains a missing member.
const TTL: Duration = Duration::from_hours(24);

/// The editor beside one server of `cp`.
pub struct Editor {
    run: Arc<dyn ApplicationHost>,
    home: NodeId,
    group: String,
    /// The settings of a client that knows all servers, and tries the home first.
    writers: ClientBuilder,
    /// A client that knows only the home. Its reads are linearizable, even in `cp-stale`.
    reader: Client,
}

impl Editor {
    /// Returns an editor with the home and the network of these applications.
    pub fn beside(applications: &Applications) -> Self {
        let home = applications.home;
        Self {
            run: applications.run.clone(),
            home,
            group: edited_group(home),
            writers: applications.builder_with_endpoints().timeout(WRITE_TIMEOUT),
            reader: applications.client_of_home(),
        }
    }

    /// Edits one member after another until `end`.
    pub async fn run_until(self, end: Instant) {
        let editing = async {
            for number in 1_u64.. {
                while !self.read_back().await {
                    sleep(READ_PAUSE).await;
                }
                if self.edit(number).await.is_err() {
                    sleep(READ_PAUSE).await;
                }
            }
        };
        let _ = timeout_at(end, editing).await;
    }

    /// Edits a member until the client fails over, or a call fails. The lease is then dropped but
    /// not revoked, so the member stays as it is.
    async fn edit(&self, number: u64) -> Result<(), Error> {
        let member = format!("member-{number}");
        let mut faults = self.run.faults();

        let has_moved = Arc::new(AtomicBool::new(false));
        let flag = has_moved.clone();
        let builder = self.writers.clone().on_event(move |event| {
            if let ClientEvent::Moved { .. } = event {
                flag.store(true, Ordering::Relaxed);
            }
        });
        let client = builder.build().expect("the URLs are valid");
        let lease = client.single_lease(TTL).await?;

        // Editors and members begin with different rounds, so that each fault meets both kinds.
        let mut round = self.home + number;
        while !has_moved.load(Ordering::Relaxed) {
            // A read that waits for a paused home is cancelled, so that it cannot delay the round.
            tokio::select! {
                _ = timeout(ROUND_PAUSE, faults.changed()) => {}
                () = self.keep_reading() => {}
            }
            self.write_twice(&lease, &member, round).await?;
            round += 1;
        }
        Ok(())
    }

    async fn keep_reading(&self) {
        loop {
            self.read_back().await;
            sleep(READ_PAUSE).await;
        }
    }

    /// Joins the group. Then changes the member's metadata in an odd round, or else leaves.
    async fn write_twice(&self, lease: &Lease, member: &str, round: u64) -> Result<(), Error> {
        let join = async |state: &str| {
            let meta = format!(r#"{{"{state}":{round}}}"#);
            let result = lease.join(self.group.as_str(), member, meta.as_str()).await;
            self.record_edit(member, Some(meta), result)
        };

        let granted = join("up").await?;
        if round % 2 == 1 {
            join("draining").await?;
        } else {
            self.record_edit(member, None, lease.release(&granted).await)?;
        }
        Ok(())
    }

    /// Records a call that has just returned, and passes its result on.
    fn record_edit<T>(
        &self,
        member: &str,
        meta: Option<String>,
        result: Result<T, Error>,
    ) -> Result<T, Error> {
        let outcome = edit_outcome(&result);
        self.record(ApplicationEvent::Edited { member: member.to_owned(), meta, outcome });
        result
    }

    /// Reads the group at the home, and records its members. Returns false if the read has failed.
    async fn read_back(&self) -> bool {
        let Ok(listing) = self.reader.all_members(self.group.as_str()).await else { return false };
        let members = listing
            .iter()
            .map(|entry| (entry.holder_text().to_owned(), entry.meta.as_str().to_owned()))
            .collect();
        self.record(ApplicationEvent::ReadBack { members });
        true
    }

    fn record(&self, event: ApplicationEvent) {
        self.run.record(Noticed { home: self.home, event });
    }
}

/// Returns what the result of a write proves about its effect.
pub(super) fn edit_outcome<T>(result: &Result<T, Error>) -> EditOutcome {
    match result {
        Ok(_) => EditOutcome::Done,
        Err(error) if matches!(error.rejection(), Some(Rejection::GuardFailed { .. })) => {
            EditOutcome::GuardFailed
        }
        Err(Error::NotApplied(_) | Error::Rejected(_)) => EditOutcome::NotApplied,
        Err(_) => EditOutcome::Unknown,
    }
}
