//! Accepts a bounded number of TCP connections.

use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::sleep;

/// The pause after the process has run out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Serves each connection in a task of its own, so that a panic ends only that connection. One
/// beyond the limit is closed at once: its caller must not wait in silence.
pub(crate) async fn accept<F>(listener: TcpListener, limit: usize, serve: impl Fn(TcpStream) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let mut connections = JoinSet::new();
    loop {
        let accepted = listener.accept().await;
        while connections.try_join_next().is_some() {}
        match accepted {
            Ok((_, caller)) if connections.len() >= limit => {
                tracing::warn!(%caller, limit, "too many connections: new ones are closed; find the program that holds them");
            }
            Ok((stream, _)) => {
                // Answers are written whole: waiting to fill a segment would only delay them.
                let _ = stream.set_nodelay(true);
                connections.spawn(serve(stream));
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}
