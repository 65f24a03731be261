//! An edit of the cluster's credentials, as the log, a snapshot and a server's copy have it.

use std::sync::Arc;

use minicbor::bytes::ByteArray;
use minicbor::{Decode, Encode};
use quorate_api::{Name, Permissions, UnixMillis, committed};

use super::{append, text};
use crate::credentials::{ClusterCredentials, CredentialEdit, IssuedToken, Rights, TokenHash};
use crate::formats::Damage;

#[derive(Debug, Encode, Decode)]
#[cbor(flat)]
pub(super) enum EditRecord {
    #[n(0)]
    Generation(#[n(0)] u64),
    #[n(1)]
    Define {
        #[n(0)]
        name: String,
        #[n(1)]
        read: Vec<String>,
        #[n(2)]
        write: Vec<String>,
        #[n(3)]
        read_exact: Vec<String>,
        #[n(4)]
        write_exact: Vec<String>,
        #[n(5)]
        read_groups: Vec<String>,
        #[n(6)]
        inspect: bool,
        #[n(7)]
        backup: bool,
        #[n(8)]
        admin: bool,
    },
    #[n(2)]
    Forget(#[n(0)] String),
    #[n(3)]
    Issue {
        #[n(0)]
        hash: ByteArray<32>,
        #[n(1)]
        name: String,
        #[n(2)]
        created_at: u64,
        #[n(3)]
        expires_at: Option<u64>,
    },
    #[n(4)]
    Revoke(#[n(0)] ByteArray<32>),
    #[n(5)]
    Discard(#[n(0)] ByteArray<32>),
}

/// Encodes a server's copy: an array of edits, followed by its CRC-32C in little-endian order.
pub fn encode_copy(credentials: &ClusterCredentials) -> Vec<u8> {
    let mut bytes = Vec::new();
    append(&Vec::from_iter(credentials.edits().map(EditRecord::from)), &mut bytes);
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    bytes
}

pub fn decode_copy(bytes: &[u8]) -> Result<ClusterCredentials, Damage> {
    let records = match bytes.split_last_chunk() {
        Some((records, crc)) if crc32c::crc32c(records).to_le_bytes() == *crc => records,
        Some(_) | None => return Err(Damage("its checksum is wrong".to_owned())),
    };

    let mut credentials = ClusterCredentials::default();
    for record in minicbor::decode::<Vec<EditRecord>>(records)? {
        credentials.apply(committed::decode(|| record.try_into())?);
    }
    Ok(credentials)
}

impl From<CredentialEdit> for EditRecord {
    fn from(edit: CredentialEdit) -> Self {
        match edit {
            CredentialEdit::Generation(generation) => Self::Generation(generation),
            CredentialEdit::Define(rights) => {
                let Rights { name, permissions } = Arc::unwrap_or_clone(rights);
                let Permissions {
                    read,
                    write,
                    read_exact,
                    write_exact,
                    read_groups,
                    inspect,
                    backup,
                    admin,
                } = permissions;
                let texts = |names: Vec<Name>| names.into_iter().map(String::from).collect();
                let [read_exact, write_exact] = [read_exact, write_exact].map(texts);
                let name = name.into();
                Self::Define {
                    name,
                    read,
                    write,
                    read_exact,
                    write_exact,
                    read_groups,
                    inspect,
                    backup,
                    admin,
                }
            }
            CredentialEdit::Forget(name) => Self::Forget(name.into()),
            CredentialEdit::Issue(hash, IssuedToken { name, created_at, expires_at }) => {
                Self::Issue {
                    hash: hash.0.into(),
                    name: name.into(),
                    created_at: created_at.0,
                    expires_at: expires_at.map(|at| at.0),
                }
            }
            CredentialEdit::Revoke(hash) => Self::Revoke(hash.0.into()),
            CredentialEdit::Discard(hash) => Self::Discard(hash.0.into()),
        }
    }
}

impl TryFrom<EditRecord> for CredentialEdit {
    type Error = Damage;

    fn try_from(record: EditRecord) -> Result<Self, Damage> {
        let names = |texts: Vec<String>| texts.iter().map(|it| text(it)).collect::<Result<_, _>>();
        Ok(match record {
            EditRecord::Generation(generation) => Self::Generation(generation),
            EditRecord::Define {
                name,
                read,
                write,
                read_exact,
                write_exact,
                read_groups,
                inspect,
                backup,
                admin,
            } => Self::Define(Arc::new(Rights::new(
                text(&name)?,
                Permissions {
                    read,
                    write,
                    read_exact: names(read_exact)?,
                    write_exact: names(write_exact)?,
                    read_groups,
                    inspect,
                    backup,
                    admin,
                },
            ))),
            EditRecord::Forget(name) => Self::Forget(text(&name)?),
            EditRecord::Issue { hash, name, created_at, expires_at } => {
                let token = IssuedToken {
                    name: text(&name)?,
                    created_at: UnixMillis(created_at),
                    expires_at: expires_at.map(UnixMillis),
                };
                Self::Issue(TokenHash(*hash), token)
            }
            EditRecord::Revoke(hash) => Self::Revoke(TokenHash(*hash)),
            EditRecord::Discard(hash) => Self::Discard(TokenHash(*hash)),
        })
    }
}
