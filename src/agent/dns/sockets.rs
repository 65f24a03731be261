//! DNS over UDP and TCP, at one port.

use std::io;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::timeout;

use super::zone::{DATAGRAM_LEN_MAX, Protocol, Zone};
use crate::listener::{Activity, Admission, accept, listen};

/// The time for a caller to send its next query and to read the answer.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// With port 0, the port that UDP gets may be taken for TCP.
const BIND_ATTEMPTS: usize = 20;

/// The two sockets of one address.
#[derive(Debug)]
pub(crate) struct DnsSockets {
    udp: UdpSocket,
    tcp: TcpListener,
    address: SocketAddr,
}

impl DnsSockets {
    pub async fn bind(wanted: SocketAddr) -> io::Result<Self> {
        let mut attempts_left = if wanted.port() == 0 { BIND_ATTEMPTS } else { 1 };
        loop {
            let udp = UdpSocket::bind(wanted).await?;
            let address = udp.local_addr()?;
            attempts_left -= 1;
            match listen(address) {
                Ok(tcp) => return Ok(Self { udp, tcp, address }),
                Err(error) if attempts_left == 0 => return Err(error),
                Err(_) => {}
            }
        }
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Answers queries for ever.
    pub async fn serve(self, zone: Zone, connections_max: usize) {
        let zone = Arc::new(zone);
        let connections =
            accept(self.tcp, connections_max, |stream, admission| serve_connection(stream, admission, zone.clone()));
        tokio::join!(serve_datagrams(self.udp, &zone), connections);
    }
}

async fn serve_datagrams(socket: UdpSocket, zone: &Zone) {
    let mut query = vec![0; usize::from(DATAGRAM_LEN_MAX)];
    loop {
        // An error is about one caller, who asks again.
        let Ok((len, caller)) = socket.recv_from(&mut query).await else { continue };
        // All datagrams share this task. A query that finds a bug in a parser must not end it.
        if let Ok(Some(answer)) = catch_unwind(AssertUnwindSafe(|| zone.answer(&query[..len], Protocol::Udp))) {
            let _ = socket.send_to(&answer, caller).await;
        }
    }
}

async fn serve_connection(mut stream: TcpStream, admission: Arc<Admission>, zone: Arc<Zone>) {
    while let Ok(Ok(())) = timeout(EXCHANGE_TIMEOUT, exchange(&mut stream, &zone)).await {
        admission.begin(Activity::Idle);
        // A caller that pipelines its queries must not keep a thread from the others.
        tokio::task::yield_now().await;
    }
}

/// Answers one query. Each message begins with its length (RFC 1035, section 4.2.2).
async fn exchange(stream: &mut TcpStream, zone: &Zone) -> io::Result<()> {
    let len = stream.read_u16().await?;
    if len > DATAGRAM_LEN_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut query = vec![0; usize::from(len)];
    stream.read_exact(&mut query).await?;
    let answer = zone.answer(&query, Protocol::Tcp).ok_or(io::ErrorKind::InvalidData)?;
    let framed = [&(answer.len() as u16).to_be_bytes(), &answer[..]].concat();
    drop(answer);
    stream.write_all(&framed).await
}
