//! Injected bugs. The simulation must detect each value of `--inject-bug`, and the same run must
//! pass without the bug. The exceptions are `range-syncs`, which needs real sled and is tested in
//! `tests/system/server/power/`, and the bugs that the simulation of the gossip crate detects.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use quorate_api::{Action, Condition, LeaseId, Meta, Mode, NodeId, Outcome, Token};
use quorate_client::{Call, CallOptions};
use quorate_referee::{BrokenLinks, FaultKinds, Verdict};
use quorate_server::ConflictPolicy;
use tokio::time::sleep;

use self::Trial::{
    Applications, BulkOutages, Failing, Lifecycle, Outages, Races, Referee, Requests, Rules, Script,
};
use crate::clients::applications::{ApplicationSettings, RunningApplications};
use crate::clients::revocations::Revocations;
use crate::cluster::{Cluster, REQUEST_TIMEOUT};
use crate::failover::Failover;
use crate::faults::Disruption;
use crate::machines::simulate;
use crate::run::Run;
use crate::scenario::{Scenario, plan};
use crate::settings::Settings;
use crate::system::SimulatedSystem;

/// An injected bug must be detected within this many seeds.
const SEEDS_MAX: u64 = 5;
/// The limit for bugs that need a specific pair of faults or a bulk writer, which few seeds have.
const SEEDS_MAX_FOR_OUTAGES: u64 = 60;
/// The limit for bugs in the bootstrap.
const SEEDS_MAX_FOR_LIFECYCLES: u64 = 200;

const SHORT_TTL: Duration = Duration::from_secs(3);

/// The kind of run that is expected to detect an injected bug.
#[derive(Clone, Copy)]
enum Trial {
    /// Whole runs with these kinds of fault.
    Referee(Mode, &'static str),
    /// The same with the rules, which the other trials turn off because they would come first.
    Rules(Mode, &'static str),
    /// The rules without faults, beside a client that sends every route and option of `cp`.
    Requests,
    /// Healthy servers, and applications whose machines have faults.
    Applications(Mode),
    /// `ap` without faults, with so much load and latency that registrations of a name overlap.
    Races,
    /// Only the final failover of a seed, with this sync latency in milliseconds.
    Failing(Disruption, u64),
    /// Only the outage phase of ordinary seeds.
    Outages,
    /// The same, but always with a bulk writer, and with disks that are too large to limit it.
    BulkOutages,
    /// The random starts and replacements of [`crate::lifecycle`].
    Lifecycle,
    Script(ScriptName),
}

/// A scripted sequence of events that random faults rarely produce.
#[derive(Clone, Copy)]
enum ScriptName {
    ElectionWithUnevenDisks,
    HealWithoutHome,
    PowerFailureAfterOneWrite,
    RestartWithoutQuorum,
}

/// Generates a test for each entry: the injected bug, its trial, and part of the expected failure.
macro_rules! bugs {
    ($(
        $(#[$attribute:meta])*
        $test:ident: $bug:literal, $trial:expr, $expected_failure:literal;
    )*) => {$(
        #[test]
        $(#[$attribute])*
        fn $test() {
            assert_found($bug, $trial, $expected_failure);
        }
    )*};
}

bugs! {
    a_leader_that_stays_with_a_hanging_disk_is_found:
        "never-resign", Failing(Disruption::HangDisk, 0), "no write";
    elections_that_outrun_slow_disks_are_found:
        "fixed-election-time", Failing(Disruption::Kill, 450), "no write";
    a_keep_alive_that_waits_for_a_frozen_leader_is_found:
        "wait-for-old-leader", Failing(Disruption::Pause, 0), "no keep-alive";
    a_voter_that_campaigns_against_its_candidate_is_found:
        "forget-unsaved-vote", Script(ScriptName::ElectionWithUnevenDisks), "terms";
    two_owners_after_a_heal_are_found:
        "doubt-absent-home", Script(ScriptName::HealWithoutHome), "both owners";
    a_bootstrap_with_too_few_nodes_is_found: "bootstrap-any-number", Lifecycle, "two clusters";
    #[ignore = "long: few seeds have overlapping DNS results at the right time"]
    a_bootstrap_without_commitments_is_found: "bootstrap-uncommitted", Lifecycle, "two clusters";
    local_reads_are_found: "local-reads", Referee(Mode::Cp, "halves"), "linearizable-names";
    early_acknowledgements_are_found:
        "ack-early", Referee(Mode::Cp, "isolate-leader"), "linearizable-names";
    lost_syncs_are_found: "lost-fsync", Referee(Mode::Cp, "power-cut"), "is damaged";
    a_log_that_has_silently_lost_entries_is_found:
        "lost-fsync", Script(ScriptName::PowerFailureAfterOneWrite), "its log ends at";
    early_expiry_is_found: "early-expiry", Referee(Mode::Cp, "none"), "no-early-expiry";
    late_expiry_is_found: "late-expiry", Referee(Mode::Cp, "none"), "no-late-expiry";
    leases_by_the_wall_clock_are_found:
        "wall-clock-leases", Referee(Mode::Cp, "skew"), "no-early-expiry";
    keep_alives_without_a_majority_are_found:
        "keep-alive-without-round", Referee(Mode::Cp, "isolate-leader"), "no-early-expiry";
    reused_fencing_tokens_are_found: "no-fencing", Referee(Mode::Cp, "none"), "tokens-rise";
    a_member_that_is_listed_twice_is_found:
        "duplicate-member", Referee(Mode::Cp, "none"), "no-member-twice";
    a_gap_in_a_watch_of_cp_is_found: "drop-on-resume", Referee(Mode::Cp, "none"), "watch-exact";
    a_gap_in_a_watch_of_ap_is_found: "drop-on-resume", Referee(Mode::Ap, "none"), "watch-view";
    names_that_are_granted_twice_without_a_fault_are_found:
        "ignore-wait", Races, "granted-once";
    unresolved_conflicts_are_found: "never-resolve", Referee(Mode::Ap, "halves"), "agreement";
    forgotten_removals_are_found:
        "forget-context", Referee(Mode::Ap, "halves"), "nothing-resurrected";
    remote_owners_that_always_win_are_found:
        "remote-wins", Referee(Mode::Ap, "halves"), "one-record-per-loser";
    conflicts_without_a_record_are_found:
        "forget-records", Referee(Mode::Ap, "halves"), "one-record-per-loser";
    losers_that_are_not_notified_are_found:
        "mute-losers", Referee(Mode::Ap, "halves"), "losers-notified";
    two_holders_of_a_lock_are_found: "early-expiry", Applications(Mode::Cp), "two holders";
    a_late_attempt_that_undoes_a_write_is_found:
        "ignore-epochs", Applications(Mode::Cp), "a write does not stay done";
    ignored_guards_break_a_rule: "ignore-guards", Requests, "protocol C22";
    #[ignore = "long: the referee detects the same bug"]
    a_stale_response_breaks_a_rule: "local-reads", Rules(Mode::Cp, "none"), "protocol C";
    #[ignore = "long: the referee detects the same bug"]
    a_wrong_fencing_token_breaks_a_rule: "no-fencing", Rules(Mode::Cp, "none"), "true outcomes";
    #[ignore = "long: the referee detects the same bug"]
    a_gap_in_a_watch_breaks_a_rule: "drop-on-resume", Rules(Mode::Cp, "none"), "protocol C10";
    #[ignore = "long: the referee detects the same bug"]
    a_lost_sync_breaks_a_rule: "lost-fsync", Rules(Mode::Cp, "none"), "protocol S3";
    #[ignore = "long: many seeds with outages"]
    leases_that_expire_during_an_outage_are_found:
        "expire-during-outage", Outages, "a service is taken away";
    #[ignore = "long: many seeds with outages"]
    a_leader_that_blocks_a_lagging_follower_is_found:
        "resign-only-after-commit", Outages, "no progress";
    #[ignore = "long: many seeds with outages"]
    an_unlimited_backlog_is_found: "unlimited-backlog", BulkOutages, "above its memory budget";
    #[ignore = "long: many seeds with outages"]
    a_node_that_fills_its_own_disk_is_found: "no-disk-budget", Outages, "filled its own disk";
    a_node_that_forgets_its_credentials_is_found:
        "forget-credentials", Script(ScriptName::RestartWithoutQuorum), "protocol T16";
    a_node_that_is_sure_too_early_is_found:
        "sure-with-majority", Rules(Mode::Ap, "halves"), "protocol A15";
    #[ignore = "long: many seeds with outages"]
    entries_that_are_collected_too_early_are_found:
        "collect-at-once", Outages, "a service is taken away";
}

fn assert_found(bug: &'static str, trial: Trial, expected_failure: &str) {
    let began = Instant::now();
    let seeds = match trial {
        Outages | BulkOutages => SEEDS_MAX_FOR_OUTAGES,
        Lifecycle => SEEDS_MAX_FOR_LIFECYCLES,
        _ => SEEDS_MAX,
    };
    for seed in 1..=seeds {
        let failures = trial.failures(seed, vec![bug]);
        if let Some(failure) = failures.iter().find(|failure| failure.contains(expected_failure)) {
            println!("{bug}: seed {seed}, after {:.1} s: {failure}", began.elapsed().as_secs_f64());
            return assert_eq!(
                trial.failures(seed, Vec::new()),
                [""; 0],
                "seed {seed} also fails without the injected bug"
            );
        }
        println!("{bug}: seed {seed} finds only {failures:?}");
    }
    panic!("{bug} was not found in {seeds} seeds");
}

impl Trial {
    /// Runs one seed, and returns all its failures.
    fn failures(self, seed: u64, bugs: Vec<&'static str>) -> Vec<String> {
        let (mode, faults) = match self {
            Referee(mode, faults) | Rules(mode, faults) => (mode, faults),
            _ => (Mode::Cp, "none"),
        };
        let nodes = if matches!(
            self,
            Script(ScriptName::ElectionWithUnevenDisks | ScriptName::PowerFailureAfterOneWrite)
        ) {
            5
        } else {
            3
        };
        let drawn = Scenario::draw(seed);
        let settings = Settings {
            latency_ms_max: 2,
            sync_ms_max: 2,
            watch_history: 100_000,
            // The referee does not check leases under clock drift.
            drift_ppm_max: 0,
            has_resets: false,
            limits: None,
            conflicts: ConflictPolicy::Oldest,
            bugs: bugs.clone(),
            ..drawn.settings.clone()
        };
        let mut scenario = Scenario {
            mode,
            plan: plan(faults.parse::<FaultKinds>().unwrap().0, nodes, seed, 1),
            rate: 30,
            settings,
            checks_rules: matches!(self, Rules(..) | Requests),
            has_api_workload: false,
            outages: None,
            last_table_bytes: None,
            failover: None,
            ..drawn.clone()
        };
        match self {
            Referee(..) | Rules(..) => all_failures(Run::under_referee_alone(&scenario)),
            Requests => {
                // That client uses the mode that the referee does not test.
                scenario.mode = Mode::Ap;
                scenario.has_api_workload = true;
                all_failures(Run::of(&scenario))
            }
            Applications(mode) => play(&scenario, async |cluster| {
                let settings = ApplicationSettings { mode, ttl: SHORT_TTL, has_faults: true };
                let mut applications = RunningApplications::start(cluster, &[1, 2, 3], settings);
                sleep(10 * SHORT_TTL).await;
                applications.check_recovery().await
            }),
            Races => {
                scenario.settings.latency_ms_max = 40;
                let busy = Scenario { mode: Mode::Ap, rate: 150, ..scenario };
                all_failures(Run::under_referee_alone(&busy))
            }
            Failing(fault, delay_ms) => {
                let failover = Failover { fault, sync_delays_ms: [delay_ms; 4] };
                play(&scenario, async |cluster| failover.check(cluster).await.map(drop))
            }
            Outages | BulkOutages => {
                let Some(mut outages) = drawn.outages else { return Vec::new() };
                scenario.plan = drawn.plan;
                scenario.settings = Settings { bugs, ..drawn.settings };
                if matches!(self, BulkOutages) {
                    outages.has_bulk_writer = true;
                    scenario.settings.disk_size = None;
                }
                play(&scenario, async |cluster| {
                    let servers = Vec::from_iter(cluster.nodes.keys().copied());
                    let steady =
                        |mode| ApplicationSettings { mode, ttl: SHORT_TTL, has_faults: false };
                    let start = |mode| RunningApplications::start(cluster, &servers, steady(mode));
                    let _applications = Mode::ALL.map(start);
                    sleep(3 * SHORT_TTL).await;
                    outages.check(cluster, scenario.settings.memory, false).await
                })
            }
            Lifecycle => Vec::from_iter(crate::lifecycle::run(seed, &bugs).result.err()),
            Script(ScriptName::ElectionWithUnevenDisks) => {
                play(&scenario, election_with_uneven_disks)
            }
            Script(ScriptName::HealWithoutHome) => play(&scenario, heal_without_home),
            Script(ScriptName::PowerFailureAfterOneWrite) => {
                scenario.settings.thresholds = None;
                play(&scenario, power_failure_after_one_write)
            }
            Script(ScriptName::RestartWithoutQuorum) => {
                scenario.settings.thresholds = None;
                scenario.settings.has_credentials = true;
                play(&scenario, restart_without_quorum)
            }
        }
    }
}

fn all_failures(run: Run) -> Vec<String> {
    let Some(checked) = run.checked else { return Vec::from_iter(run.failure) };
    let broken = checked.findings[0]
        .guarantees
        .iter()
        .filter(|it| it.guaranteed && it.verdict == Verdict::Violated);
    broken.map(|guarantee| guarantee.id.to_string()).collect()
}

/// Runs a script on the cluster of a scenario, without the referee. Returns its failure, if any.
fn play(
    scenario: &Scenario,
    script: impl AsyncFnOnce(&Arc<Cluster>) -> anyhow::Result<()>,
) -> Vec<String> {
    let ending = simulate(scenario.seed, async |simulation, test| {
        script(&SimulatedSystem::new(&simulation, &test, scenario).await?.cluster).await
    });
    Vec::from_iter(
        ending.result.and_then(|result| result.map_err(|error| format!("{error:#}"))).err(),
    )
}

/// The first candidate has a fast disk. The other nodes' turns to campaign come while they are
/// still persisting their votes.
async fn election_with_uneven_disks(cluster: &Arc<Cluster>) -> anyhow::Result<()> {
    let terms = Failover { fault: Disruption::Kill, sync_delays_ms: [0, 200, 600, 600] }
        .check(cluster)
        .await?;
    ensure!(terms == 1, "one election took {terms} terms");
    Ok(())
}

/// Flushes all page caches, makes one more write, and then fails the power of all nodes. A node
/// that loses more than one write almost always detects the corruption itself, and does not start.
async fn power_failure_after_one_write(cluster: &Arc<Cluster>) -> anyhow::Result<()> {
    cluster.nodes.values().for_each(|node| node.machine.write_back_disk());
    let register = Action::register("the-job".parse()?, "first".parse()?, Meta::empty(), None);
    cluster.client.call(Call::execute(Mode::Cp, &register)).await?;
    sleep(Duration::from_secs(1)).await;

    cluster.nodes.values().for_each(|node| node.machine.fail_power());
    sleep(Duration::from_secs(1)).await;
    cluster.nodes.keys().for_each(|id| cluster.start(*id));
    // Raft's safety is checked after every step, at each node that has started.
    sleep(Duration::from_secs(5)).await;
    Ok(())
}

/// A node confirms a new access token, loses its power, and restarts in a partition. Only its own
/// copy still has the token, because an idle log takes 50 ms to store the commit index.
async fn restart_without_quorum(cluster: &Arc<Cluster>) -> anyhow::Result<()> {
    let _revocations = Revocations::start(cluster);
    let is_confirmed = || cluster.test.machine().has_logged("CHANGED THE CREDENTIALS");
    ensure!(cluster.wait_for_event(is_confirmed).await, "the credentials do not change");

    let partition = [(1, 3), (3, 1), (2, 3), (3, 2)].into();
    cluster.set_links(&BrokenLinks { partition, ..BrokenLinks::default() });
    cluster.nodes[&3].machine.fail_power();
    cluster.start(3);
    sleep(Duration::from_secs(10)).await;
    Ok(())
}

/// The node that granted a name crashes, and the owner fails over to the second node. The third
/// node is partitioned, and grants the name again. When the partition heals, one owner must learn
/// that it has lost.
async fn heal_without_home(cluster: &Arc<Cluster>) -> anyhow::Result<()> {
    let mut first = Claimant::new(cluster, "first", 1)?;
    let mut second = Claimant::new(cluster, "second", 3)?;
    first.claim().await?;
    ensure!(first.token.is_some(), "the name is not free");
    sleep(KEEP_ALIVE_PERIOD).await;
    cluster.nodes[&1].machine.kill();
    first.node = 2;
    for _ in 0..4 {
        first.holds().await?;
    }
    cluster
        .set_links(&BrokenLinks { partition: [(2, 3), (3, 2)].into(), ..BrokenLinks::default() });
    while second.token.is_none() {
        first.holds().await?;
        second.claim().await?;
    }
    cluster.set_links(&BrokenLinks::default());
    for _ in 0..30 {
        if !(first.holds().await? && second.holds().await?) {
            return Ok(());
        }
    }
    bail!("long after the heal both owners are told that they hold the name")
}

const KEEP_ALIVE_PERIOD: Duration = Duration::from_millis(500);

/// A client of one node that tries to hold an `ap` name under a lease.
struct Claimant<'a> {
    cluster: &'a Cluster,
    node: NodeId,
    lease: LeaseId,
    token: Option<Token>,
}

impl<'a> Claimant<'a> {
    fn new(cluster: &'a Cluster, lease: &str, node: NodeId) -> anyhow::Result<Self> {
        Ok(Self { cluster, node, lease: lease.parse()?, token: None })
    }

    /// Makes one attempt to register the name.
    async fn claim(&mut self) -> anyhow::Result<()> {
        let caller = &self.cluster.nodes[&self.node].caller;
        let options = CallOptions::with_timeout(REQUEST_TIMEOUT);
        let lease = Some(self.lease.clone());
        let name = "the-job".parse()?;
        let owner = self.lease.as_str().parse()?;
        let create = Action::CreateLease { lease: lease.clone(), ttl_ms: 3_000, credential: None };
        caller.call(Call::execute(Mode::Ap, &create), &options).await?;
        caller.call(Call::keep_alive(Mode::Ap, &self.lease, &[], &[]), &options).await?.ok();
        let register = Action::Register {
            name,
            owner,
            meta: Meta::empty(),
            lease,
            condition: Condition::Free,
        };
        if let Outcome::Granted { entry, .. } =
            caller.call(Call::execute(Mode::Ap, &register), &options).await?.value
        {
            self.token = Some(entry.token);
        }
        Ok(())
    }

    /// Sends the next keep-alive. Returns whether the response confirms that the name is held.
    async fn holds(&self) -> anyhow::Result<bool> {
        sleep(KEEP_ALIVE_PERIOD).await;
        let keep_alive = Call::keep_alive(Mode::Ap, &self.lease, self.token.as_slice(), &[]);
        let reply = self.cluster.nodes[&self.node]
            .caller
            .call(keep_alive, &CallOptions::with_timeout(REQUEST_TIMEOUT))
            .await?;
        Ok(reply.is_ok_and(|kept| {
            kept.lost.is_empty() && kept.ended.is_empty() && kept.unconfirmed.is_empty()
        }))
    }
}
