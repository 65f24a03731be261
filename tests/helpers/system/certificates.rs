//! A certificate authority (CA) for tests, which issues certificates as PEM files.

use std::fs;
use std::path::{Path, PathBuf};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

/// Signs certificates.
pub struct Authority(CertifiedIssuer<'static, KeyPair>);

/// A certificate and its key.
pub struct Files {
    pub cert: String,
    pub key: String,
}

impl Authority {
    #[expect(clippy::new_without_default, reason = "each authority has a key of its own")]
    pub fn new() -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    /// Writes the authority's own certificate to a file.
    pub fn file(&self, dir: &Path, name: &str) -> PathBuf {
        let path = dir.join(format!("{name}.pem"));
        fs::write(&path, self.pem()).unwrap();
        path
    }

    /// Returns the authority's own certificate.
    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// Writes a certificate for this name, and its key. They replace existing files the way that
    /// certificate tools do.
    pub fn issue(&self, dir: &Path, file: &str, name: &str) -> Files {
        self.issue_with(dir, file, name, |_| {})
    }

    /// Does the same as [`issue`](Self::issue), with other parameters.
    pub fn issue_with(
        &self,
        dir: &Path,
        file: &str,
        name: &str,
        change: impl FnOnce(&mut CertificateParams),
    ) -> Files {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        // With the default subject, which the CA also has, the certificate would look self-signed.
        params.distinguished_name.push(DnType::CommonName, name);
        change(&mut params);
        let cert = params.signed_by(&key, &self.0).unwrap();
        let at = |ending: &str| dir.join(format!("{file}.{ending}")).display().to_string();
        let files = Files { cert: at("crt"), key: at("key") };
        for (path, text) in [(&files.key, key.serialize_pem()), (&files.cert, cert.pem())] {
            let new = dir.join("new");
            fs::write(&new, text).unwrap();
            fs::rename(&new, path).unwrap();
        }
        files
    }
}
