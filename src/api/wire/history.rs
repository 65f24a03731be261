//! The JSON of a name's history, and its conversion to and from the model.

use serde::{Deserialize, Serialize};

use super::body::EntryBody;
use super::error::DecodeError;
use super::json::{parse_time, time};
use crate::model::history::{EndCause, EndKind, NameHistory, PastGrant, PastReason};
use crate::model::ident::Mode;
use crate::model::token::Token;

/// The current entry of a name, and its latest grants that had a lease.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HistoryBody<'a> {
    /// Up to 32 grants that have ended, oldest first.
    pub past: Vec<PastGrantBody>,
    /// The entry, or null if the name is free or lingers.
    #[serde(borrow)]
    pub current: Option<EntryBody<'a>>,
    /// The entry, if its lease has ended and lingers. The name is then still taken.
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    pub lingering: Option<EntryBody<'a>>,
}

/// A grant of a name that has ended.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PastGrantBody {
    /// The name, in a description.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The owner that held the name.
    pub owner: String,
    /// The fencing token of the grant.
    pub token: String,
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
    pub credential: Option<String>,
}

impl From<&PastGrant> for PastGrantBody {
    fn from(grant: &PastGrant) -> Self {
        Self {
            name: None,
            owner: grant.owner.to_string(),
            token: grant.token.to_string(),
            registered_at: time(grant.since).to_string(),
            ended_at: time(grant.until).to_string(),
            cause: grant.cause.kind,
            reason: grant.reason,
            credential: grant.cause.credential.as_ref().map(ToString::to_string),
        }
    }
}

impl<'a> From<&'a NameHistory> for HistoryBody<'a> {
    fn from(NameHistory { past, current, lingering }: &'a NameHistory) -> Self {
        Self {
            past: past.iter().map(Into::into).collect(),
            current: current.as_ref().map(Into::into),
            lingering: lingering.as_ref().map(Into::into),
        }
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
                token: Token::parse(Mode::Cp, &grant.token)?,
                since: parse_time(&grant.registered_at)?,
                until: parse_time(&grant.ended_at)?,
                reason: grant.reason,
                cause: EndCause { kind: grant.cause, credential },
            });
        }
        let entry = |body: Option<EntryBody>| body.map(|it| it.entry(Mode::Cp)).transpose();
        Ok(Self { past, current: entry(body.current)?, lingering: entry(body.lingering)? })
    }
}
