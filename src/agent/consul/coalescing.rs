//! Request coalescing: concurrent equal queries of the catalog share one rendered response.
//!
//! When a service changes, all blocking queries for it wake together. Rendering the same JSON for
//! each would multiply both the CPU time and the memory. Instead, equal queries meet at one *slot*,
//! which they lock in turn. The first query renders the response into the slot. The others reuse
//! that response, unless they have already seen a newer version of the agent's copy.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use hyper::Response;
use parking_lot::Mutex;

use super::body::ResponseBody;
use super::response::{ApiError, HttpResponse};

/// The slots of the queries that are in progress.
///
/// Only the requests in [`Coalescer::respond`] keep a slot alive. A response is therefore kept only
/// while requests wait for it or send it, and blocked queries hold no room in the memory budget.
#[derive(Debug, Default)]
pub(super) struct Coalescer {
    slots: Mutex<HashMap<String, Weak<Slot>>>,
}

/// The latest response to a query. The lock is held while a response is being rendered.
type Slot = tokio::sync::Mutex<Option<Rendered>>;

#[derive(Debug)]
struct Rendered {
    /// The version just before the rendering. The response is at least this new.
    version: CopyVersion,
    response: Response<Arc<ResponseBody>>,
}

/// The facts about the agent's copy on which the response to a query depends.
#[derive(Clone, Copy, Debug)]
pub(super) struct CopyVersion {
    /// A number that increases whenever the queried part of the copy changes.
    pub index: u64,
    /// True if the copy is following a trustworthy server (protocol G1).
    pub is_current: bool,
}

impl CopyVersion {
    /// Returns whether a response of this version will do for a request that has seen `wanted`.
    fn satisfies(self, wanted: Self) -> bool {
        self.index >= wanted.index && self.is_current == wanted.is_current
    }
}

impl Coalescer {
    /// Returns a response that is at least as new as the copy is now. `render` is awaited only if
    /// no concurrent request with the same key has produced such a response.
    pub async fn respond(
        &self,
        key: String,
        version: impl Fn() -> CopyVersion,
        render: impl Future<Output = Result<HttpResponse, ApiError>>,
    ) -> Result<HttpResponse, ApiError> {
        let wanted = version();
        let slot = self.slot_of(key);
        let mut latest = slot.lock().await;

        // An outdated response is dropped first, because the next one may need its room.
        latest.take_if(|rendered| !rendered.version.satisfies(wanted));

        let rendered = match &mut *latest {
            Some(rendered) => rendered,
            None => {
                // Let the other requests that the same change has woken join this one.
                tokio::task::yield_now().await;
                let version = version();
                let response = render.await?.map(Arc::new);
                latest.insert(Rendered { version, response })
            }
        };
        Ok(rendered.response.clone().map(ResponseBody::sharing))
    }

    /// Returns the slot of a query, and creates it if no equal query is in progress.
    fn slot_of(&self, key: String) -> Arc<Slot> {
        let mut slots = self.slots.lock();
        if let Some(slot) = slots.get(&key).and_then(Weak::upgrade) {
            return slot;
        }

        // Forget the unused slots, because clients can make up any number of queries.
        slots.retain(|_, slot| slot.strong_count() > 0);
        let slot = Arc::default();
        slots.insert(key, Arc::downgrade(&slot));
        slot
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::future::join_all;
    use http_body_util::BodyExt;

    use super::*;
    use crate::consul::response::plain;

    /// Sends concurrent requests, each with a key and the version that it sees. Returns the number
    /// of the rendering that each has received.
    async fn renderings(requests: &[(&str, u64, bool)]) -> Vec<u8> {
        let coalescer = Coalescer::default();
        let count = Cell::new(0);
        let request = async |&(key, index, is_current): &(&str, u64, bool)| {
            let render = async { Ok(plain(200, "text/plain", [count.replace(count.get() + 1)])) };
            let response = coalescer
                .respond(key.to_owned(), || CopyVersion { index, is_current }, render)
                .await;
            response.unwrap().collect().await.unwrap().to_bytes()[0]
        };
        join_all(requests.iter().map(request)).await
    }

    #[tokio::test]
    async fn concurrent_equal_queries_are_rendered_once() {
        assert_eq!(renderings(&[("web", 1, true); 20]).await, [0; 20]);
    }

    #[tokio::test]
    async fn a_response_is_not_shared_with_another_query_or_after_the_copy_has_changed() {
        for second in [("db", 1, true), ("web", 2, true), ("web", 1, false)] {
            assert_eq!(renderings(&[("web", 1, true), second]).await, [0, 1], "{second:?}");
        }
    }
}
