//! The cost of HTTP alone: one bare hyper server, which stores and replicates nothing.

use std::net::SocketAddr;

use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;

/// A response that is as long as those of a real registry.
const ENTRY: &str = concat!(
    r#"{"name":"service-0000000000000000","owner":"10.0.0.5:4000","meta":{},"lease":null,"#,
    r#""token":"1","revision":"1","node":1,"registered_at":"2026-12-17T11:17:04.102Z"}"#,
);

pub async fn serve(at: SocketAddr) -> anyhow::Result<()> {
    let listener = TcpListener::bind(at).await?;
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        tokio::spawn(
            http1::Builder::new().serve_connection(TokioIo::new(stream), service_fn(respond)),
        );
    }
}

async fn respond(request: Request<Incoming>) -> hyper::Result<Response<Full<Bytes>>> {
    let mut response = Response::new(Full::from(ENTRY));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if request.method() == Method::PUT {
        request.into_body().collect().await?;
        *response.status_mut() = StatusCode::CREATED;
    }
    Ok(response)
}
