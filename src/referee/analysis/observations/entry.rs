//! The history of one *entry*, which is a name or one member of a group.
//!
//! The history has the requests that created and deleted the entry's grants, and its
//! *observations*. An observation says what one node showed of the entry, in a response or in
//! consecutive *views* (samples of the node's state). The span of each response or view is a
//! *look*. For example, three views in a row that show alice are one observation with three looks.
//!
//! An observation does not always identify a grant. If alice has joined a group twice, a member
//! list with alice may show either membership, so both are its *candidates*.

use std::ops::{Index, Range};
use std::rc::Rc;

use quorate_api::NodeId;

use super::viewpoint::ViewpointIndex;
use crate::analysis::faults::Span;
use crate::analysis::grants::{GrantEnd, GrantRequest};
use crate::analysis::ops::OpIndex;
use crate::analysis::timeline::Timeline;
use crate::analysis::words::seconds;
use crate::shared::conventions::MESSAGE_PREFIX;

/// All that is known of a name, or of one member of a group. A *grant* is one registration or
/// membership, and other modules refer to it by its position in `grants`.
#[derive(Clone, Debug, Default)]
pub struct EntryHistory<'a> {
    /// Name or group.
    pub key: &'a str,
    pub member: Option<&'a str>,
    /// Sorted by invocation. A request without a response gets its fencing token from the
    /// observations.
    pub grants: Vec<GrantRequest<'a>>,
    /// The requests that may have deleted a grant.
    pub ends: Vec<GrantEnd<'a>>,
    pub observations: Vec<Observation<'a>>,
}

impl<'a> EntryHistory<'a> {
    pub fn indexed_observations(
        &self,
    ) -> impl Iterator<Item = (ObservationIndex, &Observation<'a>)> {
        self.observations.iter().enumerate().map(|(at, seen)| (ObservationIndex(at), seen))
    }

    /// Returns the grants that an observation may refer to, regardless of when they were requested.
    pub fn candidates(&self, shown: Shown) -> Vec<usize> {
        match shown {
            Shown::Somebody => (0..self.grants.len()).collect(),
            Shown::Holder(owner, None) => self.grants_where(|grant| grant.owner == owner),
            Shown::Holder(owner, token) => {
                let exact = self.grants_where(|grant| grant.owner == owner && grant.token == token);
                if !exact.is_empty() {
                    return exact;
                }

                // No grant is known to have this fencing token, so any grant without one may have
                // it.
                self.grants_where(|grant| grant.owner == owner && grant.token.is_none())
            }
            Shown::Nobody | Shown::Not(_) | Shown::Ended(_) => Vec::new(),
        }
    }

    fn grants_where(&self, fits: impl Fn(&GrantRequest) -> bool) -> Vec<usize> {
        (0..self.grants.len()).filter(|grant| fits(&self.grants[*grant])).collect()
    }

    /// Assigns an observed fencing token to an unacknowledged grant, if no other grant can match
    /// it.
    pub(super) fn learn_tokens(&mut self) {
        if self.grants.iter().all(|grant| grant.token.is_some()) {
            return;
        }

        // Go forwards in time, because each assignment leaves fewer candidates for later tokens.
        let mut first_looks: Vec<(Span, Shown)> =
            self.observations.iter().map(|seen| (seen.first(), seen.shown)).collect();
        first_looks.sort_by_key(|(look, _)| look.to);

        for (look, shown) in first_looks {
            let Shown::Holder(_, Some(token)) = shown else { continue };
            let mut requested = self.candidates(shown);
            requested.retain(|grant| self.grants[*grant].span.from <= look.to);
            if let [only] = requested[..] {
                self.grants[only].token = Some(token);
            }
        }
    }

    /// Names a grant in a sentence: `the grant of alice (token 7)`.
    pub fn describe(&self, grant: usize) -> String {
        let GrantRequest { owner, token, .. } = self.grants[grant];

        // In the broadcast workload, a member is a message.
        if self.member.is_some() && owner.starts_with(MESSAGE_PREFIX) {
            return owner.to_owned();
        }

        let noun = if self.member.is_some() { "membership" } else { "grant" };
        match token {
            Some(token) if token != owner => format!("the {noun} of {owner} (token {token})"),
            _ => format!("the {noun} of {owner}"),
        }
    }

    /// Returns a clause that says what the node showed.
    pub fn report(&self, timeline: &Timeline, seen: &Observation, look: Span) -> String {
        let server = timeline.run.server_name(seen.node);
        let at = seconds(look.to);
        if let Some(call) = seen.call {
            return format!("{server} responded “{}” at {at}", timeline.ops[call].describe());
        }

        match (seen.shown, self.member) {
            (Shown::Holder(owner, Some(token)), _) => {
                format!("{server} showed {owner} (token {token}) at {at}")
            }
            (Shown::Holder(owner, None), _) => format!("{server} showed {owner} at {at}"),
            (_, Some(member)) => format!("{server} did not show {member} at {at}"),
            (_, None) => format!("{server} showed no owner at {at}"),
        }
    }
}

/// A name, or a group with a member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct EntryId<'a> {
    pub(super) key: &'a str,
    pub(super) member: Option<&'a str>,
}

impl<'a> EntryId<'a> {
    pub(super) fn name(name: &'a str) -> Self {
        Self { key: name, member: None }
    }

    pub(super) fn member(group: &'a str, member: &'a str) -> Self {
        Self { key: group, member: Some(member) }
    }
}

/// State of an entry, as far as an observation tells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shown<'a> {
    /// No owner, or not a member.
    Nobody,
    /// Owner or member, with the fencing token if the observation has one.
    Holder(&'a str, Option<&'a str>),
    /// Some holder, whom the response does not name.
    Somebody,
    /// Anything but the grant with this fencing token.
    Not(&'a str),
    /// The node knows that the grant with this fencing token has ended.
    Ended(&'a str),
}

impl<'a> Shown<'a> {
    /// Returns a holder. `token` is empty if the system has no fencing tokens.
    pub(super) fn holder(owner: &'a str, token: &'a str) -> Self {
        Self::Holder(owner, if token.is_empty() { None } else { Some(token) })
    }
}

/// One response, or consecutive views from one viewpoint that all show the entry in the same state.
#[derive(Clone, Debug)]
pub struct Observation<'a> {
    pub node: NodeId,
    /// `None` if the node was being killed or restarted, so that it is unknown which incarnation
    /// responded.
    pub viewpoint: Option<ViewpointIndex>,
    pub shown: Shown<'a>,
    /// The index of the operation, or `None` if the observation consists of views.
    pub call: Option<OpIndex>,
    /// False if the response may include data from other nodes that the viewpoint does not have
    /// yet.
    pub is_own: bool,
    /// The span of the response, or the spans of all views of the viewpoint. The observations of
    /// all entries share the latter.
    pub(super) looks: Rc<[Span]>,
    /// The part of `looks` that belongs to this observation. It is never empty.
    pub(super) range: Range<usize>,
}

impl Observation<'_> {
    /// Returns the span of the response, or of each view, in order.
    pub fn looks(&self) -> &[Span] {
        &self.looks[self.range.clone()]
    }

    pub fn first(&self) -> Span {
        self.looks[self.range.start]
    }

    pub fn last(&self) -> Span {
        self.looks[self.range.end - 1]
    }

    /// Returns the first look that began after the given time.
    pub fn after(&self, time: u64) -> Option<Span> {
        let looks = self.looks();
        looks.get(looks.partition_point(|look| look.from <= time)).copied()
    }

    /// Returns whether the observation is of the last view of its viewpoint.
    pub fn is_last_view(&self) -> bool {
        self.call.is_none() && self.range.end == self.looks.len()
    }
}

/// The position of an observation in the [`EntryHistory::observations`] of its entry.
#[derive(Clone, Copy, Debug)]
pub struct ObservationIndex(pub usize);

impl<'a> Index<ObservationIndex> for Vec<Observation<'a>> {
    type Output = Observation<'a>;

    fn index(&self, index: ObservationIndex) -> &Observation<'a> {
        &self[index.0]
    }
}
