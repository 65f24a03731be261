//! A watch of `ap` resumes only at the incarnation that issued its position, repeats no event, and
//! says `unsure` before any event that its node produced while unsure (protocol A10, A15).

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use quorate_gossip::EventPosition;

use super::Model;
use super::responses::parts_of;
use crate::rules::wire::http::StreamEvent;

#[derive(Default)]
pub struct Watches {
    /// The watches by the ids of their requests.
    by_request: BTreeMap<(usize, usize), Watch>,
}

struct Watch {
    /// The position that the watcher has reached.
    position: Option<EventPosition>,
    has_said_unsure: bool,
}

impl Watches {
    pub(super) fn check(&mut self, model: &Model, event: &StreamEvent) -> Result<()> {
        let request = &event.response.request;
        let server = request.server;
        let watch = self.by_request.entry(request.id).or_insert_with(|| Watch {
            position: request.content.header("last-event-id").and_then(|id| parts_of(id).position),
            has_said_unsure: false,
        });
        if let "sure" | "unsure" = event.name.as_str() {
            watch.has_said_unsure = event.name == "unsure";
        }

        // The ids of `cp` are no positions of `ap`.
        let Some(position) = event.id.as_ref().and_then(|id| parts_of(id).position) else {
            return Ok(());
        };
        let is_change = event.name == "change";
        if let Some(last) = watch.position.replace(position)
            && event.name != "resync"
        {
            ensure!(
                last.incarnation == position.incarnation
                    && last.next + u64::from(is_change) <= position.next,
                "in {request}, server {server} continues from {last:?} with {position:?} (protocol \
                 A10)"
            );
        }

        let (true, Some(node)) = (is_change, model.nodes.get(&position.incarnation)) else {
            return Ok(());
        };
        let mut earlier = node.evidence.unsure_events.range(..position.next);
        let was_unsure = earlier.next_back().is_some_and(|(_, end)| position.next <= *end);
        ensure!(
            !was_unsure || watch.has_said_unsure,
            "in {request}, server {server} sends {} without saying that it was unsure (protocol \
             A15)",
            event.data
        );
        Ok(())
    }
}
