//! Downloads a backup of the `cp` table.
//!
//! The client fails over only until a server begins to send the backup. The download itself has no
//! deadline, because the table may be large, but it fails if the server falls silent.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use quorate_api::Mode;
use tokio::time::{Instant, timeout};

use crate::client::Client;
use crate::error::{Cause, Error};
use crate::transport::call::{NO_BODY, Resend};
use crate::transport::connection::{ResponseStart, StreamBody};
use crate::transport::event_stream::SILENCE_MAX;
use crate::transport::options::{CallOptions, deadline_in};
use crate::transport::server_client::ServerClient;
use crate::transport::{request, response};

/// The timeout of the liveness probe before a backup.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

impl Client {
    /// Starts downloading a backup of the whole `cp` table. It includes all writes acknowledged so
    /// far.
    ///
    /// ```no_run
    /// # use quorate_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::io::Write;
    ///
    /// let mut file = std::fs::File::create("backup.part")?;
    /// let mut download = client.backup().await?;
    /// while let Some(piece) = download.next().await? {
    ///     file.write_all(&piece)?;
    /// }
    /// file.sync_all()?;
    /// # Ok(()) }
    /// ```
    pub async fn backup(&self) -> Result<Download, Error> {
        let (download, _) = self.ask_servers(Resend::Always, start_download).await?;
        Ok(download)
    }
}

/// Asks one server for a backup, and waits until it begins to send the backup.
async fn start_download(
    server: Arc<ServerClient>,
    options: CallOptions,
) -> Result<Download, Cause> {
    let deadline = deadline_in(options.timeout);

    // Probe first, so that a frozen server does not use up the long timeout meant for a large
    // table.
    server.get("/livez", options.timeout.min(PROBE_TIMEOUT)).await?;

    let path = "/v1/cluster/backup?";
    let time_left = deadline.saturating_duration_since(Instant::now());
    let prepared = request::plain(Method::GET, path, NO_BODY.as_ref(), time_left);
    match server.stream(prepared, time_left).await? {
        ResponseStart::Stream(body) => Ok(Download { body }),
        ResponseStart::Whole(whole) => Err(response::failure(Mode::Cp, &whole)),
    }
}

/// A backup that is being downloaded. It is read in chunks, because it may be larger than memory.
#[derive(Debug)]
pub struct Download {
    body: Box<StreamBody>,
}

impl Download {
    /// Returns the next chunk, or `None` at the end. After an error the backup is incomplete.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Cause> {
        timeout(SILENCE_MAX, self.body.next()).await.unwrap_or(Err(Cause::TimedOut))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test]
    async fn a_slow_probe_leaves_the_backup_only_the_rest_of_the_time() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let server = Arc::new(ServerClient::new(&url).unwrap());
        tokio::spawn(start_download(server, CallOptions::with_timeout(Duration::from_secs(10))));

        let (mut probe, _) = listener.accept().await.unwrap();
        sleep(Duration::from_millis(300)).await;
        probe.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await.unwrap();

        // The stream has a connection of its own, and announces its timeout in the first line.
        let (stream, _) = listener.accept().await.unwrap();
        let request = BufReader::new(stream).lines().next_line().await.unwrap().unwrap();
        let (_, rest) = request.split_once("timeout_ms=").unwrap();
        let timeout_ms = rest.split([' ', '&']).next().unwrap().parse::<u64>().unwrap();
        assert!(timeout_ms <= 9_700, "{request}");
    }
}
