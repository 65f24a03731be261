//! A session of one client with one server. The client learns of every request whether it may have
//! reached the server.

use std::net::SocketAddr;

use anyhow::{anyhow, bail};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};

use super::jute::{self, JuteReply, JuteRequest};
use crate::systems::entry_store::{CallError, CallResult};

/// The silence after which a server ends the session. The server may grant less.
const SESSION_TIMEOUT_MS: i32 = 10_000;

/// A session that is opened when it is first used, and again after its connection broke.
pub struct Session {
    server: SocketAddr,
    stream: Option<BufReader<TcpStream>>,
    next_request: i32,
}

impl Session {
    pub fn new(server: SocketAddr) -> Self {
        Self { server, stream: None, next_request: 0 }
    }

    /// Sends one request, and returns its reply.
    pub async fn call(&mut self, request: JuteRequest, deadline: Instant) -> CallResult<JuteReply> {
        let mut replies = self.call_all(&[request], deadline).await?;
        replies.pop().ok_or_else(|| CallError::Unknown("no answer".to_owned()))
    }

    /// Sends several requests at once, and returns their replies. The server carries the requests
    /// out in this order.
    pub async fn call_all(&mut self, requests: &[JuteRequest], deadline: Instant) -> CallResult<Vec<JuteReply>> {
        let timeout = || anyhow!("timed out");
        let stream = timeout_at(deadline, self.open()).await.unwrap_or_else(|_| Err(timeout()));
        let mut stream = stream.map_err(|why| CallError::NotApplied(format!("{why:#}")))?;
        let first = self.next_request;
        self.next_request = first.wrapping_add(requests.len() as i32) & i32::MAX;
        let numbered = || (first..).zip(requests);
        let exchange = async {
            let frames = numbered().flat_map(|(number, request)| jute::write_request(number, request));
            stream.write_all(&frames.collect::<Vec<_>>()).await?;
            let mut replies = Vec::new();
            for (number, request) in numbered() {
                replies.push(jute::read_reply(number, request, &read_frame(&mut stream).await?)?);
            }
            anyhow::Ok(replies)
        };
        let replies = timeout_at(deadline, exchange).await.unwrap_or_else(|_| Err(timeout()));
        let replies = replies.map_err(|why| CallError::Unknown(format!("connection lost: {why:#}")))?;
        // A stream with unread replies is dropped instead.
        self.stream = Some(stream);
        Ok(replies)
    }

    /// Returns the open session, or a new one if the server has closed it.
    async fn open(&mut self) -> anyhow::Result<BufReader<TcpStream>> {
        if let Some(stream) = self.stream.take()
            && stream.get_ref().try_read(&mut [0]).is_err_and(|why| why.kind() == std::io::ErrorKind::WouldBlock)
        {
            return Ok(stream);
        }
        let stream = TcpStream::connect(self.server).await?;
        stream.set_nodelay(true)?;
        let mut stream = BufReader::new(stream);
        stream.write_all(&jute::write_handshake(SESSION_TIMEOUT_MS)).await?;
        jute::check_handshake(&read_frame(&mut stream).await?)?;
        Ok(stream)
    }
}

async fn read_frame(stream: &mut BufReader<TcpStream>) -> anyhow::Result<Vec<u8>> {
    let mut header = [0; 4];
    stream.read_exact(&mut header).await?;
    let mut body = vec![0; jute::frame_len(header)?];
    stream.read_exact(&mut body).await?;
    Ok(body)
}

/// Sends one of ZooKeeper's commands of four letters, and returns the text that the server answers.
pub async fn four_letters(server: SocketAddr, command: &str, deadline: Instant) -> anyhow::Result<String> {
    let exchange = async {
        let mut stream = TcpStream::connect(server).await?;
        stream.write_all(command.as_bytes()).await?;
        let mut text = String::new();
        stream.read_to_string(&mut text).await?;
        Ok(text)
    };
    match timeout_at(deadline, exchange).await {
        Ok(text) => text,
        Err(_) => bail!("it does not answer"),
    }
}
