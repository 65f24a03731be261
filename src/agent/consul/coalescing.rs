//! Request coalescing: concurrent equal queries of the catalog share one rendered response.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use hyper::Response;

use super::body::ResponseBody;
use super::response::{ApiError, HttpResponse};

/// The queries that are being rendered. A response is kept only while requests wait for it or send
/// it, so that blocked queries hold no room in the memory budget.
#[derive(Debug, Default)]
pub(super) struct Coalescer {
    queries: Mutex<HashMap<String, Weak<LatestResponse>>>,
}

type LatestResponse = tokio::sync::Mutex<Option<(CopyVersion, Response<Arc<ResponseBody>>)>>;

/// The facts about the agent's copy on which the response to a query depends.
#[derive(Clone, Copy, Debug)]
pub(super) struct CopyVersion {
    pub index: u64,
    pub is_current: bool,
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
        let latest = self.latest_of(key);
        let mut latest = latest.lock().await;
        // An outdated response is dropped first, because the next one may need its room.
        latest.take_if(|(has, _)| has.index < wanted.index || has.is_current != wanted.is_current);

        let (_, response) = match &mut *latest {
            Some(rendered) => rendered,
            None => {
                // Lets the other requests that the same change has woken join this one.
                tokio::task::yield_now().await;
                let before = version();
                latest.insert((before, render.await?.map(Arc::new)))
            }
        };
        Ok(response.clone().map(ResponseBody::sharing))
    }

    fn latest_of(&self, key: String) -> Arc<LatestResponse> {
        let mut queries = self.queries.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(latest) = queries.get(&key).and_then(Weak::upgrade) {
            return latest;
        }

        // Clients can make up any number of queries.
        queries.retain(|_, latest| latest.strong_count() > 0);
        let latest = Arc::default();
        queries.insert(key, Arc::downgrade(&latest));
        latest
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
