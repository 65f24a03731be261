//! Automatic keep-alives of a lease, against scripted servers.

use std::sync::Arc;
use std::time::Duration;

use quorate_api::{
    Action, ApToken, Condition, ConflictRecord, Contender, DeleteOutcome, Entry, FailureReason,
    Holder, KeepAliveReply, LeaseInfo, LeaseStatus, Meta, Mode, Outcome, Provenance, QueryResult,
    Rejection, Reply, Revision, Token, UnixMillis,
};
use quorate_client::{Call, Client, Lease, LeaseLoss, NameLoss};
use tokio::time::{sleep, timeout};

use crate::http::tests::support::{Asked, Scripted, Server, state};
use crate::registry::{CommandFailure, KeepAlive};

/// The time limit for something that must happen. It is generous, because the machine may be busy.
const SOON: Duration = Duration::from_secs(30);
const TTL: Duration = Duration::from_secs(3);

fn reply<T>(mode: Mode, value: T) -> Reply<T> {
    let revision = Revision::parse(mode, "7").unwrap();
    let incarnation = (mode == Mode::Cp).then_some(7);
    Reply { value, revision, provenance: Provenance { incarnation, ..Provenance::default() } }
}

/// Returns a reply from an `ap` server that may be missing recent changes.
fn unsure<T>(value: T) -> Reply<T> {
    Reply {
        provenance: Provenance { is_sure: Some(false), ..Provenance::default() },
        ..reply(Mode::Ap, value)
    }
}

fn token(number: u64) -> Token {
    Token::Ap(ApToken { hlc: number, node: 1, run: 1, number })
}

/// Returns the entry of the name `billing`, with the fencing token 5.
fn entry(owner: &str) -> Entry {
    Entry {
        holder: Holder::Owner("billing".parse().unwrap(), owner.parse().unwrap()),
        meta: Meta::empty(),
        lease: None,
        token: token(5),
        revision: Revision::Ap("5".into()),
        node: 1,
        since: UnixMillis(1_600_000_000_000),
        hidden: false,
        lingering: false,
        counters: None,
    }
}

/// Returns the response for a lease that holds nothing.
fn kept() -> KeepAliveReply {
    KeepAliveReply { expires_in_ms: TTL.as_millis() as u64, ..KeepAliveReply::default() }
}

/// Starts a server with this registry. The registry of the other mode is still starting.
async fn server(registry: &Arc<Scripted>) -> Server {
    let other = Scripted::new(if registry.mode == Mode::Cp { Mode::Ap } else { Mode::Cp });
    Server::start(match registry.mode {
        Mode::Cp => state(registry.clone(), other),
        Mode::Ap => state(other, registry.clone()),
    })
    .await
}

/// Sets the result of all further keep-alives.
fn set_keep_alive(registry: &Scripted, result: Result<KeepAliveReply, Rejection>) {
    *registry.kept.lock().unwrap() = Ok(reply(registry.mode, vec![result]));
}

/// Sets the outcome of all further commands.
fn set_outcome(registry: &Scripted, outcome: Outcome) {
    *registry.outcome.lock().unwrap() = Ok(reply(registry.mode, outcome));
}

/// Returns a client of these servers, and lets the registry grant it the lease `l1`.
fn client(registry: &Scripted, servers: &[&Server]) -> Client {
    set_outcome(
        registry,
        Outcome::LeaseCreated { lease: "l1".parse().unwrap(), ttl_ms: TTL.as_millis() as u64 },
    );
    Client::builder()
        .endpoints(servers.iter().map(|server| server.url()))
        .mode(registry.mode)
        .build()
        .unwrap()
}

async fn lease(registry: &Scripted, servers: &[&Server]) -> Lease {
    client(registry, servers).lease(TTL).await.unwrap()
}

/// Waits until the registry has received a matching request.
async fn wait_for_request(registry: &Scripted, wanted: impl Fn(&Asked) -> bool) {
    let found = async {
        loop {
            if registry.asked.lock().unwrap().as_ref().is_some_and(&wanted) {
                return;
            }
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(SOON, found).await.expect("no such request came");
}

#[tokio::test]
async fn a_lease_without_keep_alives_is_lost_and_stays_lost() {
    let registry = Scripted::new(Mode::Cp);
    let server = server(&registry).await;

    // No keep-alive is confirmed, so the client has to give up the lease when its TTL has passed.
    *registry.kept.lock().unwrap() = Err(CommandFailure::Unknown(FailureReason::Timeout));
    let lease = lease(&registry, &[&server]).await;
    assert!(lease.is_held() && lease.remaining() <= TTL);

    assert_eq!(timeout(SOON, lease.lost()).await, Ok(LeaseLoss::Unrenewed));
    assert!(!lease.is_held() && lease.remaining().is_zero());

    // The application has been notified of the loss, so a late success must not revive the lease.
    set_keep_alive(&registry, Ok(kept()));
    sleep(Duration::from_millis(50)).await;
    assert!(!lease.is_held());
}

#[tokio::test]
async fn a_lease_that_the_registry_has_ended_is_lost_immediately() {
    let registry = Scripted::new(Mode::Cp);
    let server = server(&registry).await;

    for rejection in [Rejection::LeaseExpired, Rejection::LeaseUnknown, Rejection::LeaseForeign] {
        set_keep_alive(&registry, Err(rejection));
        let lease = lease(&registry, &[&server]).await;
        assert_eq!(timeout(SOON, lease.lost()).await, Ok(LeaseLoss::Ended));
    }
}

#[tokio::test]
async fn a_server_that_does_not_know_an_ap_lease_does_not_end_a_single_one() {
    let unaware = Scripted::new(Mode::Ap);
    let aware = Scripted::new(Mode::Ap);
    let servers = [server(&unaware).await, server(&aware).await];

    set_keep_alive(&unaware, Err(Rejection::LeaseUnknown));
    set_keep_alive(&aware, Ok(kept()));

    // The first server creates the lease, but then rejects its keep-alives as unknown.
    let lease = client(&unaware, &[&servers[0], &servers[1]]).single_lease(TTL).await.unwrap();

    // The second server knows the lease, so the client continues there.
    let info = LeaseInfo::new(lease.id(), TTL.as_millis() as u64, None);
    let status = LeaseStatus { expires_in_ms: info.ttl_ms, info, entries: Vec::new(), next: None };
    *aware.result.lock().unwrap() = Ok(reply(Mode::Ap, QueryResult::Lease(status)));
    wait_for_request(
        &aware,
        |asked| matches!(asked, Asked::KeepAlive(keep) if keep.leases[0] == lease.id()),
    )
    .await;
    assert!(lease.is_held());

    // An unsure server may still hear of the lease, so it counts as lost only when its time is up.
    *aware.kept.lock().unwrap() = Ok(unsure(vec![Err(Rejection::LeaseUnknown)]));
    assert_eq!(timeout(SOON, lease.lost()).await, Ok(LeaseLoss::Unrenewed));
}

#[tokio::test]
async fn a_single_lease_is_lost_when_another_server_is_sure_and_lacks_it_too() {
    let here = Scripted::new(Mode::Ap);
    let sure = Scripted::new(Mode::Ap);
    let servers = [server(&here).await, server(&sure).await];

    // The first server is unsure, so its rejection alone does not end the lease.
    *here.kept.lock().unwrap() = Ok(unsure(vec![Err(Rejection::LeaseUnknown)]));
    *sure.result.lock().unwrap() =
        Ok(reply(Mode::Ap, QueryResult::Rejected(Rejection::LeaseUnknown)));
    let lease = client(&here, &[&servers[0], &servers[1]]).single_lease(TTL).await.unwrap();

    assert_eq!(timeout(SOON, lease.lost()).await, Ok(LeaseLoss::Unknown));
}

/// Returns a lease that has taken `billing` over for `a`, with token 5.
async fn lease_with_name(registry: &Arc<Scripted>, server: &Server) -> Lease {
    set_keep_alive(
        registry,
        Ok(KeepAliveReply { digest: [token(5)].into_iter().collect(), ..kept() }),
    );

    let lease = lease(registry, &[server]).await;
    let client = Client::builder().endpoints([server.url()]).mode(Mode::Ap).build().unwrap();
    set_outcome(registry, Outcome::Granted { entry: entry("a"), hides: None });
    lease.register_with(client.register("billing", "a").takeover()).await.unwrap();
    lease
}

#[tokio::test]
async fn an_unconfirmed_name_is_registered_again_and_lost_if_somebody_else_has_it() {
    let registry = Scripted::new(Mode::Ap);
    let server = server(&registry).await;
    let lease = lease_with_name(&registry, &server).await;

    // The server cannot confirm the grant, and another owner has the name by now.
    set_outcome(&registry, Outcome::Rejected(Rejection::NameTaken { current: entry("b") }));
    set_keep_alive(&registry, Ok(KeepAliveReply { unconfirmed: vec![token(5)], ..kept() }));
    let loss = timeout(SOON, lease.next_loss()).await.unwrap();
    assert_eq!(loss, NameLoss::Taken { was: entry("a").holder, current: entry("b") });

    // Only the first registration waits for a reservation.
    let reserves = registry.reserves.lock().unwrap();
    assert!(reserves[0] && !reserves[1..].contains(&true), "{reserves:?}");
}

#[tokio::test]
async fn a_name_in_doubt_is_not_taken_over_again() {
    let registry = Scripted::new(Mode::Ap);
    let server = server(&registry).await;
    let _lease = lease_with_name(&registry, &server).await;

    // The first registration was a takeover. Repeating it could evict a legitimate successor, so
    // the client may ask only for a free name.
    *registry.outcome.lock().unwrap() = Err(CommandFailure::Unknown(FailureReason::Timeout));
    set_keep_alive(&registry, Ok(KeepAliveReply { unconfirmed: vec![token(5)], ..kept() }));
    wait_for_request(&registry, |asked| {
        matches!(asked, Asked::Command(Action::Register { condition: Condition::Free, .. }))
    })
    .await;
}

#[tokio::test]
async fn a_single_lease_does_not_register_an_unconfirmed_name_again() {
    let registry = Scripted::new(Mode::Ap);
    let server = server(&registry).await;
    let client = client(&registry, &[&server]);
    let lease = client.single_lease(TTL).await.unwrap();

    // Another registration would succeed, so the loss below shows that the client has tried none.
    set_outcome(&registry, Outcome::Granted { entry: entry("a"), hides: None });
    lease.register("billing", "a", "{}").await.unwrap();

    set_keep_alive(&registry, Ok(KeepAliveReply { unconfirmed: vec![token(5)], ..kept() }));
    assert_eq!(
        timeout(SOON, lease.next_loss()).await,
        Ok(NameLoss::Unconfirmed { was: entry("a").holder })
    );
}

#[tokio::test]
async fn a_lost_conflict_is_reported_once_and_acknowledged() {
    let registry = Scripted::new(Mode::Ap);
    let server = server(&registry).await;
    let lease = lease_with_name(&registry, &server).await;

    let contender =
        |owner: &str| Contender { owner: owner.parse().unwrap(), token: token(5), node: 1 };
    let record = ConflictRecord {
        id: "c1".parse().unwrap(),
        name: "billing".parse().unwrap(),
        loser: contender("a"),
        winner: contender("b"),
        at: UnixMillis(1_600_000_000_000),
        acknowledged: false,
    };
    set_keep_alive(&registry, Ok(KeepAliveReply { lost: vec![record.clone()], ..kept() }));
    let seen = |seen: &[&str]| {
        let seen = seen.iter().map(|id| id.parse().unwrap()).collect::<Vec<_>>();
        move |asked: &Asked| matches!(asked, Asked::KeepAlive(keep) if keep.seen == seen)
    };

    // The client reports the conflict, and acknowledges it in a keep-alive.
    assert_eq!(timeout(SOON, lease.next_loss()).await, Ok(NameLoss::Conflict(record)));
    wait_for_request(&registry, seen(&["c1"])).await;

    // Once the server stops listing the conflict, the client stops acknowledging it.
    set_keep_alive(&registry, Ok(kept()));
    wait_for_request(&registry, seen(&[])).await;

    // The conflict is not reported again, and it has cost only the name.
    assert!(timeout(Duration::from_millis(100), lease.next_loss()).await.is_err());
    assert!(lease.is_held());
}

#[tokio::test]
async fn a_closed_lease_is_revoked() {
    let registry = Scripted::new(Mode::Cp);
    let server = server(&registry).await;
    set_keep_alive(&registry, Ok(kept()));

    let lease = lease(&registry, &[&server]).await;
    let id = lease.id();

    set_outcome(&registry, Outcome::Ended(DeleteOutcome::Now));
    assert_eq!(lease.close().await, Ok(DeleteOutcome::Now));
    let last = registry.asked.lock().unwrap().clone();
    assert_eq!(last, Some(Asked::Command(Action::RevokeLease { lease: id, by: None })));
}

#[tokio::test]
async fn many_leases_are_kept_alive_in_one_request() {
    let registry = Scripted::new(Mode::Cp);
    let server = server(&registry).await;
    let client = Client::builder().endpoints([server.url()]).build().unwrap();

    let leases = ["l1", "l2"].map(|id| id.parse().unwrap());
    let results = vec![Ok(kept()), Err(Rejection::LeaseExpired)];
    *registry.kept.lock().unwrap() = Ok(reply(Mode::Cp, results.clone()));

    assert_eq!(client.call(Call::keep_alive_each(client.mode(), &leases, &[])).await, Ok(results));
    let wanted = KeepAlive { leases: leases.to_vec(), ..KeepAlive::default() };
    assert_eq!(*registry.asked.lock().unwrap(), Some(Asked::KeepAlive(wanted)));
}
