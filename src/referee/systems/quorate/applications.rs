//! Applications that use the Rust client library, and record what they notice. The workload never
//! retries a request, but these applications do, so they show what a fault means for a real user.
//!
//! One set of applications runs beside each server, its *home*. They are on their home's side of a
//! partition, but they outlive its process. Each has a client of its own that knows all servers.
//!
//! - A writer and a reader repeat one request each, and record when it is overdue.
//! - A candidate for each lock campaigns for it, and records its *terms*: the periods in which the
//!   library says that it can rely on the lock. There is one lock for each server, and it has that
//!   server's number.
//! - Two instances are members of a group, the *service*. One of them crashes at each fault.
//! - A local copy of the service records which instances it lists.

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
/// The time in which a lock's first holder is unopposed, in addition to the latency allowance.
const HEAD_START: Duration = Duration::from_secs(1);
/// A request is overdue after this time, or after the latency allowance if that is longer.
const OVERDUE_MIN: Duration = Duration::from_millis(500);
/// The number of round trips between regions that make up the latency allowance.
const ROUND_TRIPS_ALLOWED: u32 = 4;
/// The pause between two checks of a lock's deadline by its holder.
const DEADLINE_PAUSE: Duration = Duration::from_millis(100);

/// The applications beside one server.
pub struct Applications {
    /// The run, which provides the time and the faults, and records the events.
    pub run: Arc<dyn ApplicationHost>,
    /// The server beside which these applications run.
    pub home: NodeId,
    /// All servers that have applications beside them.
    pub homes: Vec<NodeId>,
    /// The HTTP addresses of all servers.
    pub addresses: BTreeMap<NodeId, SocketAddr>,
    /// The settings of all clients, apart from their endpoints.
    pub builder: ClientBuilder,
    pub options: CallOptions,
    /// The pause between two requests of the writer or the reader.
    pub request_pause: Duration,
}

impl Applications {
    /// Runs all applications concurrently until `end`.
    pub async fn run_until(self, end: Instant) {
        self.record(ApplicationEvent::Started { ttl_ms: self.run.ttl().as_millis() as u64 });

        let locks = join_all(self.homes.iter().map(|lock| self.compete(*lock)));
        let writes = self.keep_requesting(RequestKind::Write);
        let reads = self.keep_requesting(RequestKind::Read);
        let all = async { tokio::join!(locks, writes, reads, self.serve(), self.list_instances()) };

        // Dropping `all` ends the open terms, which records events. It is pinned here so that this
        // happens after `Stopped`. Otherwise the locks would seem vacant at the end of the run.
        let all = pin!(all);
        let _ = timeout_at(end, all).await;
        self.record(ApplicationEvent::Stopped);
    }

    /// Repeats a request, and records each time that it takes too long.
    async fn keep_requesting(&self, request: RequestKind) {
        let client = self.client();
        let overdue = OVERDUE_MIN.max(self.latency_allowance());
        loop {
            let since = self.run.elapsed().as_nanos() as u64;
            let mut retrying = pin!(async {
                while !self.try_request(&client, request).await {
                    sleep(self.request_pause).await;
                }
            });

            // The timeout only borrows the future, so an overdue request is not cancelled.
            if timeout(overdue, &mut retrying).await.is_err() {
                self.record(ApplicationEvent::Blocked { request, since });
                retrying.await;
                self.record(ApplicationEvent::Unblocked { request });
            }

            sleep(self.request_pause).await;
        }
    }

    /// Makes one request through the client library, and returns whether it has succeeded.
    async fn try_request(&self, client: &Client, request: RequestKind) -> bool {
        let name = format!("{APPLICATION_PREFIX}data-{}", self.home);
        match request {
            RequestKind::Read => client.whereis(name).await.is_ok(),
            RequestKind::Write => self.try_write(client, name).await,
        }
    }

    async fn try_write(&self, client: &Client, name: String) -> bool {
        // The metadata differs each time, so that each write changes the entry.
        let meta = format!(r#"{{"at":{}}}"#, self.run.elapsed().as_millis());
        let write = client.register(name, "writer").meta(meta).action().expect("it is valid");
        client.execute(&write).await.is_ok()
    }

    /// Competes for a lock. One lock begins beside each server, because the effect of a fault
    /// depends on the side of the holder.
    async fn compete(&self, lock: NodeId) {
        if lock != self.home {
            sleep(HEAD_START + self.latency_allowance()).await;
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

    /// Records the terms of a holder, until it has lost the lock. There can be several, because
    /// in `ap` the library may register the lock again without reporting a loss.
    async fn hold(&self, lock: NodeId, held: &HeldEntry) {
        let mut term: Option<OpenTerm> = None;
        while held.is_held() {
            // The clock is read first, so that a stall can only make the deadline earlier.
            let now = self.run.elapsed();
            let remaining = held.remaining();
            let deadline = now + remaining;

            if remaining.is_zero() {
                // Dropping the term records its end.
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
        let steady = format!("steady-{}", self.home);
        let _steady_membership = self.start_instance(&steady, InstanceOrigin::Initial).await;

        let mut origin = InstanceOrigin::Initial;
        for number in 0_u64.. {
            let instance = format!("instance-{}-{number}", self.home);
            let membership = self.start_instance(&instance, origin).await;

            // An instance that had to wait through several faults still gets time to be listed.
            if origin == InstanceOrigin::Replacement {
                faults.mark_unchanged();
            }
            faults.changed().await.expect("the run has the sender");

            // A dropped membership is no longer kept alive, and expires as it would after a crash.
            self.record(ApplicationEvent::InstanceCrashed { instance });
            drop(membership);
            origin = InstanceOrigin::Replacement;
        }
    }

    /// Joins the service, and retries until that succeeds.
    async fn start_instance(&self, instance: &str, origin: InstanceOrigin) -> HeldMembership {
        let in_fault = origin == InstanceOrigin::Replacement;
        self.record(ApplicationEvent::InstanceStarted { instance: instance.to_owned(), in_fault });

        let service = self.service();
        loop {
            match service.try_join(instance, Meta::empty(), self.run.ttl()).await {
                Ok(membership) => return membership,
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
    }

    /// Keeps a local copy of the service, and records its instances whenever they change.
    async fn list_instances(&self) {
        loop {
            let mut copy = self.service().local_copy();
            while let Ok(entries) = copy.changed().await {
                let instances =
                    entries.iter().map(|entry| entry.holder_text().to_owned()).collect();
                self.record(ApplicationEvent::Listed { instances });
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns the group of the service, with a new client.
    fn service(&self) -> Group {
        Group::new(&self.client(), format!("{APPLICATION_PREFIX}service"))
            .expect("the name is valid")
    }

    /// Returns a new client, which tries the nearest servers first.
    fn client(&self) -> Client {
        let client = self.builder_with_endpoints().build().expect("the URLs are valid");
        client.with_options(self.options.clone())
    }

    /// Returns a new client that knows only the home, and whose reads are linearizable in `cp`.
    pub(super) fn client_of_home(&self) -> Client {
        let url = format!("http://{}", self.addresses[&self.home]);
        self.builder.clone().endpoints([url]).build().expect("the URL is valid")
    }

    /// Returns the settings of a client that knows all servers, with the nearest ones first.
    pub(super) fn builder_with_endpoints(&self) -> ClientBuilder {
        // Servers at the same distance are tried in a circle that begins at the home, so that the
        // applications of different homes do not all fail over to the same server.
        let mut servers = Vec::from_iter(&self.addresses);
        servers.sort_by_key(|&(&node, _)| {
            let distance = self.run.regions().round_trip_ms(self.home, node);
            let is_before_home = node < self.home;
            (distance, is_before_home)
        });

        let urls = servers.iter().map(|(_, address)| format!("http://{address}"));
        self.builder.clone().endpoints(urls)
    }

    /// Returns the time that a request may take merely because the servers are far apart.
    fn latency_allowance(&self) -> Duration {
        ROUND_TRIPS_ALLOWED * self.run.regions().longest_round_trip()
    }

    fn record(&self, event: ApplicationEvent) {
        self.run.record(Noticed { home: self.home, event });
    }
}

/// A holder's current term. Dropping it records its end, so that the last term has a deadline too.
struct OpenTerm<'a> {
    holder: &'a Applications,
    lock: NodeId,
    /// The time of the run until which the lock can be relied on, as of the last check.
    deadline: Duration,
}

impl Drop for OpenTerm<'_> {
    fn drop(&mut self) {
        let deadline = self.deadline.as_nanos() as u64;
        self.holder.record(ApplicationEvent::TermEnded { lock: self.lock, deadline });
    }
}

/// The reason why an instance of the service is started.
#[derive(Clone, Copy, PartialEq, Eq)]
enum InstanceOrigin {
    /// The run has begun.
    Initial,
    /// A fault has begun, and the previous instance has crashed.
    Replacement,
}
