//! A minimal ZooKeeper client. The protocol consists of frames with big-endian numbers and
//! length-prefixed strings. Clients share the CPUs with the nodes, so they must be cheap.

use std::net::SocketAddr;

use anyhow::ensure;
use bytes::{Buf, BufMut, Bytes};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// A server expires a session that has been idle for this long.
const SESSION_TIMEOUT_MS: i32 = 40_000;
/// The opcode that marks a failed operation of a transaction, and also the end of the transaction.
const NO_PART: i32 = -1;

/// Returns the server's response to the `srvr` command.
pub async fn status(server: SocketAddr) -> anyhow::Result<String> {
    let mut stream = TcpStream::connect(server).await?;
    let mut text = String::new();
    stream.write_all(b"srvr").await?;
    stream.read_to_string(&mut text).await?;
    Ok(text)
}

pub enum JuteRequest {
    Create {
        path: String,
        data: String,
    },
    Delete {
        path: String,
    },
    Get {
        path: String,
    },
    /// Waits until the server has caught up with the leader.
    Sync {
        path: String,
    },
    /// Executes all requests atomically.
    Multi(Vec<JuteRequest>),
}

impl JuteRequest {
    fn code(&self) -> i32 {
        match self {
            Self::Create { .. } => 1,
            Self::Delete { .. } => 2,
            Self::Get { .. } => 4,
            Self::Sync { .. } => 9,
            Self::Multi(_) => 14,
        }
    }

    fn write(&self, to: &mut Vec<u8>) {
        match self {
            Self::Create { path, data } => {
                put_length_prefixed(to, path);
                put_length_prefixed(to, data);
                // An ACL with one entry, which gives everyone all permissions.
                to.put_i32(1);
                to.put_i32(31);
                put_length_prefixed(to, "world");
                put_length_prefixed(to, "anyone");
                // Flags: a persistent node with exactly this name.
                to.put_i32(0);
            }
            Self::Delete { path } => {
                put_length_prefixed(to, path);
                // Any version.
                to.put_i32(-1);
            }
            Self::Get { path } => {
                put_length_prefixed(to, path);
                // No watch.
                to.put_u8(0);
            }
            Self::Sync { path } => put_length_prefixed(to, path),
            Self::Multi(parts) => {
                for part in parts {
                    put_part_header(to, part.code());
                    part.write(to);
                }
                put_part_header(to, NO_PART);
            }
        }
    }
}

fn put_length_prefixed(to: &mut Vec<u8>, bytes: impl AsRef<[u8]>) {
    to.put_u32(bytes.as_ref().len() as u32);
    to.put_slice(bytes.as_ref());
}

fn put_part_header(to: &mut Vec<u8>, code: i32) {
    to.put_i32(code);
    to.put_u8(u8::from(code == NO_PART));
    to.put_i32(-1);
}

pub struct Session {
    stream: BufReader<TcpStream>,
    next_request: i32,
}

impl Session {
    pub async fn open(server: SocketAddr) -> anyhow::Result<Self> {
        let mut stream = TcpStream::connect(server).await?;
        stream.set_nodelay(true)?;
        // Version and last transaction, timeout, no session yet, its password, not read-only.
        let handshake = [
            &[0; 12][..],
            &SESSION_TIMEOUT_MS.to_be_bytes(),
            &[0; 8],
            &16_i32.to_be_bytes(),
            &[0; 17],
        ];
        let mut frame = Vec::new();
        put_length_prefixed(&mut frame, handshake.concat());
        stream.write_all(&frame).await?;
        let mut session = Self { stream: BufReader::new(stream), next_request: 0 };
        let mut reply = session.read_frame().await?;
        let _version = reply.try_get_i32()?;
        let timeout = reply.try_get_i32()?;
        ensure!(timeout > 0, "the server did not create a session");
        Ok(session)
    }

    /// Pipelines several requests, and fails if any of them is rejected.
    pub async fn send_all(&mut self, requests: &[JuteRequest]) -> anyhow::Result<()> {
        let numbered = (self.next_request..).zip(requests);
        let mut frames = Vec::new();
        self.next_request += requests.len() as i32;
        for (number, request) in numbered.clone() {
            let mut body = [number.to_be_bytes(), request.code().to_be_bytes()].concat();
            request.write(&mut body);
            put_length_prefixed(&mut frames, body);
        }
        self.stream.write_all(&frames).await?;
        for (number, request) in numbered {
            let mut reply = self.read_frame().await?;
            let reply_to = reply.try_get_i32()?;
            let _zxid = reply.try_get_i64()?;
            let error = reply.try_get_i32()?;
            ensure!(reply_to == number, "received the response to a different request");
            ensure!(error == 0, "rejected with error {error}");
            if let JuteRequest::Multi(_) = request {
                // A transaction is atomic, so checking its first operation is enough.
                ensure!(reply.try_get_i32()? != NO_PART, "the transaction was rejected");
            }
        }
        Ok(())
    }

    async fn read_frame(&mut self) -> anyhow::Result<Bytes> {
        let mut body = vec![0; self.stream.read_u32().await? as usize];
        self.stream.read_exact(&mut body).await?;
        Ok(body.into())
    }
}
