//! A load generator that ignores `Retry-After`, and does not slow down with the servers.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, copy_buf, sink};
use tokio::net::TcpStream;
use tokio::task::{JoinSet, yield_now};
use tokio::time::{Instant, sleep, timeout};

/// Maximum number of requests in progress, each of which has a connection.
const IN_FLIGHT_MAX: usize = 9_000;
/// Maximum number of overdue requests. A generator that is further behind skips the rest.
const BURST_MAX: usize = 1_000;
const TIMEOUT: Duration = Duration::from_secs(20);

type Connection = BufReader<TcpStream>;

/// The rule by which requests are sent.
#[derive(Clone, Copy)]
pub enum Pace {
    /// A fixed number of requests per second.
    Rate(f64),
    /// This many clients, each of which waits for its response.
    Clients(usize),
}

/// The rates of responses per second.
#[derive(Debug, Default)]
pub struct Rates {
    pub successful: f64,
    pub rejected: f64,
    pub failed: f64,
    /// The longest time that a request took.
    pub slowest: Duration,
}

/// One request, which is sent to all servers in turn.
pub struct Load {
    request: String,
    /// The port of each server, with its idle connections.
    pools: Vec<(u16, Mutex<Vec<Connection>>)>,
}

impl Load {
    pub fn new(ports: &[u16], request: String) -> Arc<Self> {
        let pools = ports.iter().map(|port| (*port, Mutex::default())).collect();
        Arc::new(Self { request, pools })
    }

    pub async fn run(self: &Arc<Self>, pace: Pace, time: Duration) -> Rates {
        let began = Instant::now();
        let mut requests = JoinSet::new();
        let mut sent = 0;
        let mut rates = Rates::default();
        while began.elapsed() < time {
            let due = match pace {
                Pace::Rate(rate) => (began.elapsed().as_secs_f64() * rate) as usize,
                Pace::Clients(clients) => sent + clients - requests.len(),
            };
            for number in (sent..due).take(BURST_MAX.min(IN_FLIGHT_MAX - requests.len())) {
                // A generator that cannot keep up must still read its responses.
                if number % 8 == 0 {
                    yield_now().await;
                }
                let sent_at = Instant::now();
                let sending = timeout(TIMEOUT, self.clone().send(number));
                requests.spawn(async move { (sending.await, sent_at.elapsed()) });
            }
            sent = due;

            sleep(Duration::from_millis(1)).await;
            while let Some(result) = requests.try_join_next() {
                let (result, latency) = result.unwrap();
                rates.slowest = rates.slowest.max(latency);
                let counter = match result {
                    Ok(Ok(200..300)) => &mut rates.successful,
                    Ok(Ok(429)) => &mut rates.rejected,
                    _ => &mut rates.failed,
                };
                *counter += 1.0 / time.as_secs_f64();
            }
        }
        rates
    }

    /// Sends the request once, and returns the status.
    pub async fn send(self: Arc<Self>, number: usize) -> io::Result<u16> {
        let (port, pool) = &self.pools[number % self.pools.len()];
        let idle = pool.lock().unwrap().pop();
        let mut connection = match idle {
            Some(connection) => connection,
            None => {
                BufReader::with_capacity(32 * 1024, TcpStream::connect(("127.0.0.1", *port)).await?)
            }
        };
        connection.write_all(self.request.as_bytes()).await?;

        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            read_line(&mut connection, &mut head).await?;
        }
        let status = head[9..12].parse().unwrap();
        assert!(status != 429 || head.contains("retry-after: "), "{head}");

        if let Some(len) = head.lines().find_map(|line| line.strip_prefix("content-length: ")) {
            let len = len.parse().unwrap();
            if copy_buf(&mut (&mut connection).take(len), &mut sink()).await? < len {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        } else if self.request.contains("initial=true") {
            let mut line = String::new();
            while !line.starts_with("event: synced") {
                line.clear();
                read_line(&mut connection, &mut line).await?;
            }
        }
        if !head.contains("connection: close") {
            pool.lock().unwrap().push(connection);
        }
        Ok(status)
    }
}

async fn read_line(connection: &mut Connection, text: &mut String) -> io::Result<()> {
    match connection.read_line(text).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
}
