//! The credentials file: creating its lines, and parsing it.
//!
//! The file has one JSON object per line, so that it can be edited by hand. It reveals no secret:
//!
//! ```text
//! # Comments and empty lines are skipped.
//! {"name":"team","sha256":"9f86...0a08","read":["shared/"],"write":["team/"]}
//! {"name":"root","sha256":"6030...c752","admin":true}
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_api::{CredentialName, Permissions};
use quorate_table::{Rights, TokenHash};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Map, Value};
use serde_path_to_error::Path;

use super::{TOKEN_PREFIX, generate_token};

/// The content of a credentials file. Access tokens with the same name have the same permissions.
#[derive(Default)]
pub struct CredentialsFile {
    pub tokens: BTreeMap<TokenHash, Arc<Rights>>,
    by_name: BTreeMap<CredentialName, Arc<Rights>>,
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
    #[serde(flatten)]
    permissions: Permissions,
}

/// A new credential: the access token for its holder, and the line for the server's file.
pub struct NewCredential {
    pub token: String,
    pub line: String,
}

/// Creates a credential with a random access token.
pub fn create_credential(rights: &Rights) -> NewCredential {
    let token = generate_token();
    let line = credential_line(rights, TokenHash::of(token.as_bytes()));
    NewCredential { token, line }
}

/// Returns the line for an access token with this hash.
pub fn credential_line(rights: &Rights, hash: TokenHash) -> String {
    let Rights { name, permissions } = rights.clone();
    let line = Line { name, sha256: hash.to_hex(), permissions };
    serde_json::to_string(&line).expect("a credential is plain data")
}

impl CredentialsFile {
    /// Parses the text of a file, which must have a credential.
    pub fn parse(text: &str) -> Result<Self, CredentialsError> {
        match Self::parse_lines(text) {
            (_, Some(error)) => Err(error),
            (file, None) if file.tokens.is_empty() => Err(CredentialsError::Empty),
            (file, None) => Ok(file),
        }
    }

    /// Returns the valid lines of a file that [`Self::parse`] rejects. Suppose that an operator
    /// deletes a leaked access token, and makes a typo in another line: keeping the old credentials
    /// would leave that token valid. Returns `None` if all lines are invalid, because the file is
    /// then probably the wrong one.
    pub fn salvage(text: &str) -> Option<Self> {
        let (file, error) = Self::parse_lines(text);
        (error.is_none() || !file.tokens.is_empty()).then_some(file)
    }

    /// Returns the valid lines, and the error for the first invalid line.
    fn parse_lines(text: &str) -> (Self, Option<CredentialsError>) {
        // An invalid line does not end the parsing, because `salvage` needs the lines after it.
        let mut file = Self::default();
        let mut first_error = None;
        for (line, text) in quorate_input::lines(text) {
            let added = file.add_line(line, text);
            if first_error.is_none() {
                first_error = added.err();
            }
        }
        (file, first_error)
    }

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
                .map_err(|error| malformed(explain_field(json, error.path())))?;

            self.add(line, fields)?;
            text = quorate_input::trim(&text[json.get().len()..]);
        }
        Ok(())
    }

    /// Adds one credential. An invalid credential changes nothing.
    fn add(&mut self, line: usize, fields: Line) -> Result<(), CredentialsError> {
        let Line { name, sha256, permissions } = fields;
        let rights = Rights { name, permissions };

        let hash = TokenHash::from_hex(&sha256).ok_or(CredentialsError::NoHash { line })?;
        if self.tokens.contains_key(&hash) {
            return Err(CredentialsError::SameToken { line });
        }

        // A name appears twice while its access token is rotated, but only with equal permissions.
        let known =
            self.by_name.entry(rights.name.clone()).or_insert_with(|| rights.clone().into());
        if **known != rights {
            return Err(CredentialsError::OtherRights { line, name: rights.name });
        }

        self.tokens.insert(hash, known.clone());
        Ok(())
    }
}

/// Says what a rejected field has to be. The parser's own error may quote an access token.
fn explain_field(json: &RawValue, path: &Path) -> String {
    // serde loses the path within flattened fields, so the permissions are parsed again alone.
    let mut fields = Map::deserialize(json).unwrap_or_default();
    fields.retain(|field, _| field != "name" && field != "sha256");
    let alone = serde_path_to_error::deserialize::<_, Permissions>(Value::Object(fields)).err();
    let path = alone.as_ref().map_or(path, |error| error.path());

    let Some(field) = path.iter().next().map(ToString::to_string) else {
        return "it must be an object with name and sha256, and with no field twice".to_owned();
    };
    match field.as_str() {
        "name" => "name must be 1 to 128 visible ASCII characters".to_owned(),
        "sha256" => "sha256 must be a string".to_owned(),
        "read" | "write" | "read_groups" => format!("{field} must be a list of prefixes"),
        "read_exact" | "write_exact" => format!("{field} must be a list of names"),
        "inspect" | "backup" | "admin" => format!("{field} must be true or false"),
        _ => {
            "the only fields are name, sha256, read, write, read_exact, write_exact, read_groups, \
              inspect, backup and admin"
                .to_owned()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rights(name: &str, write: &str) -> Rights {
        Rights::new(
            name.parse().unwrap(),
            Permissions { write: vec![write.to_owned()], ..Permissions::default() },
        )
    }

    fn has(file: &CredentialsFile, token: &str) -> bool {
        file.tokens.contains_key(&TokenHash::of(token.as_bytes()))
    }

    #[test]
    fn the_valid_lines_of_an_invalid_file_are_used_unless_there_are_none() {
        let team = create_credential(&rights("team", "team/"));
        let salvaged = CredentialsFile::salvage(&format!("oops\n{}\n", team.line)).unwrap();
        assert!(has(&salvaged, &team.token));
        assert!(CredentialsFile::salvage("# the last token is gone").unwrap().tokens.is_empty());
        assert!(CredentialsFile::salvage("another file").is_none());
    }

    #[test]
    fn errors_name_the_line_and_never_quote_it() {
        let line = |write| create_credential(&rights("team", write)).line;
        let good = line("team/");
        assert!(
            CredentialsFile::parse(&format!("{good}\n{}", line("team/"))).is_ok(),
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
            (r#"{"name":"a","sha256":"","quorate_secret":1}"#, "the only fields are"),
            (r#"{"name":"a","sha256":"","admin":false,"admin":true}"#, "no field twice"),
            (r#"{"name":"a","sha256":"quorate_secret"}"#, "line 1: sha256 must be 64"),
            (&format!("{good}\n{good}"), "line 2: the same access token"),
            (&format!("{good}\n{wider}"), "line 2: team is already listed"),
        ] {
            let error = CredentialsFile::parse(text).err().unwrap().to_string();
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
            let credentials = CredentialsFile::salvage(&format!("{}{appended}", old.line)).unwrap();
            for token in [&old.token, &new.token] {
                assert!(has(&credentials, token), "{appended}");
            }
        }
    }
}
