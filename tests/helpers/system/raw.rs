//! Hand-written HTTP, for requests that no client library would send.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// A parsed response. A JSON body has its trailing newline removed.
#[derive(Debug)]
pub struct HttpResponse {
    pub status: u16,
    /// Lower-case names.
    pub headers: BTreeMap<String, String>,
    pub body: String,
}

impl HttpResponse {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }

    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {}", self.body))
    }

    /// Returns the `code` of a problem. Panics if the problem is incomplete.
    pub fn code(&self) -> String {
        assert_eq!(self.header("content-type"), Some("application/problem+json"), "{self:?}");
        let problem = self.json();
        assert_eq!(problem["status"], self.status, "{self:?}");
        assert!(problem["retryable"].is_boolean(), "{self:?}");
        problem["code"].as_str().unwrap().to_owned()
    }
}

/// Sends raw bytes, and reads one response until the connection closes.
pub async fn exchange(addr: SocketAddr, bytes: &[u8]) -> HttpResponse {
    let mut stream = TcpStream::connect(addr).await.unwrap();
    // The server may reject the request and close the connection before reading the body.
    let _ = stream.write_all(bytes).await;
    let mut response = Vec::new();
    let mut piece = [0; 16 * 1024];
    while !is_whole(&response) {
        match stream.read(&mut piece).await {
            Ok(0) | Err(_) => break,
            Ok(n) => response.extend_from_slice(&piece[..n]),
        }
    }
    parse(&response)
}

/// Sends one request with this body and these headers. Adds `Host` and `Content-Length`.
pub async fn send(
    addr: SocketAddr,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> HttpResponse {
    let mut head = format!("{method} {path} HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n");
    for (name, value) in headers {
        head += &format!("{name}: {value}\r\n");
    }
    if !body.is_empty() {
        head += &format!("Content-Length: {}\r\n", body.len());
    }
    let mut bytes = (head + "\r\n").into_bytes();
    bytes.extend_from_slice(body);
    exchange(addr, &bytes).await
}

fn is_whole(response: &[u8]) -> bool {
    let Some(end) = response.windows(4).position(|four| four == b"\r\n\r\n") else { return false };
    let head = String::from_utf8_lossy(&response[..end]).to_ascii_lowercase();
    let length =
        head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse::<usize>().ok());
    length.is_some_and(|length| response.len() >= end + 4 + length)
}

fn parse(response: &[u8]) -> HttpResponse {
    let text = String::from_utf8_lossy(response);
    let (head, body) = text.split_once("\r\n\r\n").unwrap_or((&text, ""));
    let mut lines = head.lines();
    let status =
        lines.next().and_then(|line| line.split(' ').nth(1)).and_then(|status| status.parse().ok());
    let headers = lines
        .filter_map(|line| line.split_once(": "))
        .map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned()))
        .collect::<BTreeMap<_, _>>();
    let is_json = headers.get("content-type").is_some_and(|kind| kind.ends_with("json"));
    let body = match is_json && !body.is_empty() {
        true => {
            body.strip_suffix('\n').unwrap_or_else(|| panic!("no newline at the end: {text:?}"))
        }
        false => body,
    };
    HttpResponse {
        status: status.unwrap_or_else(|| panic!("no answer: {text:?}")),
        headers,
        body: body.to_owned(),
    }
}
