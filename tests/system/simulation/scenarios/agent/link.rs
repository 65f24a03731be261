//! A relay inside the agent's process, through which all its connections to servers pass.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_client::BootInstant;
use quorate_client::internals::{ByteStream, ClientEnv};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, duplex, split};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::machines::{Machine, Process, lock};

pub const FOREVER: Duration = Duration::from_secs(3_600);
const CHUNK_LEN: usize = 16 * 1024;

/// The faults between an agent and its servers, and the requests that the agent has sent.
///
/// A request is selected by a pattern, which is any part of its first line.
#[derive(Debug, Default)]
pub struct Link {
    requests: Mutex<Vec<SentRequest>>,
    delays: Mutex<Vec<RequestDelay>>,
    holds_events: watch::Sender<bool>,
}

#[derive(Debug)]
struct SentRequest {
    time: Duration,
    server: IpAddr,
    line: String,
}

#[derive(Debug)]
struct RequestDelay {
    /// `None` stands for all servers.
    server: Option<IpAddr>,
    pattern: &'static str,
    time: Duration,
}

impl Link {
    /// Delays the matching requests from now on. The latest matching delay applies.
    pub fn delay(&self, pattern: &'static str, time: Duration) {
        lock(&self.delays).push(RequestDelay { server: None, pattern, time });
    }

    /// Works like [`Link::delay`], for the requests to one server.
    pub fn delay_at(&self, server: &Machine, pattern: &'static str, time: Duration) {
        lock(&self.delays).push(RequestDelay { server: Some(server.ip()), pattern, time });
    }

    /// Ends all delays for future requests.
    pub fn heal(&self) {
        lock(&self.delays).clear();
    }

    /// Holds back the bodies of watches and long lists, or lets them pass. They can still begin.
    pub fn hold_events(&self, holds: bool) {
        self.holds_events.send_replace(holds);
    }

    /// Returns the times at which the matching requests were sent.
    pub fn times(&self, pattern: &str) -> Vec<Duration> {
        let requests = lock(&self.requests);
        requests.iter().filter(|it| it.line.contains(pattern)).map(|it| it.time).collect()
    }

    pub fn count(&self, pattern: &str) -> usize {
        self.times(pattern).len()
    }

    pub fn has_sent_to(&self, server: &Machine, pattern: &str) -> bool {
        lock(&self.requests).iter().any(|it| it.server == server.ip() && it.line.contains(pattern))
    }

    pub fn forget_requests(&self) {
        lock(&self.requests).clear();
    }

    /// Records a request, and returns its delay.
    fn record(&self, request: SentRequest) -> Duration {
        let applies = |delay: &&RequestDelay| {
            delay.server.is_none_or(|server| server == request.server)
                && request.line.contains(delay.pattern)
        };
        let delay = lock(&self.delays).iter().rfind(applies).map(|delay| delay.time);
        lock(&self.requests).push(request);
        delay.unwrap_or_default()
    }
}

/// The environment of an agent's client.
#[derive(Clone, Debug)]
pub struct LinkedProcess {
    pub process: Process,
    pub link: Arc<Link>,
}

impl LinkedProcess {
    async fn relay_requests(
        &self,
        server: IpAddr,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
    ) -> io::Result<()> {
        let mut buffer = vec![0; CHUNK_LEN];
        while let len @ 1.. = from.read(&mut buffer).await? {
            let text = String::from_utf8_lossy(&buffer[..len]);
            if let Some((line, _)) = text.split_once(" HTTP/1.1\r\n") {
                let time = self.process.machine().true_time();
                sleep(self.link.record(SentRequest { time, server, line: line.to_owned() })).await;
            }
            to.write_all(&buffer[..len]).await?;
        }
        Ok(())
    }

    async fn relay_responses(
        &self,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
    ) -> io::Result<()> {
        let mut buffer = vec![0; CHUNK_LEN];
        let mut holds_events = self.link.holds_events.subscribe();
        let mut is_stream = false;
        while let len @ 1.. = from.read(&mut buffer).await? {
            // The head of a stream always passes, even if the first events have arrived with it.
            let text = String::from_utf8_lossy(&buffer[..len]);
            let mut head_len = 0;
            if !is_stream && text.contains("transfer-encoding: chunked") {
                is_stream = true;
                head_len = text.find("\r\n\r\n").unwrap() + 4;
            }
            to.write_all(&buffer[..head_len]).await?;

            if is_stream {
                holds_events.wait_for(|holds| !holds).await.unwrap();
            }
            to.write_all(&buffer[head_len..len]).await?;
        }
        Ok(())
    }
}

impl ClientEnv for LinkedProcess {
    fn connect(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<Pin<Box<dyn ByteStream>>>> {
        let this = self.clone();
        Box::pin(async move {
            let (from_server, to_server) = split(this.process.connect(to).await?);
            let (own, relayed) = duplex(CHUNK_LEN);
            let (from_agent, to_agent) = split(relayed);
            tokio::spawn(async move {
                tokio::select! {
                    _ = this.relay_requests(to.ip(), from_agent, to_server) => {}
                    _ = this.relay_responses(from_server, to_agent) => {}
                }
            });
            Ok(Box::pin(own) as Pin<Box<dyn ByteStream>>)
        })
    }

    fn now(&self) -> BootInstant {
        self.process.now()
    }

    fn random(&self) -> u64 {
        self.process.random()
    }
}
