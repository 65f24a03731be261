//! Reads what users write: text files, PEM, lists, numbers and secrets. All of Quorate reads them
//! here, so that they mean the same everywhere. No error quotes its input, which may be a secret.

#![forbid(unsafe_code)]

use std::ops::RangeInclusive;
use std::path::Path;
use std::{fs, io};

use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

/// The content of a text file, without its byte order mark, and with `\n` as the line ending.
pub struct Text {
    content: String,
    has_invalid_bytes: bool,
}

impl Text {
    pub fn read(path: impl AsRef<Path>) -> io::Result<Self> {
        Ok(Self::decode(&fs::read(path)?))
    }

    /// Decodes UTF-8, or UTF-16 with a byte order mark.
    pub fn decode(bytes: &[u8]) -> Self {
        let (content, _, has_invalid_bytes) = encoding_rs::UTF_8.decode(bytes);
        Self { content: content.replace("\r\n", "\n"), has_invalid_bytes }
    }

    /// Returns the text, unless it has invalid bytes, which would silently change a name.
    pub fn strict(self) -> io::Result<String> {
        if !self.has_invalid_bytes {
            return Ok(self.content);
        }
        let valid = self.content.split(char::REPLACEMENT_CHARACTER).next().unwrap_or_default();
        let line = valid.split('\n').count();
        let reason = format!("line {line} is in an unknown encoding: save the file as UTF-8");
        Err(io::Error::new(io::ErrorKind::InvalidData, reason))
    }

    /// Returns the text with invalid bytes replaced, so that they spoil only their own line.
    pub fn lossy(self) -> String {
        self.content
    }

    pub fn as_lossy(&self) -> &str {
        &self.content
    }
}

/// Returns the body of a request as UTF-8, if it is a file with a byte order mark and valid text.
pub fn without_mark(body: &[u8]) -> Option<Vec<u8>> {
    let (encoding, mark_len) = encoding_rs::Encoding::for_bom(body)?;
    let text = encoding.decode_without_bom_handling_and_without_replacement(&body[mark_len..])?;
    Some(text.into_owned().into_bytes())
}

/// Trims a secret, a line or an item of a list. Besides white space, this removes the byte order
/// marks that `cat` leaves in the middle of a file.
pub fn trim(text: &str) -> &str {
    text.trim_matches(|character: char| character.is_whitespace() || character == '\u{feff}')
}

/// Returns whether a text certainly has a PEM section or one of our access tokens.
pub fn has_secret(text: &str) -> bool {
    let is_token = |rest: &str| rest.bytes().take_while(u8::is_ascii_hexdigit).count() >= 64;
    text.contains("-----BEGIN") || text.split("quorate_").skip(1).any(is_token)
}

/// Returns whether an error must not quote a text, which was meant to be a path or an address.
///
/// Besides [`has_secret`], this covers `user:password@`, and a long text in hex or base64, such as
/// a cluster key. A path has a dot, or more slashes than base64 has.
pub fn may_be_secret(text: &str) -> bool {
    let has_password = text.rsplit_once('@').is_some_and(|(user, _)| user.contains(':'));
    let is_encoded = text.len() >= 32
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+/=_- \r\n".contains(&byte))
        && (text.contains(['+', '=']) || text.matches('/').count() * 20 < text.len());
    has_secret(text) || has_password || is_encoded
}

/// Returns a text without the digits of our access tokens, even of those that are cut short.
pub fn hide_tokens(text: &str) -> String {
    let mut parts = text.split("quorate_");
    let mut hidden = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|character: char| character.is_ascii_hexdigit());
        let is_token = part.len() - rest.len() >= 32;
        hidden.extend(if is_token { ["quorate_…", rest] } else { ["quorate_", part] });
    }
    hidden
}

/// The text that an error shows in place of a value that [may be a secret](may_be_secret).
pub const HIDDEN: &str = "(a value that may be a secret)";

/// Returns the trimmed lines with their numbers, except for empty lines and `#` comments.
pub fn lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..).zip(text.lines().map(trim)).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}

/// Adapts a parser to the items of a list such as `a, b`, which clap has split at its commas.
pub fn list_item<T>(parse: impl Fn(&str) -> T + Clone) -> impl Fn(&str) -> T + Clone {
    move |item| parse(trim(item))
}

/// A file of certificates or keys, with each `BEGIN` marker on a line of its own.
pub struct Pem(String);

/// The reason why a PEM file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum PemError {
    #[error("it has no certificate: pass a file in PEM form")]
    NoCertificate,
    #[error("it has no private key: pass an unencrypted key in PEM form")]
    NoKey,
    #[error(
        "a certificate is incomplete or in another form: write each one with `openssl x509`, and \
         join them again"
    )]
    Damaged,
    #[error("it is binary, or mixes encodings: convert each part to PEM in UTF-8")]
    NotText,
}

impl Pem {
    pub fn new(text: &str) -> Self {
        // `cat` joins two markers if the first file has no final newline.
        let text = text.replace('\u{feff}', "").replace("----------BEGIN ", "-----\n-----BEGIN ");
        Self(lines(&text).flat_map(|(_, line)| [line, "\n"]).collect())
    }

    /// Returns the text in a form that other programs read in the same way.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns all certificates, of which there is at least one. Fails rather than skip one,
    /// because a CA that is silently missing shows only when its certificates are in use.
    pub fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, PemError> {
        // A marker in UTF-16 has zeros if it is read as UTF-8, and in the reverse case U+2D2D.
        if self.0.contains(['\0', '\u{2d2d}']) {
            return Err(PemError::NotText);
        }
        let certificates: Vec<_> = CertificateDer::pem_slice_iter(self.0.as_bytes())
            .collect::<Result<_, _>>()
            .map_err(|_| PemError::Damaged)?;

        // The parser skips a section that lacks a marker, or has a label that it does not know.
        let markers = self.0.matches("CERTIFICATE--").count() + self.0.matches("PKCS7--").count();
        if markers != 2 * certificates.len() {
            return Err(PemError::Damaged);
        }
        if certificates.is_empty() {
            return Err(PemError::NoCertificate);
        }
        Ok(certificates)
    }

    pub fn private_key(&self) -> Result<PrivateKeyDer<'static>, PemError> {
        PrivateKeyDer::from_pem_slice(self.0.as_bytes()).map_err(|_| PemError::NoKey)
    }
}

/// Returns a parser for whole numbers within bounds. Its errors name the bounds in words, unlike
/// those of clap's own parser. `T` is the type of the flag's field, and the traits of the returned
/// closure are those that clap requires.
pub fn number<T: TryFrom<u64> + 'static>(
    bounds: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<T, String> + Clone + Send + Sync + 'static {
    move |text| {
        if let Ok(number) = text.parse::<u64>()
            && bounds.contains(&number)
            && let Ok(number) = T::try_from(number)
        {
            return Ok(number);
        }

        let min = bounds.start();
        match *bounds.end() {
            u64::MAX => Err(format!("expected a whole number of at least {min}")),
            max => Err(format!("expected a whole number from {min} to {max}")),
        }
    }
}
