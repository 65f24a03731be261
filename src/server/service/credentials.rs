//! The credentials file: creating its lines, parsing it, and looking up access tokens.
//!
//! A *credential* is a name with permissions. A client proves that it has one by presenting a
//! random *access token*. The server stores only the token's hash, so the file reveals no secret.
//! It has one JSON object per line, so that it can be edited by hand:
//!
//! ```text
//! # Comments and empty lines are skipped.
//! {"name":"team","sha256":"9f86...0a08","read":["shared/"],"write":["team/"]}
//! {"name":"root","sha256":"6030...c752","admin":true}
//! ```
//!
//! To rotate an access token, an operator adds a second line with the same name and permissions,
//! and later removes the first. The file may change while the server runs, so an open stream waits
//! for the [`Revocation`] of its token. Servers compare a [digest](Credentials::digest) of their
//! credentials, to detect files that differ.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use quorate_api::{CredentialName, Name};
use ring::digest::{SHA256, digest};
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use subtle::{ConditionallySelectable, ConstantTimeEq};

use super::principal::{Principal, Rights, TokenHash};
use crate::trust::Trusted;

/// The prefix of every access token, which lets secret scanners recognise it.
const TOKEN_PREFIX: &str = "quorate_";
/// The random bytes in an access token. With this much entropy, the hash needs neither a salt nor a
/// slow function.
const TOKEN_LEN: usize = 32;
/// The bytes in the digest by which servers compare their credentials.
const DIGEST_LEN: usize = 4;

/// Credentials that may be replaced while a server runs.
pub type CurrentCredentials = Arc<Trusted<Credentials>>;

/// All credentials that a server accepts, by the hashes of their access tokens.
///
/// - No hash appears twice, so an access token has exactly one principal.
/// - Entries with the same name have the same permissions, and share the count of the resources
///   that they use, so that a second access token does not double a credential's limits.
pub struct Credentials {
    entries: Vec<(TokenHash, Principal)>,
    /// A hash of all entries, regardless of their order. It could confirm a guessed access token,
    /// so it never leaves this type.
    fingerprint: TokenHash,
}

/// Lets a stream wait for the revocation of its client's access token.
#[derive(Clone)]
pub struct Revocation {
    pub(super) credentials: Option<CurrentCredentials>,
    pub(super) caller: Principal,
}

impl Revocation {
    /// Waits until the client's access token is removed, or its permissions change.
    pub async fn wait(&self) {
        let Some(credentials) = &self.credentials else { return pending().await };
        credentials.withdrawn(|current| current.still_accepts(&self.caller)).await;
    }
}

/// The reason why a credentials file is invalid. It gives the line number but never quotes the
/// line, which might contain an access token.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum CredentialsError {
    #[error("line {line}: not a credential: {reason}; `quorate credential new NAME` prints one")]
    Malformed { line: usize, reason: String },
    #[error("line {line}: sha256 must be 64 hexadecimal digits")]
    NoHash { line: usize },
    #[error("line {line}: the same access token as on an earlier line")]
    SameToken { line: usize },
    #[error("line {line}: {name} is already listed with different permissions")]
    OtherRights { line: usize, name: CredentialName },
    #[error("the file contains no credential, so no client could authenticate")]
    Empty,
}

/// A line of the server's file.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    name: CredentialName,
    sha256: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    read: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    write: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    read_exact: Vec<Name>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    write_exact: Vec<Name>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    read_groups: Vec<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    admin: bool,
}

/// A new credential: the access token for its holder, and the line for the server's file.
pub struct NewCredential {
    pub token: String,
    pub line: String,
}

/// Creates a credential with a random access token.
pub fn create_credential(rights: &Rights) -> NewCredential {
    let mut random = [0; TOKEN_LEN];
    SystemRandom::new().fill(&mut random).expect("the operating system has randomness");
    let token = format!("{TOKEN_PREFIX}{}", HEXLOWER.encode(&random));

    let line = Line {
        name: rights.name.clone(),
        sha256: HEXLOWER.encode(&hash(token.as_bytes())),
        read: rights.read.clone(),
        write: rights.write.clone(),
        read_exact: rights.read_exact.clone(),
        write_exact: rights.write_exact.clone(),
        read_groups: rights.read_groups.clone(),
        admin: rights.admin,
    };
    NewCredential { token, line: serde_json::to_string(&line).expect("a credential is plain data") }
}

impl Credentials {
    /// Parses the text of the server's file.
    pub fn parse(text: &str) -> Result<Self, CredentialsError> {
        match Self::parse_lines(text) {
            (_, Some(error)) => Err(error),
            (credentials, None) if credentials.entries.is_empty() => Err(CredentialsError::Empty),
            (credentials, None) => Ok(credentials),
        }
    }

    /// Returns the valid lines of a file that [`Credentials::parse`] rejects. Suppose that an
    /// operator deletes a leaked access token, and makes a typo in another line: keeping the old
    /// credentials would leave that token valid. Returns `None` if all lines are invalid, because
    /// the file is then probably the wrong one.
    pub fn salvage(text: &str) -> Option<Self> {
        let (credentials, error) = Self::parse_lines(text);
        (error.is_none() || !credentials.entries.is_empty()).then_some(credentials)
    }

    /// Returns the valid lines, and the error for the first invalid line.
    fn parse_lines(text: &str) -> (Self, Option<CredentialsError>) {
        // An invalid line does not end the parsing, because `salvage` needs the lines after it.
        let mut parser = Parser::default();
        let mut first_error = None;
        for (line, text) in quorate_input::lines(text) {
            let added = parser.add_line(line, text);
            if first_error.is_none() {
                first_error = added.err();
            }
        }

        // A server's only credential need not share the limits, so its usage is not tracked.
        let Parser { mut entries, by_name } = parser;
        if by_name.len() == 1 {
            for (_, principal) in &mut entries {
                *principal = principal.without_usage();
            }
        }

        let fingerprint = fingerprint(&entries);
        (Self { entries, fingerprint }, first_error)
    }

    /// Returns a digest that is equal for equal access tokens with equal permissions. It reveals
    /// nothing to those who do not know `secret`.
    pub fn digest(&self, secret: u64) -> String {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &secret.to_le_bytes());
        HEXLOWER.encode(&hmac::sign(&key, &self.fingerprint).as_ref()[..DIGEST_LEN])
    }

    /// Returns whether a client's access token is here, with the same permissions.
    pub(super) fn still_accepts(&self, caller: &Principal) -> bool {
        self.entries
            .iter()
            .any(|(hash, known)| caller.token() == Some(hash) && caller.rights() == known.rights())
    }

    /// Returns the number of credentials that may write something. A credential with two access
    /// tokens counts once.
    pub fn writers(&self) -> usize {
        let writers = self.entries.iter().filter(|(_, caller)| caller.is_writer());
        BTreeSet::from_iter(writers.map(|(_, caller)| caller.name())).len()
    }

    /// Returns the principal of an access token, or `None` if the token is unknown.
    pub fn find(&self, token: &[u8]) -> Option<&Principal> {
        let hash = hash(token);

        // Compare all hashes to the end, so that the timing reveals nothing about an access token.
        let mut found = u64::MAX;
        for (index, (known, _)) in self.entries.iter().enumerate() {
            found.conditional_assign(&(index as u64), known.ct_eq(&hash));
        }

        // Without a match, the index is still out of range.
        let (_, principal) = self.entries.get(usize::try_from(found).ok()?)?;
        Some(principal)
    }
}

/// The valid lines of a credentials file that have been read so far.
#[derive(Default)]
struct Parser {
    entries: Vec<(TokenHash, Principal)>,
    /// The principal of each credential, whose usage all of its access tokens share.
    by_name: BTreeMap<CredentialName, Principal>,
}

impl Parser {
    /// Adds the credentials on the line with this number, up to its first error. There are several
    /// if `>>` has appended to a file without a final newline, which must not revoke the first.
    fn add_line(&mut self, line: usize, mut text: &str) -> Result<(), CredentialsError> {
        let malformed = |reason| CredentialsError::Malformed { line, reason };
        while !text.is_empty() && !text.starts_with('#') {
            if text.starts_with(TOKEN_PREFIX) {
                return Err(malformed("this is an access token, so delete it".to_owned()));
            }

            // Unlike an error in the types, an error in the syntax quotes nothing.
            let json = <&RawValue>::deserialize(&mut serde_json::Deserializer::from_str(text))
                .map_err(|error| {
                    let reason = error.to_string().replace(" at line 1 ", " at ");
                    malformed(format!("invalid JSON ({reason})"))
                })?;
            let fields = serde_path_to_error::deserialize(json)
                .map_err(|error| malformed(explain_field(error.path())))?;

            self.add(line, fields)?;
            text = quorate_input::trim(&text[json.get().len()..]);
        }
        Ok(())
    }

    /// Adds one credential. An invalid credential changes nothing.
    fn add(&mut self, line: usize, fields: Line) -> Result<(), CredentialsError> {
        let Line { name, sha256, read, write, read_exact, write_exact, read_groups, admin } =
            fields;
        let rights = Rights { name, read, write, read_exact, write_exact, read_groups, admin };

        let hash = parse_hash(&sha256).ok_or(CredentialsError::NoHash { line })?;
        if self.entries.iter().any(|(known, _)| *known == hash) {
            return Err(CredentialsError::SameToken { line });
        }

        // A name appears twice while its access token is rotated, but only with equal permissions.
        let principal = self
            .by_name
            .entry(rights.name.clone())
            .or_insert_with(|| Principal::with(rights.clone()));
        if principal.rights() != Some(&rights) {
            return Err(CredentialsError::OtherRights { line, name: rights.name });
        }

        self.entries.push((hash, principal.with_token(hash)));
        Ok(())
    }
}

/// Says what a rejected field has to be. The parser's own error may quote an access token.
fn explain_field(path: &serde_path_to_error::Path) -> String {
    let Some(field) = path.iter().next().map(ToString::to_string) else {
        return "it must be an object with name and sha256, and with no field twice".to_owned();
    };
    match field.as_str() {
        "name" => "name must be 1 to 128 visible ASCII characters".to_owned(),
        "sha256" => "sha256 must be a string".to_owned(),
        "read" | "write" | "read_groups" => format!("{field} must be a list of prefixes"),
        "read_exact" | "write_exact" => format!("{field} must be a list of names"),
        "admin" => "admin must be true or false".to_owned(),
        _ => "the only fields are name, sha256, read, write, read_exact, write_exact, read_groups \
              and admin"
            .to_owned(),
    }
}

fn parse_hash(hex: &str) -> Option<TokenHash> {
    let bytes = HEXLOWER_PERMISSIVE.decode(hex.as_bytes()).ok()?;
    bytes.try_into().ok()
}

/// Hashes the access tokens and their permissions, regardless of the order of lines and prefixes.
fn fingerprint(entries: &[(TokenHash, Principal)]) -> TokenHash {
    let lines = entries.iter().filter_map(|(token, principal)| {
        let Rights { name, read, write, read_exact, write_exact, read_groups, admin } =
            principal.rights()?;
        let mut prefixes = Vec::from([read, write].map(BTreeSet::from_iter));

        // Servers of different releases compare their digests, so this encoding is frozen. That is
        // why `read_groups` is left out if it is empty.
        if !read_groups.is_empty() {
            prefixes.push(BTreeSet::from_iter(read_groups));
        }

        let exact = [read_exact, write_exact].map(BTreeSet::from_iter);
        Some((token, name.as_str(), prefixes, exact, admin))
    });
    hash(&serde_json::to_vec(&BTreeSet::from_iter(lines)).expect("credentials are plain data"))
}

fn hash(token: &[u8]) -> TokenHash {
    digest(&SHA256, token).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rights(name: &str, write: &str) -> Rights {
        Rights { write: vec![write.to_owned()], ..Rights::none(name.parse().unwrap()) }
    }

    #[test]
    fn a_token_finds_its_own_permissions_and_no_others() {
        let team = create_credential(&rights("team", "team/"));
        let other = create_credential(&rights("other", ""));
        let file = format!("# who may come in\n\n{}\n  {}\n", team.line, other.line);
        assert!(!file.contains(&team.token));
        let credentials = Credentials::parse(&file).unwrap();
        let found = credentials.find(team.token.as_bytes()).unwrap();
        assert_eq!(found.name().unwrap().as_str(), "team");
        assert!(found.check_write("team/x").is_ok() && found.check_write("x").is_err());
        assert_eq!(
            credentials.find(other.token.as_bytes()).unwrap().name().unwrap().as_str(),
            "other"
        );
        assert!(
            credentials.find(b"").is_none()
                && credentials.find(&team.token.as_bytes()[1..]).is_none()
        );
        assert_ne!(
            create_credential(&rights("team", "")).token,
            create_credential(&rights("team", "")).token
        );
    }

    #[test]
    fn the_digest_depends_on_tokens_permissions_and_the_secret_but_not_on_the_layout() {
        let [one, other] = [(); 2].map(|()| create_credential(&rights("team", "team/")).line);
        let digest = |text: &str, secret| Credentials::parse(text).unwrap().digest(secret);
        assert_eq!(digest(&format!("{one}\n{other}"), 1), digest(&format!("#\n{other}\n{one}"), 1));
        assert_ne!(digest(&one, 1), digest(&other, 1));
        assert_ne!(digest(&one, 1), digest(&one.replace("team/", "other/"), 1));
        assert_ne!(digest(&one, 1), digest(&one, 2));
    }

    #[test]
    fn the_valid_lines_of_an_invalid_file_are_used_unless_there_are_none() {
        let team = create_credential(&rights("team", "team/"));
        let salvaged = Credentials::salvage(&format!("oops\n{}\n", team.line)).unwrap();
        assert!(salvaged.find(team.token.as_bytes()).is_some());
        assert!(Credentials::salvage("# the last token is gone").unwrap().entries.is_empty());
        assert!(Credentials::salvage("another file").is_none());
    }

    #[test]
    fn errors_name_the_line_and_never_quote_it() {
        let line = |write| create_credential(&rights("team", write)).line;
        let good = line("team/");
        assert!(
            Credentials::parse(&format!("{good}\n{}", line("team/"))).is_ok(),
            "a token that is being changed"
        );
        let wider = line("");
        for (text, expected) in [
            ("", "no credential"),
            ("# none", "no credential"),
            (&format!("{good}\nquorate_secret"), "line 2: not a credential: this is an access"),
            (r#"{"name":"a" "secret"}"#, "expected `,` or `}` at column 13"),
            (r#""quorate_secret""#, "an object with name and sha256"),
            (r#"{"name":"a","quorate_secret":1}"#, "the only fields are"),
            (r#"{"name":"a","write":"quorate_secret"}"#, "write must be a list"),
            (r#"{"name":"a","sha256":"quorate_secret"}"#, "line 1: sha256 must be 64"),
            (&format!("{good}\n{good}"), "line 2: the same access token"),
            (&format!("{good}\n{wider}"), "line 2: team is already listed"),
        ] {
            let error = Credentials::parse(text).err().unwrap().to_string();
            assert!(error.contains(expected) && !error.contains("secret"), "{text}: {error}");
        }
    }

    #[test]
    fn appending_to_a_file_without_a_final_newline_revokes_nothing() {
        let [old, new] = ["old", "new"].map(|name| create_credential(&rights(name, "")));
        for appended in [
            new.line.clone(),
            format!("# a comment\n{}", new.line),
            format!("\u{feff}{}", new.line),
            format!("{}\n{}", new.token, new.line),
        ] {
            let credentials = Credentials::salvage(&format!("{}{appended}", old.line)).unwrap();
            for token in [&old.token, &new.token] {
                assert!(credentials.find(token.as_bytes()).is_some(), "{appended}");
            }
        }
    }

    #[test]
    fn a_rejection_names_the_star_in_a_prefix() {
        let team = create_credential(&rights("team", "team/*"));
        let credentials = Credentials::parse(&team.line).unwrap();
        let error = credentials.find(team.token.as_bytes()).unwrap().check_write("team/a");
        assert!(error.unwrap_err().to_string().contains("remove the star"));
    }

    #[test]
    fn m2_a_credential_counts_once_as_a_writer_and_a_reader_not_at_all() {
        let reader =
            Rights { read: vec![String::new()], ..Rights::none("reader".parse().unwrap()) };
        let admin = Rights { admin: true, ..Rights::none("root".parse().unwrap()) };
        let all = [reader, rights("team", "team/"), rights("team", "team/"), admin];
        let lines = all.map(|rights| create_credential(&rights).line);
        let writers = |len: usize| Credentials::parse(&lines[..len].join("\n")).unwrap().writers();
        assert_eq!([1, 2, 3, 4].map(writers), [0, 1, 1, 2]);
    }
}
