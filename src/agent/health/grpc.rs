//! One call of gRPC's standard health service, `grpc.health.v1.Health/Check`, on a new connection.

use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper::{Request, Response, Uri};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tonic::body::Body;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::hosts::with_addresses;
use super::tls_advice::with_advice;

/// Maximum length of a response in bytes. A valid one has two.
const RESPONSE_LEN_MAX: usize = 1024;

/// A server, and the service that it is asked about. An empty service stands for the whole server.
pub(super) struct Target<'a> {
    pub host: String,
    pub port: u16,
    pub service: &'a str,
    pub tls: Option<Arc<ClientConfig>>,
    /// The name that the certificate must have, if it is not the host.
    pub server_name: Option<&'a str>,
}

/// Whether the service is serving, and the name of its status or of the call's error.
type Verdict = (bool, String);
type Failure = Box<dyn Error + Send + Sync>;

/// Asks a server for the status of a service. Fails if there is no connection.
pub(super) async fn check(target: &Target<'_>) -> Result<Verdict, String> {
    let connect = |addresses: Vec<SocketAddr>| async move {
        connect_and_call(target, &addresses).await.map_err(|error| with_advice(&*error))
    };
    with_addresses(&target.host, target.port, connect).await
}

async fn connect_and_call(target: &Target<'_>, to: &[SocketAddr]) -> Result<Verdict, Failure> {
    let stream = TcpStream::connect(to).await?;
    stream.set_nodelay(true)?;
    let Some(config) = &target.tls else { return call(target, "http", stream).await };

    let mut config = ClientConfig::clone(config);
    config.alpn_protocols = vec![b"h2".to_vec()];
    let name =
        target.server_name.unwrap_or(target.host.trim_matches(['[', ']'])).to_owned().try_into()?;
    call(target, "https", TlsConnector::from(Arc::new(config)).connect(name, stream).await?).await
}

async fn call(
    target: &Target<'_>,
    scheme: &str,
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> Result<Verdict, Failure> {
    let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    let host = target.host.trim_matches(['[', ']']);
    let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
    let origin = format!("{scheme}://{host}:{}", target.port).parse::<Uri>()?;
    let mut client = HealthClient::with_origin(Connection(sender), origin)
        .max_decoding_message_size(RESPONSE_LEN_MAX);

    // The connection closes when the client is dropped, also after a timeout.
    tokio::spawn(connection);
    Ok(match client.check(HealthCheckRequest { service: target.service.to_owned() }).await {
        Ok(response) => {
            let status = response.get_ref().status();
            (status == ServingStatus::Serving, status.as_str_name().to_owned())
        }
        // The message is left out, because it is the server's text.
        Err(status) => (false, format!("the error {:?}", status.code())),
    })
}

/// An HTTP/2 connection as the service that tonic expects.
struct Connection(SendRequest<Body>);

impl tower_service::Service<Request<Body>> for Connection {
    type Response = Response<Incoming>;
    type Error = hyper::Error;
    type Future = BoxFuture<'static, hyper::Result<Self::Response>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<hyper::Result<()>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let sending = self.0.send_request(request);
        Box::pin(async move {
            // A server announces its compression even if it compresses no message. As in Go, only a
            // compressed message is an error.
            let mut response = sending.await?;
            response.headers_mut().remove("grpc-encoding");
            Ok(response)
        })
    }
}
