//! The certificate authority (CA) that signs the servers' certificates.

use std::path::Path;
use std::time::Duration;

use quorate_input::{Pem, PemError};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedKey, DistinguishedName, DnType, DnValue,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, date_time_ymd,
};
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use x509_cert::der::{Decode, Tag, Tagged};
use x509_cert::ext::pkix;
use x509_cert::{Certificate, TbsCertificate};

use crate::cli::connect::{UsageError, read_pem};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const CA_DAYS: u32 = 3_650;
const SERVER_DAYS: u32 = 365;

/// A CA with its private key.
pub struct Authority {
    /// The content of the servers' CA file. Besides this CA, it may have the CAs above it, or
    /// another one during a rotation.
    roots_pem: Pem,
    issuer: Issuer<'static, KeyPair>,
    /// True if another CA has signed this one.
    is_intermediate: bool,
}

impl Authority {
    pub fn create() -> Result<Self, rcgen::Error> {
        let mut params = new_params("quorate-ca", Vec::new(), CA_DAYS)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];

        let key = KeyPair::generate()?;
        let roots_pem = Pem::new(&params.self_signed(&key)?.pem());
        Ok(Self { roots_pem, issuer: Issuer::new(params, key), is_intermediate: false })
    }

    /// Reads the CA that has the key in `key_file`, from among the certificates in `roots_file`.
    pub fn read(roots_file: &Path, key_file: &Path) -> Result<Self, UsageError> {
        let key = read_key(key_file)?;
        let roots_pem = read_pem(roots_file)?;
        let invalid = |reason: &str| UsageError(format!("{}: {reason}", roots_file.display()));

        // Some tools keep a certificate and its key in one file.
        if roots_pem.as_str().contains("PRIVATE KEY") {
            return Err(invalid("all servers get this file, so remove the private key from it"));
        }

        let mut certificates = Vec::new();
        for der in roots_pem.certificates().map_err(|e| invalid(&e.to_string()))? {
            certificates.push(
                Certificate::from_der(&der).map_err(|_| invalid(&PemError::Damaged.to_string()))?,
            );
        }
        let Some(certificate) = find_certificate(&certificates, &key) else {
            let key_file = key_file.display();
            return Err(invalid(&format!(
                "it has no certificate (PEM) for the key {key_file}: pass the CA's key as --ca-key"
            )));
        };
        let fields = certificate.tbs_certificate();
        let params = issuer_params(fields).map_err(|e| invalid(&e.0))?;
        if !leads_to_root(fields, &certificates, certificates.len()) {
            return Err(invalid(
                "many clients reject an intermediate CA without its root: append the certificates \
                 above it to this file",
            ));
        }
        let is_intermediate = fields.issuer() != fields.subject();
        Ok(Self { roots_pem, issuer: Issuer::new(params, key), is_intermediate })
    }

    pub fn roots_pem(&self) -> &str {
        self.roots_pem.as_str()
    }

    /// Returns the content of a server's certificate file. A client that trusts only the root CA
    /// needs the intermediate CAs from the server.
    pub fn chain_pem(&self, certificate: &rcgen::Certificate) -> String {
        let mut chain = certificate.pem();
        if self.is_intermediate {
            chain += self.roots_pem();
        }
        chain
    }

    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Creates a server's key, and its certificate for these DNS names and IP addresses.
    pub fn issue(
        &self,
        common_name: &str,
        names: Vec<String>,
    ) -> Result<CertifiedKey<KeyPair>, UsageError> {
        let mut params = new_params(common_name, names, SERVER_DAYS)?;
        // Strict verifiers, such as Python's, require the key identifiers that these two add.
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;

        // A server is a client when it dials a peer.
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];

        let signing_key = KeyPair::generate()?;
        let cert = params.signed_by(&signing_key, &self.issuer)?;

        // The operator's own CA may have name constraints, or a subject that rcgen cannot express.
        self.verify(cert.der()).map_err(|UsageError(error)| {
            format!(
                "servers would reject a certificate that this command signs with this CA \
                 ({error}): use another CA, or issue the certificates with your own tools"
            )
        })?;
        Ok(CertifiedKey { cert, signing_key })
    }

    fn verify(&self, certificate: &CertificateDer) -> Result<(), UsageError> {
        let mut roots = RootCertStore::empty();
        for root in self.roots_pem.certificates()? {
            roots.add(root)?;
        }

        let parsed = ParsedCertificate::try_from(certificate)?;
        let algorithms = ring::default_provider().signature_verification_algorithms.all;
        let now = UnixTime::now();
        Ok(verify_server_cert_signed_by_trust_anchor(&parsed, &roots, &[], now, algorithms)?)
    }
}

/// Returns the parameters of a certificate that expires in this many days.
fn new_params(
    common_name: &str,
    names: Vec<String>,
    days: u32,
) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name.push(DnType::CommonName, common_name);

    // The clock of another machine may be behind.
    let now = date_time_ymd(1970, 1, 1) + Duration::from_secs(UnixTime::now().as_secs());
    params.not_before = now - DAY;
    params.not_after = now + DAY * days;
    Ok(params)
}

fn read_key(file: &Path) -> Result<KeyPair, UsageError> {
    let pem = read_pem(file)
        .map_err(|UsageError(reason)| format!("{reason}: pass the CA's key as --ca-key"))?;

    let key = match pem.private_key() {
        Ok(PrivateKeyDer::Pkcs8(der)) => KeyPair::try_from(&der).ok(),
        _ => None,
    };
    key.ok_or_else(|| {
        let file = file.display();
        UsageError(format!(
            "{file} has no unencrypted RSA, P-256, P-384 or Ed25519 key in PKCS #8 form: convert \
             it with `openssl pkey -in {file} -out NEW`"
        ))
    })
}

/// Returns whether at most `steps` of the certificates lead from a CA to a self-signed one.
fn leads_to_root(ca: &TbsCertificate, certificates: &[Certificate], steps: usize) -> bool {
    if ca.issuer() == ca.subject() {
        return true;
    }
    let all = certificates.iter().map(Certificate::tbs_certificate);
    let mut issuers = all.filter(|other| other.subject() == ca.issuer());
    steps > 0 && issuers.any(|issuer| leads_to_root(issuer, certificates, steps - 1))
}

fn find_certificate<'a>(certificates: &'a [Certificate], key: &KeyPair) -> Option<&'a Certificate> {
    certificates.iter().find(|certificate| {
        let info = certificate.tbs_certificate().subject_public_key_info();
        info.subject_public_key.raw_bytes() == key.public_key_raw()
    })
}

/// Checks a CA's certificate, and returns the fields by which other certificates refer to it.
/// rcgen can do this too, but only with a second X.509 parser, which would slow down every build.
fn issuer_params(ca: &TbsCertificate) -> Result<CertificateParams, UsageError> {
    let constraints = ca.get_extension::<pkix::BasicConstraints>()?;
    if !constraints.is_some_and(|(_, constraints)| constraints.ca) {
        return Err("the certificate is not a CA: use one with the constraint CA:TRUE".into());
    }
    if ca.validity().not_after.to_unix_duration().as_secs() < UnixTime::now().as_secs() {
        return Err("the CA has expired: replace it".into());
    }

    let mut params = CertificateParams::default();
    if let Some((_, id)) = ca.get_extension::<pkix::SubjectKeyIdentifier>()? {
        params.key_identifier_method = KeyIdMethod::PreSpecified(id.0.as_bytes().to_vec());
    }

    // Verifiers compare names byte by byte, so each part has to keep its string type.
    params.distinguished_name = DistinguishedName::new();
    for part in ca.subject().iter() {
        let oid = part.oid.arcs().map(u64::from).collect::<Vec<_>>();
        let text = String::from_utf8_lossy(part.value.value()).into_owned();
        let value = match part.value.tag() {
            Tag::PrintableString => DnValue::PrintableString(text.try_into()?),
            Tag::Ia5String => DnValue::Ia5String(text.try_into()?),
            _ => DnValue::Utf8String(text),
        };

        // rcgen keeps one value for each attribute.
        let attribute = DnType::from_oid(&oid);
        if params.distinguished_name.get(&attribute).is_some() {
            return Err("this command cannot sign for a CA whose subject repeats an attribute, \
                such as DC or OU: use an intermediate CA without that, or issue the certificates \
                with your own tools"
                .into());
        }
        params.distinguished_name.push(attribute, value);
    }
    Ok(params)
}
