//! The formats from cluster version 4 on: CBOR (RFC 8949), through minicbor.
//!
//! Each field and variant of a *record* has a number, which must never change or be used again. A
//! decoder skips the fields that it does not know, and reads a missing optional field as `None`, so
//! a record can gain an `Option` with the next number. If that field changes a result, it also
//! needs the next cluster version, because a server that skipped it would diverge (protocol V2).
//!
//! `#[b(1)]` numbers a field that borrows from the input, and `#[n(1)]` any other field. A variant
//! without fields needs braces, or else minicbor does not skip the fields that it gains.
//!
//! - [`log`]: log commands
//! - [`results`]: the results of commands, which the leader sends to a follower
//! - [`snapshot`]: the table
//! - [`credentials`]: the edits of credentials, which the log and the table contain

pub mod credentials;
pub mod log;
pub mod results;
pub mod snapshot;
#[cfg(test)]
pub mod tests;

use minicbor::{Decode, Encode};
use quorate_api::{IdentError, LeaseTerms, Meta, Revision, Token, committed};
use serde::de::DeserializeOwned;
use serde::de::value::{self, StrDeserializer};

use crate::command::Author;
use crate::formats::Damage;

impl From<minicbor::decode::Error> for Damage {
    fn from(error: minicbor::decode::Error) -> Self {
        Self(error.to_string())
    }
}

fn append(record: &impl Encode<()>, bytes: &mut Vec<u8>) {
    minicbor::encode(record, bytes).expect("a record is plain data");
}

/// Converts a string to a name or an id, which is validated unless it is committed data.
fn text<T: DeserializeOwned>(text: &str) -> Result<T, Damage> {
    T::deserialize(StrDeserializer::<value::Error>::new(text))
        .map_err(|error| Damage(error.to_string()))
}

fn optional_text<T: DeserializeOwned>(value: Option<&str>) -> Result<Option<T>, Damage> {
    value.map(text).transpose()
}

/// Returns an author as a record has it: its credential, which is empty if it has none.
fn author_text(author: &Author) -> &str {
    author.credential.as_ref().map_or("", |name| name.as_str())
}

fn author_of(credential: &str) -> Result<Author, Damage> {
    let credential = if credential.is_empty() { None } else { Some(text(credential)?) };
    Ok(Author { credential })
}

/// Returns the metadata as a record has it, which omits the empty object.
fn meta_text(meta: &Meta) -> Option<&str> {
    if *meta == Meta::empty() { None } else { Some(meta.or_empty()) }
}

fn meta_of(value: Option<&str>) -> Result<Meta, Damage> {
    match value {
        None => Ok(Meta::empty()),
        Some(text) if committed::is_decoding() => Ok(Meta::committed(text)),
        Some(text) => text.parse().map_err(|error: IdentError| Damage(error.to_string())),
    }
}

#[derive(Debug, Encode, Decode)]
struct TermsRecord<'a> {
    #[n(0)]
    linger_ms: u64,
    #[b(1)]
    heir: Option<&'a str>,
}

impl<'a> From<&'a LeaseTerms> for TermsRecord<'a> {
    fn from(LeaseTerms { linger_ms, heir }: &'a LeaseTerms) -> Self {
        Self { linger_ms: *linger_ms, heir: heir.as_ref().map(|heir| heir.as_str()) }
    }
}

impl TryFrom<TermsRecord<'_>> for LeaseTerms {
    type Error = Damage;

    fn try_from(TermsRecord { linger_ms, heir }: TermsRecord) -> Result<Self, Damage> {
        Ok(Self { linger_ms, heir: optional_text(heir)? })
    }
}

/// Returns the number of a fencing token. One of `ap` matches no grant in `cp`, and neither does 0.
fn token_number(token: Token) -> u64 {
    match token {
        Token::Cp(number) => number,
        Token::Ap(_) => 0,
    }
}

/// Returns the number of a revision. One of `ap` matches no entry in `cp`, and neither does 0.
fn revision_number(revision: &Revision) -> u64 {
    match revision {
        Revision::Cp(number) => *number,
        Revision::Ap(_) => 0,
    }
}
