//! Keeps a connection usable after a request whose body was not read to its end.
//!
//! Suppose that a `PUT` is rejected with 429 before its body has arrived. The client's next request
//! follows that body on the same connection. If the body were simply dropped, hyper would close the
//! connection without announcing it, and that next request would be lost.
//!
//! The server therefore keeps a second handle on each body. After the handler, it reads and
//! discards the rest. If that fails or takes too long, the response says `Connection: close`.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::header::{CONNECTION, EXPECT};
use axum::response::Response;
use futures_util::FutureExt;
use http_body_util::{BodyExt, Limited};
use hyper::body::{Frame, SizeHint};
use tokio::time::timeout;

use super::request::BODY_LEN_MAX;
use super::response::close_after;

/// The longest wait for the rest of a body, so that the connection can be reused.
const DISCARD_TIMEOUT: Duration = Duration::from_millis(100);

/// A second handle on a request's body, which outlives the handler.
pub(super) struct UnreadBody {
    body: SharedBody,
    /// True if the client may wait for `100 Continue` before it sends the body.
    expects_continue: bool,
}

impl UnreadBody {
    /// Shares the body with the request. Returns `None` if the request has no body.
    pub fn share(request: &mut Request) -> Option<Self> {
        if request.body().is_end_stream() {
            return None;
        }

        let body = SharedBody(Arc::new(Mutex::new(std::mem::take(request.body_mut()))));
        *request.body_mut() = Body::new(body.clone());
        Some(Self { body, expects_continue: request.headers().contains_key(EXPECT) })
    }

    /// Discards the rest of the body. If that takes too long, the response closes the connection.
    pub async fn discard(self, response: &mut Response) {
        // If the response already closes the connection, no request follows the body.
        if self.body.is_end_stream() || response.headers().contains_key(CONNECTION) {
            return;
        }

        let draining = drain(Limited::new(self.body, BODY_LEN_MAX));
        let is_drained = if self.expects_continue {
            // Waiting for the body would send `100 Continue`, which asks the client to send it.
            draining.now_or_never().unwrap_or(false)
        } else {
            // Boxed, or every request would carry the space for a future that few need.
            Box::pin(timeout(DISCARD_TIMEOUT, draining)).await.unwrap_or(false)
        };

        if !is_drained {
            close_after(response);
        }
    }
}

/// Reads and drops the rest of a body. Returns false if the body is broken or too long.
async fn drain(mut body: Limited<SharedBody>) -> bool {
    while let Some(frame) = body.frame().await {
        if frame.is_err() {
            return false;
        }
    }
    true
}

/// A body that both the handler and the [`UnreadBody`] can read, one after the other.
#[derive(Clone)]
struct SharedBody(Arc<Mutex<Body>>);

impl SharedBody {
    fn lock(&self) -> MutexGuard<'_, Body> {
        self.0.lock().expect("no panic while held")
    }
}

impl HttpBody for SharedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut *self.lock()).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.lock().is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.lock().size_hint()
    }
}
