//! Credentials and their access tokens, as plain values.
//!
//! A *credential* is a name with permissions. A client proves that it has one by presenting a
//! random *access token*. Servers store only the token's hash. To rotate a token, an operator adds
//! a second one to the credential, and later revokes the first.
//!
//! - this file: new access tokens, and their ids
//! - [`plan`](mod@plan): the rules by which the leader turns a request into edits
//! - [`file`](mod@file): the credentials in a server's own file

mod file;
mod plan;

use data_encoding::HEXLOWER;
use quorate_table::TOKEN_ID_LEN;
use ring::rand::{SecureRandom, SystemRandom};

pub use self::file::{CredentialsError, CredentialsFile, create_credential, credential_line};
pub use self::plan::{CredentialChange, CredentialRejection, NewToken, plan};

/// The prefix of every access token, which lets secret scanners recognise it.
const TOKEN_PREFIX: &str = "quorate_";
/// The random bytes in an access token. With this much entropy, the hash needs neither a salt nor a
/// slow function.
const TOKEN_LEN: usize = 32;

/// Returns a new random access token.
pub fn generate_token() -> String {
    let mut random = [0; TOKEN_LEN];
    SystemRandom::new().fill(&mut random).expect("the operating system has randomness");
    format!("{TOKEN_PREFIX}{}", HEXLOWER.encode(&random))
}

/// Rejects an access token that was given in place of a name, an id or a prefix.
pub fn check_not_token(text: &str) -> Result<(), &'static str> {
    if quorate_input::has_secret(text) {
        return Err("this is an access token, which is not shown: give a name or an id instead");
    }
    Ok(())
}

/// Parses the id of an access token. The error never quotes the text, which may be the token.
pub fn parse_token_id(text: &str) -> Result<String, &'static str> {
    if text.len() != 2 * TOKEN_ID_LEN || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err("the id of an access token has 12 digits: see `quorate credential list`");
    }
    Ok(text.to_ascii_lowercase())
}
