//! The client's interface to its environment, apart from tokio's clock and DNS. The simulation
//! provides its own implementation.

use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use crate::clock::BootInstant;

/// A TCP stream, with or without TLS.
pub trait ByteStream: AsyncRead + AsyncWrite + Debug + Send + Sync {}

impl<T: AsyncRead + AsyncWrite + Debug + Send + Sync> ByteStream for T {}

/// The network, clock and randomness of a client.
pub trait ClientEnv: Debug + Send + Sync + 'static {
    /// Opens a TCP connection. The client adds TLS itself.
    fn connect(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<Pin<Box<dyn ByteStream>>>>;
    /// Reads the monotonic clock by which the validity of leases is measured.
    fn now(&self) -> BootInstant;
    /// Returns 64 random bits.
    fn random(&self) -> u64;
}

impl dyn ClientEnv {
    /// Returns a random number within a range.
    pub(crate) fn jitter(&self, Range { start, end }: Range<f64>) -> f64 {
        start + (end - start) * (self.random() as f64 / u64::MAX as f64)
    }
}

/// Returns the given environment, or the real one for `None`.
pub(super) fn or_system(env: Option<Arc<dyn ClientEnv>>) -> Arc<dyn ClientEnv> {
    env.unwrap_or_else(|| Arc::new(SystemEnv))
}

/// The operating system's network, clock and randomness.
#[derive(Debug)]
struct SystemEnv;

impl ClientEnv for SystemEnv {
    fn connect(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<Pin<Box<dyn ByteStream>>>> {
        Box::pin(async move {
            let stream = TcpStream::connect(to).await?;
            // Requests are written whole, so Nagle's algorithm would only delay them.
            let _ = stream.set_nodelay(true);
            Ok(Box::pin(stream) as Pin<Box<dyn ByteStream>>)
        })
    }

    fn now(&self) -> BootInstant {
        BootInstant::now()
    }

    fn random(&self) -> u64 {
        rand::random()
    }
}
