//! A proxy that adds latency between servers. It delays the bytes of a stream, so it models neither
//! TCP's handshake nor its slow start.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio::try_join;

/// Forwards each connection to `target`, with this delay in each direction.
pub async fn serve(at: SocketAddr, target: SocketAddr, delay: Duration) -> io::Result<()> {
    let listener = TcpListener::bind(at).await?;
    loop {
        let (mut near, _) = listener.accept().await?;
        tokio::spawn(async move {
            let mut far = TcpStream::connect(target).await?;
            near.set_nodelay(true)?;
            far.set_nodelay(true)?;
            let (from_near, to_near) = near.split();
            let (from_far, to_far) = far.split();
            try_join!(forward(from_near, to_far, delay), forward(from_far, to_near, delay))
        });
    }
}

async fn forward(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, delay: Duration) -> io::Result<()> {
    let (sender, mut in_flight) = mpsc::unbounded_channel();
    let reading = async move {
        let mut buffer = BytesMut::new();
        loop {
            buffer.reserve(16 * 1024);
            if from.read_buf(&mut buffer).await? == 0 {
                return Ok(());
            }
            let _ = sender.send((Instant::now() + delay, buffer.split()));
        }
    };
    let writing = async {
        while let Some((due, bytes)) = in_flight.recv().await {
            sleep_until(due).await;
            to.write_all(&bytes).await?;
        }
        to.shutdown().await
    };
    try_join!(reading, writing).map(drop)
}
