//! Clients that each use only one server, and so show what that server provides.

use std::fmt::Debug;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_api::{Action, LeaseId, Mode};
use quorate_client::{Call, CallOptions, ServerClient};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::gray::clients::{LARGE_LEN, TTL, registration};
use crate::machines::lock;

const WRITE_PERIOD: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Writes large values, and renews a lease as rarely as our clients do.
pub struct PinnedClient {
    writes: Arc<Mutex<Waits>>,
    keep_alives: Arc<Mutex<Waits>>,
    _tasks: JoinSet<()>,
}

/// The time from the first attempt of a request until an attempt succeeds.
#[derive(Default)]
struct Waits {
    longest: Duration,
    waiting_since: Option<Instant>,
    was_rejected: bool,
}

/// The service that one server has provided.
#[derive(Clone, Copy, Debug)]
pub struct Served {
    pub write_outage: Duration,
    pub keep_alive_outage: Duration,
    pub has_lost_lease: bool,
}

impl Served {
    pub fn outage(&self) -> Duration {
        self.write_outage.max(self.keep_alive_outage)
    }
}

impl PinnedClient {
    pub fn start(server: &Arc<ServerClient>, name: String, timeout: Duration) -> Self {
        let options = CallOptions::with_timeout(timeout);
        let lease = name.parse().unwrap();
        let writes = Arc::default();
        let keep_alives = Arc::default();
        let mut tasks = JoinSet::new();
        tasks.spawn(renew(server.clone(), options.clone(), lease, Arc::clone(&keep_alives)));
        tasks.spawn(write(server.clone(), options, name, Arc::clone(&writes)));
        Self { writes, keep_alives, _tasks: tasks }
    }

    pub fn finish(self) -> Served {
        let has_lost_lease = lock(&self.keep_alives).was_rejected;
        let write_outage = lock(&self.writes).end();
        let keep_alive_outage = lock(&self.keep_alives).end();
        Served { write_outage, keep_alive_outage, has_lost_lease }
    }
}

impl Waits {
    /// Ends the present wait, and returns the longest so far.
    fn end(&mut self) -> Duration {
        let waited = self.waiting_since.take().map_or(Duration::ZERO, |since| since.elapsed());
        self.longest = self.longest.max(waited);
        self.longest
    }
}

async fn retry<T, E: Debug, F>(waits: &Mutex<Waits>, attempt: impl Fn() -> F) -> T
where
    F: Future<Output = Result<T, E>>,
{
    lock(waits).waiting_since = Some(Instant::now());
    loop {
        let began = Instant::now();
        match attempt().await {
            Ok(response) => {
                lock(waits).end();
                return response;
            }
            Err(error) => tracing::warn!("an attempt fails after {:?}: {error:?}", began.elapsed()),
        }
        sleep(RETRY_PAUSE).await;
    }
}

async fn write(
    server: Arc<ServerClient>,
    options: CallOptions,
    name: String,
    waits: Arc<Mutex<Waits>>,
) {
    let action = registration(&name, LARGE_LEN);
    loop {
        retry(&waits, || server.call(Call::execute(Mode::Cp, &action), &options)).await;
        sleep(WRITE_PERIOD).await;
    }
}

async fn renew(
    server: Arc<ServerClient>,
    options: CallOptions,
    lease: LeaseId,
    waits: Arc<Mutex<Waits>>,
) {
    let ttl_ms = TTL.as_millis() as u64;
    let create = Action::CreateLease { lease: Some(lease.clone()), ttl_ms, credential: None };
    retry(&waits, || server.call(Call::execute(Mode::Cp, &create), &options)).await;
    loop {
        sleep(TTL / 3).await;
        let keep_alive = || server.call(Call::keep_alive(Mode::Cp, &lease, &[], &[]), &options);
        let response = retry(&waits, keep_alive).await;
        lock(&waits).was_rejected |= response.is_err();
    }
}
