//! Turns *views*, which are samples of a node's whole state, into observations of single entries.
//!
//! A run has many views, and most of them repeat their predecessor. Consecutive views that show an
//! entry in the same state therefore become one observation:
//!
//! ```text
//! view           0      1      2      3      4      5
//! job-1          -      alice  alice  bob    -      -
//! observations   Nobody Holder------- Holder Nobody-------
//! ```

use std::collections::HashMap;
use std::ops::Range;
use std::rc::Rc;

use quorate_api::NodeId;

use super::entry::{EntryHistory, EntryId, Observation, Shown};
use super::viewpoint::ViewpointIndex;
use crate::analysis::faults::Span;
use crate::analysis::timeline::ObservedView;

/// The views of one viewpoint (one incarnation of a node), in order.
pub(super) struct ViewSeries<'a> {
    node: NodeId,
    viewpoint: Option<ViewpointIndex>,
    /// The span of each view.
    looks: Rc<[Span]>,
    /// The streaks of each entry, in order. The views between two streaks lack the entry.
    streaks: HashMap<EntryId<'a>, Vec<Streak<'a>>>,
}

/// Consecutive views that show the same holder of an entry.
struct Streak<'a> {
    views: Range<usize>,
    holder: Shown<'a>,
}

impl<'a> ViewSeries<'a> {
    pub(super) fn of(
        node: NodeId,
        viewpoint: Option<ViewpointIndex>,
        views: &[&ObservedView<'a>],
    ) -> Self {
        let looks = views.iter().map(|seen| Span { from: seen.from, to: seen.at }).collect();
        let mut series = Self { node, viewpoint, looks, streaks: HashMap::new() };

        for (position, seen) in views.iter().enumerate() {
            for (name, (owner, token)) in &seen.view.names {
                series.record(position, EntryId::name(name), Shown::holder(owner, token));
            }
            for (group, members) in &seen.view.groups {
                for member in members {
                    let holder = Shown::Holder(member, None);
                    series.record(position, EntryId::member(group, member), holder);
                }
            }
        }
        series
    }

    /// Records that the view at this position shows a holder of the entry.
    fn record(&mut self, position: usize, id: EntryId<'a>, holder: Shown<'a>) {
        let streaks = self.streaks.entry(id).or_default();
        match streaks.last_mut() {
            Some(last) if last.views.end == position && last.holder == holder => {
                last.views.end += 1;
            }
            _ => streaks.push(Streak { views: position..position + 1, holder }),
        }
    }

    /// Returns the entries that any of the views shows.
    pub(super) fn entries(&self) -> impl Iterator<Item = EntryId<'a>> {
        self.streaks.keys().copied()
    }

    /// Adds an observation to the entry for each of its streaks, and for each gap around them.
    pub(super) fn add_to(&self, entry: &mut EntryHistory<'a>) {
        let id = EntryId { key: entry.key, member: entry.member };
        let mut gap_start = 0;
        for streak in self.streaks.get(&id).into_iter().flatten() {
            debug_assert!(gap_start <= streak.views.start, "the streaks of an entry overlap");
            self.observe(entry, gap_start..streak.views.start, Shown::Nobody);
            self.observe(entry, streak.views.clone(), streak.holder);
            gap_start = streak.views.end;
        }
        self.observe(entry, gap_start..self.looks.len(), Shown::Nobody);
    }

    fn observe(&self, entry: &mut EntryHistory<'a>, views: Range<usize>, shown: Shown<'a>) {
        if views.is_empty() {
            return;
        }

        entry.observations.push(Observation {
            node: self.node,
            viewpoint: self.viewpoint,
            shown,
            call: None,
            is_own: true,
            looks: self.looks.clone(),
            range: views,
        });
    }
}
