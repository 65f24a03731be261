//! A keep-alive succeeds exactly if its lease is live, and its response tells the truth about the
//! lease's grants and conflict records (protocol A2, A6, H1, H11).

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use quorate_api::{KeepAlive, KeepAliveReply, LeaseId, Token, TokenDigest};
use quorate_gossip::OpId;
use quorate_gossip::insight::{CurrentGrant, GrantKey, Observation, Operation};

use super::view::{Listed, id_of, lease_rejection, revision_of, terms};
use super::{Check, Context};

/// The digests of a larger lease are not compared, to save time.
const COMPARED_LEN_MAX: usize = 50;

#[derive(Default)]
pub struct KeepAlives {
    /// The losers whose records the current keep-alive has acknowledged.
    acknowledged: Vec<OpId>,
}

impl Check for KeepAlives {
    fn observe(&mut self, at: &Context, observation: &Observation) -> Result<()> {
        match observation {
            Observation::KeepingAlive(_) => self.acknowledged.clear(),
            Observation::Created(Operation::Acknowledge { loser, .. }) => {
                self.acknowledged.push(*loser);
            }
            Observation::KeptAlive(keep, results) => {
                let mut kept = BTreeSet::new();
                for ((lease, tokens), result) in keep.each().zip(*results) {
                    let expected = lease_rejection(at, lease, keep.by.as_ref());
                    ensure!(
                        result.as_ref().err() == expected.as_ref(),
                        "responds to a keep-alive of {lease} with {result:?}, but its rejection \
                         has to be {expected:?} (protocol A1)"
                    );
                    if let Ok(reply) = result {
                        kept.insert(lease);
                        check_reply(at, lease, tokens, reply)?;
                    }
                }
                self.check_acknowledgements(at, keep, &kept)?;
            }
            _ => {}
        }
        Ok(())
    }
}

impl KeepAlives {
    fn check_acknowledgements(
        &self,
        at: &Context,
        keep: &KeepAlive,
        kept: &BTreeSet<&LeaseId>,
    ) -> Result<()> {
        let seen = BTreeSet::from_iter(keep.seen.iter().filter_map(|id| OpId::parse(id.as_str())));
        for loser in seen.iter().chain(&self.acknowledged) {
            let Some(record) = at.table.record(*loser) else { continue };
            let is_kept = record.defeat.lease.as_ref().is_some_and(|lease| kept.contains(lease));
            let is_right = match seen.contains(loser) && is_kept {
                true => record.acknowledged.is_some(),
                false => !self.acknowledged.contains(loser),
            };
            ensure!(is_right, "leaves {record:?} after the keep-alive {keep:?} (protocol A2)");
        }
        Ok(())
    }
}

fn check_reply(
    at: &Context,
    lease: &LeaseId,
    tokens: &[Token],
    reply: &KeepAliveReply,
) -> Result<()> {
    ensure!(
        terms(at.table, lease).is_some_and(|terms| terms.ttl_ms == reply.expires_in_ms),
        "renews {lease} for another time than its TTL (protocol A2)"
    );
    check_tokens(at, lease, tokens, reply)?;
    check_digests(at, lease, reply)?;
    check_losses(at, lease, reply)
}

fn is_visible(at: &Context, held: &CurrentGrant) -> bool {
    let visible = Listed::visible(at.table, &GrantKey::of(&held.grant.holder));
    visible.is_some_and(|visible| visible.best.grant.holder == held.grant.holder)
}

fn check_tokens(
    at: &Context,
    lease: &LeaseId,
    tokens: &[Token],
    reply: &KeepAliveReply,
) -> Result<()> {
    let mut ended = Vec::new();
    let mut unconfirmed = Vec::new();
    for token in tokens.iter().copied() {
        let id = id_of(&token);
        let is_own = |held: &CurrentGrant| {
            Token::Ap(held.grant.token()) == token && held.grant.lease.as_ref() == Some(lease)
        };
        match id.and_then(|id| at.table.grant(id)) {
            Some(held) if is_own(held) && is_visible(at, held) => {}
            Some(held) if is_own(held) => unconfirmed.push(token),
            None if id.is_some_and(|id| !at.table.version().covers(id)) => unconfirmed.push(token),
            Some(_) | None => ended.push(token),
        }
    }
    ensure!(
        (&ended, &unconfirmed) == (&reply.ended, &reply.unconfirmed),
        "responds with {reply:?}, but {ended:?} have ended and {unconfirmed:?} are unconfirmed \
         (protocol H1)"
    );
    Ok(())
}

fn check_digests(at: &Context, lease: &LeaseId, reply: &KeepAliveReply) -> Result<()> {
    let mut grants = at.table.bound_to(lease, COMPARED_LEN_MAX + 1);
    if grants.len() > COMPARED_LEN_MAX || at.table.has_pending_events() {
        return Ok(());
    }

    grants.retain(|held| is_visible(at, held));
    let tokens = TokenDigest::from_iter(grants.iter().map(|held| held.grant.token().text()));
    ensure!(reply.digest == tokens, "has the wrong digest of {grants:?} (protocol H1)");
    let revisions = TokenDigest::from_iter(grants.iter().map(|held| revision_of(held)));
    ensure!(
        reply.meta_digest == Some(revisions),
        "has the wrong digest of the revisions of {grants:?} (protocol H11)"
    );
    Ok(())
}

fn check_losses(at: &Context, lease: &LeaseId, reply: &KeepAliveReply) -> Result<()> {
    if at.node.is_merging || at.history.may_exceed_records() {
        return Ok(());
    }

    let version = at.table.version();
    let is_unacknowledged = |loser: &&OpId| {
        let item = &at.history.items[*loser];
        item.defeats.iter().any(|stamp| version.covers(stamp.id))
            && !item.acknowledged_by.iter().any(|id| version.covers(*id))
    };
    let losers = at.history.losers.get(lease).into_iter().flatten();
    let expected = BTreeSet::from_iter(losers.filter(is_unacknowledged).copied());
    let reported = reply.lost.iter().filter_map(|record| OpId::parse(record.id.as_str()));
    ensure!(
        BTreeSet::from_iter(reported) == expected,
        "reports the losses {:?} of {lease} instead of {expected:?} (protocol A6)",
        reply.lost
    );
    Ok(())
}
