//! Applications that use the Rust client library, and record what they notice.
//!
//! Beside each server run a writer, a reader, a candidate for each lock, two instances of a
//! service, and a local copy of that service. Each has a client of its own that knows all servers.
//! They are on their server's side of a partition, but they outlive its process.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::{Meta, NodeId};
use quorate_client::{
    CallOptions, Client, ClientBuilder, Election, Group, HeldEntry, HeldMembership,
};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::shared::noticed::{
    APPLICATION_PREFIX, ApplicationEvent, ApplicationHost, Noticed, RequestKind, lock_name,
};

/// The pause before an application repeats something at which the library has given up.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// The time in which a lock's first holder is unopposed, in addition to four round trips.
const HEAD_START: Duration = Duration::from_secs(1);
/// A request is overdue after this time, or after four round trips if that is longer.
const OVERDUE_MIN: Duration = Duration::from_millis(500);
/// The pause between two looks of a holder at its deadline.
const DEADLINE_PAUSE: Duration = Duration::from_millis(100);

/// The applications beside one server.
pub struct Applications {
    pub run: Arc<dyn ApplicationHost>,
    pub home: NodeId,
    /// All servers that have applications beside them.
    pub homes: Vec<NodeId>,
    pub addresses: BTreeMap<NodeId, SocketAddr>,
    /// The settings of all clients, apart from their endpoints.
    pub builder: ClientBuilder,
    pub options: CallOptions,
    /// The pause between two requests of the writer or the reader.
    pub request_pause: Duration,
}

/// A holder's current term. Dropping it records its end, so that the last term has a deadline too.
struct OpenTerm<'a> {
    holder: &'a Applications,
    lock: NodeId,
    deadline: Duration,
}

impl Drop for OpenTerm<'_> {
    fn drop(&mut self) {
        let deadline = self.deadline.as_nanos() as u64;
        self.holder.record(ApplicationEvent::TermEnded { lock: self.lock, deadline });
    }
}

impl Applications {
    pub async fn run_until(self, end: Instant) {
        self.record(ApplicationEvent::Started { ttl_ms: self.run.ttl().as_millis() as u64 });
        let locks = join_all(self.homes.iter().map(|lock| self.compete(*lock)));
        let writes = self.keep_requesting(RequestKind::Write);
        let reads = self.keep_requesting(RequestKind::Read);
        let all = async { tokio::join!(locks, writes, reads, self.serve(), self.look_up()) };

        // The terms have to outlive the last event, or their locks would seem vacant before it.
        let all = pin!(all);
        let _ = timeout_at(end, all).await;
        self.record(ApplicationEvent::Stopped);
    }

    /// Repeats a request, and records each time that it takes too long.
    async fn keep_requesting(&self, request: RequestKind) {
        let client = self.client();
        let overdue = OVERDUE_MIN.max(4 * self.run.regions().longest_round_trip());
        loop {
            let since = self.run.elapsed().as_nanos() as u64;
            let mut retrying = pin!(async {
                while self.send(&client, request).await.is_none() {
                    sleep(self.request_pause).await;
                }
            });
            if timeout(overdue, &mut retrying).await.is_err() {
                self.record(ApplicationEvent::Blocked { request, since });
                retrying.await;
                self.record(ApplicationEvent::Unblocked { request });
            }
            sleep(self.request_pause).await;
        }
    }

    /// Returns `None` if the request has failed.
    async fn send(&self, client: &Client, request: RequestKind) -> Option<()> {
        let name = format!("{APPLICATION_PREFIX}data-{}", self.home);
        if request == RequestKind::Read {
            return client.whereis(name).await.ok().map(drop);
        }
        let meta = format!(r#"{{"at":{}}}"#, self.run.elapsed().as_millis());
        let write = client.register(name, "writer").meta(meta).action().expect("it is valid");
        let acks = client.execute(&write).await.ok()?.provenance.acks;
        acks.is_none_or(|(have, wanted)| have >= wanted).then_some(())
    }

    /// Competes for a lock. One lock begins beside each server, because the effect of a fault
    /// depends on the side of the holder.
    async fn compete(&self, lock: NodeId) {
        if lock != self.home {
            sleep(HEAD_START + 4 * self.run.regions().longest_round_trip()).await;
        }
        let name = lock_name(lock);
        let election = Election::new(&self.client(), name, format!("candidate-{}", self.home));
        let election = election.expect("the names are valid").ttl(self.run.ttl());
        loop {
            let Ok(held) = election.campaign().await else {
                sleep(RETRY_PAUSE).await;
                continue;
            };
            self.hold(lock, &held).await;
            self.record(ApplicationEvent::LockLost { lock });
        }
    }

    /// Records the terms of a holder, until it has lost the lock.
    async fn hold(&self, lock: NodeId, held: &HeldEntry) {
        let mut term: Option<OpenTerm> = None;
        while held.is_held() {
            // The clock is read first, so that a stall can only make the deadline earlier.
            let now = self.run.elapsed();
            let remaining = held.remaining();
            let deadline = now + remaining;

            if remaining.is_zero() {
                term = None;
            } else if let Some(term) = &mut term {
                term.deadline = deadline;
            } else {
                self.record(ApplicationEvent::LockAcquired { lock });
                term = Some(OpenTerm { holder: self, lock, deadline });
            }
            let _ = timeout(DEADLINE_PAUSE, held.lost()).await;
        }
    }

    /// Keeps one instance running. Whenever a fault has begun, the other instance crashes, and a
    /// new one replaces it.
    async fn serve(&self) {
        let mut faults = self.run.faults();
        let _steady = self.start_instance(&format!("steady-{}", self.home), false).await;
        for number in 0_u64.. {
            let instance = format!("instance-{}-{number}", self.home);
            let _membership = self.start_instance(&instance, number > 0).await;
            // An instance that had to wait through several faults still gets time to be listed.
            if number > 0 {
                faults.mark_unchanged();
            }
            faults.changed().await.expect("the run has the sender");
            self.record(ApplicationEvent::InstanceCrashed { instance });
        }
    }

    async fn start_instance(&self, instance: &str, in_fault: bool) -> HeldMembership {
        self.record(ApplicationEvent::InstanceStarted { instance: instance.to_owned(), in_fault });
        let service = self.service();
        loop {
            match service.try_join(instance, Meta::empty(), self.run.ttl()).await {
                Ok(membership) => return membership,
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
    }

    async fn look_up(&self) {
        loop {
            let mut copy = self.service().local_copy();
            while let Ok(entries) = copy.changed().await {
                let instances = entries.iter().map(|it| it.holder_text().to_owned()).collect();
                self.record(ApplicationEvent::Listed { instances });
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    fn service(&self) -> Group {
        Group::new(&self.client(), format!("{APPLICATION_PREFIX}service"))
            .expect("the name is valid")
    }

    /// Returns a new client, which tries the nearest servers first.
    fn client(&self) -> Client {
        let Self { run, home, .. } = self;
        let mut servers = Vec::from_iter(&self.addresses);
        servers.sort_by_key(|(node, _)| (run.regions().round_trip_ms(*home, **node), *node < home));
        let urls = servers.iter().map(|(_, address)| format!("http://{address}"));
        let builder = self.builder.clone().endpoints(urls);
        builder.build().expect("the URLs are valid").with_options(self.options.clone())
    }

    fn record(&self, event: ApplicationEvent) {
        self.run.record(Noticed { home: self.home, event });
    }
}
