//! The Rust client against nodes that work, are dead, or use TLS.

use std::sync::Arc;
use std::time::Duration;

use quorate_api::{DeleteOutcome, Mode, Page, Rejection};
use quorate_client::{Call, Cause, Client, Error};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair,
};
use test_support::nodes::{Nodes, free_port};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{RootCertStore, ServerConfig};

/// The request timeout, long enough for a slow machine.
const TIMEOUT: Duration = Duration::from_secs(20);

fn urls(nodes: &Nodes) -> Vec<String> {
    nodes.ports.iter().map(|(http, _)| format!("http://127.0.0.1:{http}")).collect()
}

fn client(urls: impl IntoIterator<Item = String>, mode: Mode) -> Client {
    Client::builder().endpoints(urls).mode(mode).timeout(TIMEOUT).build().unwrap()
}

fn is_unreachable(error: &Error) -> bool {
    matches!(error, Error::NotApplied(causes) if matches!(causes.first(), Cause::Unreachable(_)))
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_fail_over_to_the_remaining_servers() {
    let mut nodes = Nodes::start(3, &[]);
    let nowhere = format!("http://127.0.0.1:{}", free_port());
    let all = [nowhere].into_iter().chain(urls(&nodes)).collect::<Vec<_>>();
    for mode in Mode::ALL {
        let client = client(all.clone(), mode);
        let granted = client.register("billing", "a").meta(r#"{"at":"b2"}"#).send().await.unwrap();
        assert!(granted.new);
        let rejected = client.register("billing", "b").send().await.unwrap_err();
        assert!(matches!(
            rejected.rejection(),
            Some(Rejection::NameTaken { current }) if current.token == granted.entry.token
        ));
        let found = client.whereis("billing").await.unwrap().unwrap();
        assert_eq!((found.holder_text(), found.meta.as_str()), ("a", r#"{"at":"b2"}"#));
        assert_eq!(client.whereis("nobody").await, Ok(None));
        assert_eq!(client.is_current("billing", granted.entry.token).await, Ok(true));
        let taken = client.register("billing", "b").takeover().send().await.unwrap();
        assert_eq!(client.is_current("billing", granted.entry.token).await, Ok(false));
        assert_eq!(
            client.unregister("billing", granted.entry.token).await,
            Ok(DeleteOutcome::Before)
        );
        assert_eq!(client.unregister("billing", taken.entry.token).await, Ok(DeleteOutcome::Now));
        assert!(client.join("cameras", "cam-1").send().await.unwrap().new);
        assert_eq!(client.groups(Page::default()).await.unwrap().items[0].count, 1);
        let member = client.all_members("cameras").await.unwrap().remove(0);
        assert_eq!(client.leave("cameras", "cam-1", member.token).await, Ok(DeleteOutcome::Now));
        assert!(matches!(client.register("", "a").send().await, Err(Error::Invalid(_))));
        assert_eq!(client.call(Call::cluster()).await.unwrap().nodes.len(), 3);
    }
    // After the server that responded last is killed, another server handles the next request.
    for mode in Mode::ALL {
        // In `ap` other nodes must have the name before the first one is killed.
        let client = client(urls(&nodes), mode).with_acks(3);
        client.register("kept", "a").send().await.unwrap();
        nodes.kill(0);
        let found = client.whereis("kept").await.unwrap().unwrap();
        assert_eq!(found.holder_text(), "a");
        nodes.restart(0);
        nodes.wait_ready(0);
    }
}

/// A certificate authority for this test.
struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
}

impl Authority {
    fn new() -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self { issuer: CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap() }
    }

    fn signed(&self, name: &str, usage: ExtendedKeyUsagePurpose) -> (rcgen::Certificate, KeyPair) {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.extended_key_usages = vec![usage];
        let key = KeyPair::generate().unwrap();
        (params.signed_by(&key, &self.issuer).unwrap(), key)
    }

    fn roots(&self) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        roots.add(self.issuer.der().clone()).unwrap();
        roots
    }
}

/// Starts a TLS proxy for a server. Returns its port.
async fn tls_proxy(authority: &Authority, to: u16, needs_client_certificate: bool) -> u16 {
    let (certificate, key) = authority.signed("localhost", ExtendedKeyUsagePurpose::ServerAuth);
    let provider = Arc::new(ring::default_provider());
    let builder = ServerConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .unwrap();
    let builder = if needs_client_certificate {
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::new(authority.roots()), provider);
        builder.with_client_cert_verifier(verifier.build().unwrap())
    } else {
        builder.with_no_client_auth()
    };
    let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
    let config = builder.with_single_cert(vec![certificate.der().clone()], key).unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let acceptor = acceptor.clone();
            tokio::spawn(async move {
                // The client reports a failed handshake.
                let Ok(mut secured) = acceptor.accept(stream).await else { return };
                let mut plain = TcpStream::connect(("127.0.0.1", to)).await.unwrap();
                let _ = copy_bidirectional(&mut secured, &mut plain).await;
            });
        }
    });
    port
}

#[tokio::test(flavor = "multi_thread")]
async fn only_servers_with_a_certificate_from_the_roots_are_trusted() {
    let nodes = Nodes::start(1, &[]);
    let authority = Authority::new();
    let other_authority = Authority::new();
    let port = tls_proxy(&authority, nodes.http_port(0), false).await;
    let build = |url: String, roots: &Authority| {
        Client::builder()
            .endpoints([url])
            .tls_roots(roots.issuer.pem())
            .timeout(TIMEOUT)
            .build()
            .unwrap()
    };
    let trusted = build(format!("https://localhost:{port}"), &authority);
    trusted.register("x", "a").send().await.unwrap();
    assert_eq!(trusted.whereis("x").await.unwrap().unwrap().holder_text(), "a");
    // With another CA, or a host name that is not in the certificate, nothing is sent.
    for untrusted in [
        build(format!("https://localhost:{port}"), &other_authority),
        build(format!("https://127.0.0.1:{port}"), &authority),
    ] {
        let rejected =
            untrusted.with_timeout(Duration::from_secs(1)).register("y", "a").send().await;
        assert!(is_unreachable(&rejected.unwrap_err()));
    }

    let port = tls_proxy(&authority, nodes.http_port(0), true).await;
    let (certificate, key) = authority.signed("a-client", ExtendedKeyUsagePurpose::ClientAuth);
    let url = format!("https://localhost:{port}");
    let with_certificate = Client::builder()
        .endpoints([url.clone()])
        .tls_roots(authority.issuer.pem())
        .tls_identity(certificate.pem(), key.serialize_pem())
        .timeout(TIMEOUT)
        .build()
        .unwrap();
    assert_eq!(with_certificate.whereis("x").await.unwrap().unwrap().holder_text(), "a");
    let without_certificate = build(url, &authority).with_timeout(Duration::from_secs(1));
    assert!(without_certificate.whereis("x").await.is_err());
}
