//! Advice for the author of a check whose probe has failed because of TLS.

use std::error::Error;
use std::{io, iter};

use tokio_rustls::rustls::{self, CertificateError};

/// Describes the error of a probe, with advice if TLS has caused it.
pub(super) fn with_advice(error: &(dyn Error + 'static)) -> String {
    let mut causes = iter::successors(Some(error), |&error| error.source());
    let tls_error =
        causes.find_map(|cause| cause.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref());

    let advice = match tls_error {
        Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            "name the file of its CA in SSL_CERT_FILE, or set TLSSkipVerify in the check"
        }
        Some(rustls::Error::InvalidCertificate(_)) => {
            "set TLSSkipVerify in the check, or give the server a current X.509 v3 certificate \
             that a CA has issued for this host name"
        }
        Some(rustls::Error::AlertReceived(_) | rustls::Error::PeerIncompatible(_)) => {
            "a check needs TLS 1.3, or 1.2 with ECDHE and an AEAD cipher. It supports neither the \
             curve P-521 nor client certificates. Change the server's settings, or use a TCP check"
        }
        _ => return error.to_string(),
    };
    format!("{error}; {advice}")
}

#[cfg(test)]
mod tests {
    use quorate_client::Cause;

    use super::*;

    #[test]
    fn the_type_of_an_error_selects_the_advice() {
        let alert = rustls::Error::AlertReceived(rustls::AlertDescription::CertificateRequired);
        for (tls_error, advice) in [
            (CertificateError::UnknownIssuer.into(), "SSL_CERT_FILE"),
            (CertificateError::Expired.into(), "a current X.509 v3 certificate"),
            (alert, "client certificates"),
        ] {
            let same_text = io::Error::other(tls_error.to_string());
            assert_eq!(with_advice(&same_text), tls_error.to_string());

            let cause = Cause::Lost(io::Error::other(tls_error).into());
            assert!(with_advice(&cause).contains(advice), "{cause}");
        }
    }
}
