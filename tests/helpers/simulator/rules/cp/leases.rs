//! A leader has one timer for each lease, and proposes an expiry neither before nor long after the
//! deadline that follows from its keep-alives and its outages (protocol C4, C5 and C16).

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use quorate_api::{LeaseId, Mode};
use quorate_server::internals::raft::ForwardRequest;
use quorate_server::internals::raft::forward::ForwardReply;
use quorate_table::{LogCommand, Table, is_linger_timer};
use serde_json::Value;

use super::context::{Context, HANG_MS, at_least, at_most};
use super::incarnation::InnerState;
use super::transcript::{Forward, ForwardResults, Message, Reply};
use super::{Check, TICK_MS};
use crate::rules::wire::http::{Request, Response};

/// The time by which an expiry may be late (protocol C5).
const LATE_MS_MAX: u64 = 1_000;

#[derive(Default)]
pub struct Leases {
    leadership: Option<Leadership>,
}

/// A leadership, from the moment at which its first entry was applied.
#[derive(Default)]
struct Leadership {
    term: u64,
    /// The timers by the number of their lease. Those of deleted leases are dropped when due.
    timers: BTreeMap<u64, Timer>,
    /// Each timer, at a time no later than that at which its expiry is overdue.
    queue: BTreeSet<(u64, u64)>,
    revision: u64,
    /// The time at which the leader has started its timers, and has begun to notice outages.
    timers_ms: Option<u64>,
    /// True once the leader has begun a transfer, after which it appends nothing.
    is_handing_over: bool,
    /// The time since which the leader has certainly had a quorum, and has committed promptly.
    calm_since_ms: Option<u64>,
    /// The beginning and the end of the last such period.
    last_calm: (u64, u64),
    /// The time since which the leader has certainly had no quorum with working disks.
    outage_since_ms: Option<u64>,
    /// The end of the last pause that has been taken into account.
    resumed_ms: u64,
}

struct Timer {
    ttl_ms: u64,
    /// The last time at which the lease has certainly got its full TTL, plus any stopped time.
    started_ms: u64,
    /// The creation of the timer, or the arrival of the last acknowledged keep-alive.
    renewed_ms: u64,
    /// The last time at which a keep-alive may have renewed the lease.
    touched_ms: u64,
    expired_ms: Option<u64>,
}

impl Check for Leases {
    fn on_message(&mut self, context: &Context, message: &Message) -> Result<()> {
        let Some(leadership) = &mut self.leadership else { return Ok(()) };
        match message {
            Message::ResponseReceived(reply) if leadership.outage_since_ms.is_some() => {
                // The context lacks this response, which may be the one that completes a quorum.
                leadership.follow_outage(context, Some(reply.as_ref()));
            }
            Message::HttpReceived(request) => {
                leadership.touch(context, &leases_in_request(request))
            }
            Message::ForwardReceived(it) => leadership.touch(context, &leases_in_forward(it)),
            Message::HttpResponded(response, arrival) => {
                leadership.touch(context, &leases_in_request(&response.request));
                return leadership.renew(context, &renewed_by_response(response), arrival.ms);
            }
            Message::ResultsSent(results) => {
                leadership.touch(context, &leases_in_forward(&results.forward));
                let arrival = results.forward.received.get().expect("it has a response");
                return leadership.renew(context, &renewed_by_results(results), arrival.ms);
            }
            _ => {}
        }
        Ok(())
    }

    fn on_change(&mut self, context: &Context, state: &InnerState) -> Result<()> {
        let term = state.established_term();
        if let Some((timers_term, count)) = state.gauges.lease_timers {
            ensure!(
                Some(timers_term) == term,
                "runs lease timers of term {timers_term}, but does not lead that term or has not \
                 applied its first entry (protocol C4)"
            );
            let leases = state.raft.table.leases_len();
            ensure!(
                count as u64 == leases,
                "has {count} lease timers for {leases} leases (protocol C4)"
            );
        }

        if self.leadership.as_ref().map(|it| it.term) != term {
            self.leadership = term.map(|term| Leadership::new(term, context, state));
        }
        let Some(leadership) = &mut self.leadership else { return Ok(()) };
        if state.gauges.lease_timers.is_some() {
            leadership.timers_ms.get_or_insert(context.now_ms());
        }
        leadership.is_handing_over |= context.begins_handover();
        leadership.add_new_leases(context, state);

        for entry in &context.node.appended {
            let numbers = match &entry.command {
                Some(LogCommand::Expire { leases, .. }) => leases.as_slice(),
                Some(LogCommand::Release { lease, .. }) => std::slice::from_ref(lease),
                _ => continue,
            };
            leadership.follow_outage(context, None);
            leadership.check_expiry(context, numbers)?;
        }
        Ok(())
    }

    fn on_tick(&mut self, context: &Context, state: &InnerState) -> Result<()> {
        let Some(leadership) = &mut self.leadership else { return Ok(()) };
        leadership.follow_calm(context, state);
        leadership.follow_outage(context, None);
        leadership.check_overdue(context, state)
    }
}

impl Leadership {
    fn new(term: u64, context: &Context, state: &InnerState) -> Self {
        let table = &state.raft.table;
        let resumed_ms = context.node.resumed_ms;
        let mut new = Self { term, revision: table.revision(), resumed_ms, ..Self::default() };
        // A server that has only just begun to serve may have been leading for a while.
        let began_ms =
            if context.node.before.is_some() { context.now_ms() } else { context.node.started_ms };
        for lease in table.leases() {
            new.add_timer(lease.number, lease.ttl_ms, began_ms);
        }
        new
    }

    fn add_new_leases(&mut self, context: &Context, state: &InnerState) {
        let table = &state.raft.table;
        let known = std::mem::replace(&mut self.revision, table.revision());

        // A lease's number is the revision that has created it. One that lingers gets a new timer.
        let mut leases =
            Vec::from_iter((known + 1..=self.revision).filter_map(|it| table.lease_numbered(it)));
        if known != self.revision && table.lingering_len() > 0 {
            leases.extend(table.leases());
        }
        for lease in leases {
            if !self.timers.contains_key(&lease.number) {
                self.add_timer(lease.number, lease.ttl_ms, context.now_ms());
            }
        }
    }

    fn add_timer(&mut self, number: u64, ttl_ms: u64, now_ms: u64) {
        let timer = Timer {
            ttl_ms,
            started_ms: now_ms,
            renewed_ms: now_ms,
            touched_ms: now_ms,
            expired_ms: None,
        };
        self.timers.insert(number, timer);
        self.queue.insert((now_ms + ttl_ms, number));
    }

    /// Returns the timer of a lease that was live before this step.
    fn timer(&mut self, context: &Context, lease: &LeaseId) -> Option<&mut Timer> {
        let table = &context.node.before.as_ref()?.raft.table;
        self.timers.get_mut(&table.renewable(lease, None).ok()?.number)
    }

    fn touch(&mut self, context: &Context, leases: &[LeaseId]) {
        for lease in leases {
            if let Some(timer) = self.timer(context, lease) {
                timer.touched_ms = context.now_ms();
            }
        }
    }

    fn renew(&mut self, context: &Context, leases: &[LeaseId], arrived_ms: u64) -> Result<()> {
        // A server that has lost the leadership passes on the responses of the next leader.
        if context.node.leader.possible_term() > self.term {
            return Ok(());
        }
        for lease in leases {
            let Some(timer) = self.timer(context, lease) else { continue };
            ensure!(
                timer.expired_ms.is_none_or(|ms| ms >= arrived_ms + at_least(timer.ttl_ms)),
                "acknowledges a keep-alive of {lease}, whose expiry it has proposed (protocol C4)"
            );
            timer.started_ms = timer.started_ms.max(arrived_ms);
            timer.renewed_ms = timer.renewed_ms.max(arrived_ms);
        }
        Ok(())
    }

    fn check_expiry(&mut self, context: &Context, numbers: &[u64]) -> Result<()> {
        let Some(before) = &context.node.before else { return Ok(()) };
        for number in numbers {
            // A lease that is already ending is deleted without regard to time.
            let Some(timer) = self.timers.get_mut(number) else { continue };
            if timer.expired_ms.is_some() || !has_timer(&before.raft.table, *number) {
                continue;
            }
            timer.expired_ms = Some(context.now_ms());

            ensure!(
                self.outage_since_ms.is_none() && context.stall_ms_min() < at_most(HANG_MS),
                "proposes an expiry without a quorum that has working disks (protocol C16)"
            );
            let lived_ms = context.age(timer.started_ms);
            let rule = if timer.started_ms > timer.renewed_ms { "C16" } else { "C5" };
            ensure!(
                lived_ms >= at_least(timer.ttl_ms),
                "expires lease number {number} after {lived_ms} ms of its TTL of {} ms \
                 (protocol {rule})",
                timer.ttl_ms
            );
        }
        Ok(())
    }

    fn check_overdue(&mut self, context: &Context, state: &InnerState) -> Result<()> {
        let Some(calm_since_ms) = self.calm_since_ms else { return Ok(()) };
        while let Some((due_ms, number)) = self.queue.first().copied()
            && due_ms <= context.now_ms()
        {
            self.queue.pop_first();
            if !has_timer(&state.raft.table, number) {
                self.timers.remove(&number);
                continue;
            }

            let timer = &self.timers[&number];
            let since_ms = timer.touched_ms.max(calm_since_ms);
            let overdue_ms = since_ms + at_most(timer.ttl_ms + LATE_MS_MAX);
            ensure!(
                overdue_ms > context.now_ms() || timer.expired_ms.is_some(),
                "has not expired lease number {number} within {} ms, although its TTL is {} ms \
                 (protocol C5)",
                context.age(since_ms),
                timer.ttl_ms
            );
            self.queue.insert((overdue_ms.max(context.now_ms() + LATE_MS_MAX / 10), number));
        }
        Ok(())
    }

    /// Ends the calm whenever the leader may have an outage, or an expiry may have to wait.
    fn follow_calm(&mut self, context: &Context, state: &InnerState) {
        let silence = context.quorum_silence(state, |follower| follower.certainly_working_ms);
        let oldest = context.node.pending.front();
        let is_calm = silence < context.timeouts(1.25)
            && oldest.is_none_or(|entry| context.age(entry.appended_ms) < LATE_MS_MAX / 2)
            && context.stall_ms_max() < HANG_MS
            && context.is_settled_for(2 * TICK_MS)
            && !self.is_handing_over;

        let now_ms = context.now_ms();
        if !is_calm {
            self.calm_since_ms = None;
            return;
        }
        self.last_calm = (*self.calm_since_ms.get_or_insert(now_ms), now_ms);
    }

    /// Notices the beginning and the end of an outage, perhaps with a response that just arrives.
    fn follow_outage(&mut self, context: &Context, arriving: Option<&Reply>) {
        let node = context.node;
        let Some(state) = &node.state else { return };
        let has_resumed =
            std::mem::replace(&mut self.resumed_ms, node.resumed_ms) != node.resumed_ms;
        if has_resumed {
            self.outage_since_ms.get_or_insert(node.paused_ms);
        }

        let now_ms = context.now_ms();
        let sender = arriving.and_then(|reply| node.followers.get(&reply.call.connection.hello.to));
        let heard_ms = context.quorum_value(state, now_ms, |follower| {
            let is_sender = sender.is_some_and(|sender| std::ptr::eq(sender, follower));
            let reply = match arriving {
                Some(reply) if is_sender => reply,
                _ => return follower.possibly_working_ms,
            };

            // Judge the response as the context will. Otherwise an outage could end here, begin
            // again at the next tick, and be counted twice.
            let mut updated = follower.clone();
            updated.note_response(reply, node.timeout_ms, now_ms);
            updated.possibly_working_ms
        });
        let lapsed_ms = heard_ms + at_most(2 * context.heartbeat_ms());
        if lapsed_ms < now_ms && node.members_changed_ms < now_ms {
            self.outage_since_ms.get_or_insert(lapsed_ms.max(node.members_changed_ms));
            return;
        }

        let Some(since_ms) = self.outage_since_ms.take() else { return };
        let since_ms = since_ms.max(self.timers_ms.unwrap_or(now_ms));
        // A pause is noticed up to a tick after its end. The leader may have had its quorum since
        // then, from responses that waited in its sockets.
        let ended_ms = if has_resumed { node.resumed_ms } else { now_ms };
        if ended_ms >= since_ms + at_most(context.timeouts(2.0)) {
            self.end_outage(since_ms, ended_ms);
        }
    }

    fn end_outage(&mut self, since_ms: u64, ended_ms: u64) {
        let (calm_from_ms, calm_until_ms) = self.last_calm;
        let was_calm = calm_until_ms + 2 * TICK_MS >= since_ms;
        for (number, timer) in &mut self.timers {
            // After an earlier outage without a keep-alive since, the timer has only stood still.
            // So has that of a lease that lingers (protocol C24).
            let is_first_outage =
                was_calm && timer.renewed_ms >= calm_from_ms && !is_linger_timer(*number);
            let stopped_ms = timer.started_ms + at_least(ended_ms - since_ms);
            let resumed_ms = if is_first_outage { ended_ms } else { stopped_ms.min(ended_ms) };
            timer.started_ms = timer.started_ms.max(resumed_ms);
        }
    }
}

fn has_timer(table: &Table, number: u64) -> bool {
    table.lease_numbered(number).is_some_and(|lease| lease.number == number)
}

/// Returns the leases that a request may renew. Creating a lease again also renews it.
fn leases_in_request(request: &Request) -> Vec<LeaseId> {
    if request.method != "POST" {
        return Vec::new();
    }
    let body = || request.content.json();
    match request.route()[..] {
        ["leases"] => Vec::from_iter(lease_of(&body()["lease"])),
        ["leases", "keepalive"] => items(&body()["leases"]).filter_map(lease_of).collect(),
        ["leases", lease, "keepalive"] => Vec::from_iter(lease.parse().ok()),
        _ => Vec::new(),
    }
}

fn renewed_by_response(response: &Response) -> Vec<LeaseId> {
    let leases = leases_in_request(&response.request);
    if leases.is_empty() || response.status != 200 || response.mode() != Some(Mode::Cp) {
        return Vec::new();
    }
    let Some(results) = response.content.json().get("results") else { return leases };
    let renewed = items(results).filter(|result| result["status"] == 200);
    renewed.filter_map(|result| lease_of(&result["lease"])).collect()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn lease_of(id: &Value) -> Option<LeaseId> {
    id.as_str()?.parse().ok()
}

fn leases_in_forward(forward: &Forward) -> Vec<LeaseId> {
    let mut leases = Vec::new();
    for request in &forward.requests {
        if let ForwardRequest::KeepAlive(keep_alive) = request {
            leases.extend_from_slice(&keep_alive.leases);
        }
    }
    leases
}

fn renewed_by_results(results: &ForwardResults) -> Vec<LeaseId> {
    let mut renewed = Vec::new();
    for pair in results.forward.requests.iter().zip(&results.results) {
        if let (ForwardRequest::KeepAlive(asked), Ok(ForwardReply::KeptAlive { leases, .. })) = pair
        {
            let succeeded = asked.leases.iter().zip(leases).filter(|(_, result)| result.is_ok());
            renewed.extend(succeeded.map(|(lease, _)| lease.clone()));
        }
    }
    renewed
}
