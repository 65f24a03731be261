//! The JSON of a name's history, and its conversion to and from the model.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::body::EntryBody;
use super::error::DecodeError;
use super::json::{NumberText, parse_time, time};
use crate::model::history::{EndCause, EndKind, NameHistory, PastGrant, PastReason};
use crate::model::ident::Mode;

/// The current entry of a name, and its latest grants that had a lease.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HistoryBody<'a> {
    /// Up to 32 grants that have ended, oldest first.
    #[serde(borrow)]
    pub past: Vec<PastGrantBody<'a>>,
    /// The entry, or null if the name is free.
    #[serde(borrow)]
    pub current: Option<EntryBody<'a>>,
}

/// A grant of a name that has ended.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PastGrantBody<'a> {
    /// The owner that held the name.
    #[serde(borrow)]
    pub owner: Cow<'a, str>,
    /// The fencing token of the grant.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub token: NumberText<'a>,
    /// The time of the grant, by the clock of a server.
    #[cfg_attr(feature = "openapi", schema(format = "date-time"))]
    pub registered_at: String,
    /// The time at which the grant ended, by the clock of a server, which may be another one.
    #[cfg_attr(feature = "openapi", schema(format = "date-time"))]
    pub ended_at: String,
    /// Who ended the grant: its holder, the timer of its lease, or another client.
    pub cause: EndKind,
    /// The way in which the grant ended.
    pub reason: PastReason,
    /// The credential of the request that ended the grant, if there was one.
    pub credential: Option<Cow<'a, str>>,
}

impl<'a> From<&'a NameHistory> for HistoryBody<'a> {
    fn from(NameHistory { past, current }: &'a NameHistory) -> Self {
        let body = |grant: &'a PastGrant| PastGrantBody {
            owner: grant.owner.as_str().into(),
            token: (&grant.token).into(),
            registered_at: time(grant.since).to_string(),
            ended_at: time(grant.until).to_string(),
            cause: grant.cause.kind,
            reason: grant.reason,
            credential: grant.cause.credential.as_ref().map(|name| name.as_str().into()),
        };
        Self { past: past.iter().map(body).collect(), current: current.as_ref().map(Into::into) }
    }
}

impl TryFrom<HistoryBody<'_>> for NameHistory {
    type Error = DecodeError;

    fn try_from(body: HistoryBody) -> Result<Self, DecodeError> {
        let mut past = Vec::with_capacity(body.past.len());
        for grant in body.past {
            let credential = grant.credential.map(|name| name.parse()).transpose()?;
            past.push(PastGrant {
                owner: grant.owner.parse()?,
                token: grant.token.token(Mode::Cp)?,
                since: parse_time(&grant.registered_at)?,
                until: parse_time(&grant.ended_at)?,
                reason: grant.reason,
                cause: EndCause { kind: grant.cause, credential },
            });
        }
        Ok(Self { past, current: body.current.map(|entry| entry.entry(Mode::Cp)).transpose()? })
    }
}
