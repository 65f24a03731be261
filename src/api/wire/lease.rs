//! The JSON bodies of leases, and their conversion to and from the model.
//!
//! A client creates a lease with a time to live (TTL), binds entries to it, and sends keep-alives.
//! If they stop for a TTL, the lease expires and its entries are deleted. The bodies come first,
//! and then the functions for each operation: creating, listing and inspecting leases, and keeping
//! them alive. The functions named `read_*` parse a response, and the other public ones write a
//! body.
//!
//! A keep-alive has two forms. The names of the bodies follow the tense: a request asks to *keep*
//! leases alive, and a response says that they were *kept* alive.
//!
//! | | one lease | many leases |
//! |---|---|---|
//! | request | [`KeepAliveBody`] | [`KeepAliveEachBody`] |
//! | response | [`KeptAliveBody`] | [`KeptAliveEachBody`] |
//!
//! [`KeepAliveResultBody`] is the exception. It is one item of a [`KeptAliveEachBody`], and holds
//! either the fields of a [`KeptAliveBody`] or an error. A new field of the response therefore
//! usually belongs in both types. Both are converted to and from [`KeepAliveReply`].

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::body::{EntryBody, entries};
use super::cluster::ConflictBody;
use super::error::DecodeError;
use super::json::{NumberText, bytes, is_false};
use super::outcome::code_rejection;
use super::status::Code;
use super::write::Problem;
use crate::model::ident::{IdentError, LeaseId, Mode, RecordId};
use crate::model::lease::{KeepAliveReply, LeaseInfo, LeaseStatus, LeaseTerms};
use crate::model::outcome::Rejection;
use crate::model::token::{Revision, Token};

/// The request to create a lease.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateLeaseBody {
    /// The TTL: the lease expires after this time without a keep-alive.
    #[cfg_attr(feature = "openapi", schema(minimum = 1_000, maximum = 86_400_000))]
    pub ttl_ms: u64,
    /// The lease id: 1 to 128 visible ASCII characters, never used before. Supplying an id makes
    /// the request idempotent. If it is omitted, the registry chooses one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<String>,
    /// `cp`: once the lease has ended, its names stay taken and its members hidden for this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(maximum = 86_400_000))]
    pub linger_ms: Option<u64>,
    /// `cp`: an owner of up to 128 bytes, which then gets the names with their metadata and without
    /// a lease. If a name's owner begins with the lease's id, this replaces only that part.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub heir: Option<String>,
}

/// A lease.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LeaseBody {
    /// The lease id, chosen by the client or by the registry.
    pub lease: String,
    /// The TTL: the lease expires after this time without a keep-alive.
    pub ttl_ms: u64,
    /// The time until the lease expires unless it is kept alive, measured from when the request was
    /// sent.
    pub expires_in_ms: u64,
}

/// One page of live leases in byte order of their ids.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LeasesBody<'a> {
    /// The leases of this page, without their entries.
    #[serde(borrow)]
    pub leases: Vec<LeaseInfoBody<'a>>,
    /// The `after=` of the next page; null at the end.
    pub next: Option<Cow<'a, str>>,
    /// The revision of the state that this page reflects.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub revision: NumberText<'a>,
}

/// A summary of a live lease, as used in lists.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LeaseInfoBody<'a> {
    /// The lease id, chosen by the client or by the registry.
    #[serde(borrow)]
    pub lease: Cow<'a, str>,
    /// The TTL: the lease expires after this time without a keep-alive.
    pub ttl_ms: u64,
    /// The credential that created the lease, if the server requires one.
    pub credential: Option<Cow<'a, str>>,
    /// `cp`: true if the holder was asked to yield, so that nothing renews the lease again.
    #[serde(default, skip_serializing_if = "is_false")]
    pub yielded: bool,
    /// `cp`: if the lease has ended and lingers, about how long it still does so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lingers_ms: Option<u64>,
}

/// A live lease with its entries.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LeaseStatusBody<'a> {
    /// The lease id, chosen by the client or by the registry.
    #[serde(borrow)]
    pub lease: Cow<'a, str>,
    /// The TTL: the lease expires after this time without a keep-alive.
    pub ttl_ms: u64,
    /// The credential that created the lease, if the server requires one.
    pub credential: Option<Cow<'a, str>>,
    /// `cp`: true if the holder was asked to yield, so that nothing renews the lease again.
    #[serde(default, skip_serializing_if = "is_false")]
    pub yielded: bool,
    /// `cp`: if the lease has ended and lingers, about how long it still does so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lingers_ms: Option<u64>,
    /// The time until the lease expires unless it is kept alive. In `ap` it is exact only on the
    /// server that received the last keep-alive. A server that has received none reports an upper
    /// bound.
    pub expires_in_ms: u64,
    /// One page of the entries bound to the lease: names first, then memberships.
    #[serde(borrow)]
    pub entries: Vec<EntryBody<'a>>,
    /// The `after=` of the next page; null at the end.
    pub next: Option<Cow<'a, str>>,
    /// The revision of the state that this page reflects.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub revision: NumberText<'a>,
}

/// The optional body of a keep-alive request.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct KeepAliveBody {
    /// Up to 1,000 fencing tokens that the client believes the lease holds. The response lists
    /// those that the lease does not hold.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(max_items = 1_000))]
    pub tokens: Vec<String>,
    /// `ap`: ids of conflict records that the owner has seen and that need not be sent again. At
    /// most 1,000.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(max_items = 1_000))]
    pub seen: Vec<String>,
}

/// The request to keep many leases alive.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct KeepAliveEachBody {
    /// 1 to 1,000 lease ids.
    #[cfg_attr(feature = "openapi", schema(min_items = 1, max_items = 1_000))]
    pub leases: Vec<String>,
    /// Ids of conflict records that their owners have seen. At most 1,000.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(max_items = 1_000))]
    pub seen: Vec<String>,
}

/// A lease that was kept alive.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeptAliveBody {
    /// The time until the lease expires unless it is kept alive again, measured from when the
    /// request was sent.
    pub expires_in_ms: u64,
    /// The digest of the fencing tokens that the lease holds: the XOR of the first 8 bytes of the
    /// SHA-256 of each token, as 16 hexadecimal digits. If it differs from your own digest, send
    /// your `tokens` to find out which are missing.
    pub digest: String,
    /// `ap`: the same kind of digest, of the `revision` of each of those entries. If it differs
    /// from the digest of the revisions that your last writes returned, write the metadata again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub meta_digest: Option<String>,
    /// The `tokens` of the request that the lease no longer holds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ended: Vec<String>,
    /// `ap`: the `tokens` of the request whose entries are neither visible on this server nor known
    /// to have been deleted. Register those entries again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unconfirmed: Vec<String>,
    /// `ap`: the conflicts that the lease has lost. Each is repeated until a keep-alive lists it as
    /// `seen`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost: Vec<ConflictBody>,
}

/// The results for many leases, in the order of the request.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeptAliveEachBody {
    /// One result for each lease. Each lease succeeds or fails separately.
    pub results: Vec<KeepAliveResultBody>,
}

/// The result for one lease.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeepAliveResultBody {
    /// The lease id from the request.
    pub lease: String,
    /// The status that an individual keep-alive for this lease would return: 200, 403, 404 or 410.
    pub status: u16,
    /// The time until the lease expires. Present with status 200.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_in_ms: Option<u64>,
    /// The digest of the lease's fencing tokens. Present with status 200.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<String>,
    /// `ap`: the digest of the revisions of the lease's entries. Present with status 200.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub meta_digest: Option<String>,
    /// The conflicts that the lease has lost. Present with status 200, if there are any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost: Vec<ConflictBody>,
    /// The error code. Present unless the status is 200.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// A summary of the error. Present unless the status is 200.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub title: Option<String>,
    /// True if a retry may succeed. Present unless the status is 200.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retryable: Option<bool>,
    /// With status 410: true if the holder was asked to yield, and the lease still has its entries.
    #[serde(default, skip_serializing_if = "is_false")]
    pub yielded: bool,
}

/// The result of keeping one lease alive: the registry either renews the lease or rejects it.
type KeepAliveResult = Result<KeepAliveReply, Rejection>;

/// Writes the request to create a lease.
pub fn create(lease: Option<&LeaseId>, ttl_ms: u64, terms: Option<&LeaseTerms>) -> Vec<u8> {
    let body = CreateLeaseBody {
        ttl_ms,
        lease: lease.map(LeaseId::to_string),
        linger_ms: terms.map(|terms| terms.linger_ms),
        heir: terms.and_then(|terms| Some(terms.heir.as_ref()?.to_string())),
    };
    bytes(64, &body)
}

/// Writes the response to the creation of a lease.
pub fn created(lease: &LeaseId, ttl_ms: u64, expires_in_ms: u64) -> Vec<u8> {
    bytes(128, &LeaseBody { lease: lease.to_string(), ttl_ms, expires_in_ms })
}

/// Writes one page of leases.
pub fn list(leases: &[LeaseInfo], next: Option<&str>, revision: &Revision) -> Vec<u8> {
    let infos = leases.iter().map(|info| LeaseInfoBody {
        lease: info.lease.as_str().into(),
        ttl_ms: info.ttl_ms,
        credential: info.credential.as_ref().map(|name| name.as_str().into()),
        yielded: info.yielded,
        lingers_ms: info.lingers_ms,
    });
    let page = LeasesBody {
        leases: infos.collect(),
        next: next.map(Into::into),
        revision: revision.into(),
    };
    bytes(96 * (1 + leases.len()), &page)
}

/// Writes a lease with a page of its entries.
pub fn status(status: &LeaseStatus, revision: &Revision) -> Vec<u8> {
    let body = LeaseStatusBody {
        lease: status.info.lease.as_str().into(),
        ttl_ms: status.info.ttl_ms,
        credential: status.info.credential.as_ref().map(|name| name.as_str().into()),
        yielded: status.info.yielded,
        lingers_ms: status.info.lingers_ms,
        expires_in_ms: status.expires_in_ms,
        entries: status.entries.iter().map(EntryBody::from).collect(),
        next: status.next.as_deref().map(Into::into),
        revision: revision.into(),
    };
    bytes(256 * (1 + status.entries.len()), &body)
}

/// Reads one page of leases, and where the next page begins.
pub fn read_list(body: &[u8]) -> Result<(Vec<LeaseInfo>, Option<String>), DecodeError> {
    let LeasesBody { leases, next, .. } = serde_json::from_slice(body)?;
    let leases = leases.into_iter().map(parse_info);
    Ok((leases.collect::<Result<_, _>>()?, next.map(Into::into)))
}

/// Reads a lease with a page of its entries.
pub fn read_status(mode: Mode, body: &[u8]) -> Result<LeaseStatus, DecodeError> {
    let body: LeaseStatusBody = serde_json::from_slice(body)?;
    let LeaseStatusBody { lease, ttl_ms, credential, yielded, lingers_ms, .. } = body;
    Ok(LeaseStatus {
        info: parse_info(LeaseInfoBody { lease, ttl_ms, credential, yielded, lingers_ms })?,
        expires_in_ms: body.expires_in_ms,
        entries: entries(mode, &body.entries)?,
        next: body.next.map(Into::into),
    })
}

fn parse_info(body: LeaseInfoBody) -> Result<LeaseInfo, DecodeError> {
    Ok(LeaseInfo {
        lease: body.lease.parse()?,
        ttl_ms: body.ttl_ms,
        credential: body.credential.map(|name| name.parse()).transpose()?,
        yielded: body.yielded,
        lingers_ms: body.lingers_ms,
    })
}

/// Writes the request to keep one lease alive.
pub fn keep_alive(tokens: &[Token], seen: &[RecordId]) -> Vec<u8> {
    // The body is optional.
    if tokens.is_empty() && seen.is_empty() {
        return Vec::new();
    }

    let body = KeepAliveBody { tokens: to_strings(tokens), seen: to_strings(seen) };
    bytes(64 * (1 + tokens.len() + seen.len()), &body)
}

/// Writes the request to keep many leases alive.
pub fn keep_alive_each(leases: &[LeaseId], seen: &[RecordId]) -> Vec<u8> {
    let body = KeepAliveEachBody { leases: to_strings(leases), seen: to_strings(seen) };
    bytes(48 * (1 + leases.len() + seen.len()), &body)
}

fn to_strings(ids: &[impl ToString]) -> Vec<String> {
    ids.iter().map(ToString::to_string).collect()
}

/// Writes the response to a keep-alive.
pub fn kept_alive(kept: &KeepAliveReply) -> Vec<u8> {
    let body = KeptAliveBody {
        expires_in_ms: kept.expires_in_ms,
        digest: kept.digest.to_string(),
        meta_digest: kept.meta_digest.map(|digest| digest.to_string()),
        ended: to_strings(&kept.ended),
        unconfirmed: to_strings(&kept.unconfirmed),
        lost: kept.lost.iter().map(ConflictBody::of).collect(),
    };
    bytes(96, &body)
}

/// Writes the response to a keep-alive of many leases. The results are in the order of the leases.
pub fn kept_alive_each(mode: Mode, leases: &[LeaseId], results: &[KeepAliveResult]) -> Vec<u8> {
    let results = leases
        .iter()
        .zip(results)
        .map(|(lease, result)| KeepAliveResultBody::from_result(mode, lease, result));
    bytes(96 * (1 + leases.len()), &KeptAliveEachBody { results: results.collect() })
}

impl KeepAliveResultBody {
    fn from_result(mode: Mode, lease: &LeaseId, result: &KeepAliveResult) -> Self {
        let lease = lease.to_string();
        match result {
            Ok(kept) => Self {
                lease,
                status: 200,
                expires_in_ms: Some(kept.expires_in_ms),
                digest: Some(kept.digest.to_string()),
                meta_digest: kept.meta_digest.map(|digest| digest.to_string()),
                lost: kept.lost.iter().map(ConflictBody::of).collect(),
                ..Self::default()
            },
            Err(rejection) => {
                let problem = Problem::rejected(rejection, None).of_mode(mode);
                let row = problem.code.row();
                Self {
                    lease,
                    status: row.status,
                    code: Some(row.text.to_owned()),
                    title: Some(row.title.to_owned()),
                    retryable: Some(problem.retryable),
                    yielded: problem.yielded,
                    ..Self::default()
                }
            }
        }
    }

    /// Converts this body back to the result for its lease.
    fn into_result(self, mode: Mode) -> Result<KeepAliveResult, DecodeError> {
        let Self { status, expires_in_ms, digest, meta_digest, lost, code, yielded, .. } = self;

        // A request for many leases has no `tokens`, so none can be ended or unconfirmed.
        if let (200, Some(expires_in_ms), Some(digest)) = (status, expires_in_ms, digest) {
            let kept = KeptAliveBody {
                expires_in_ms,
                digest,
                meta_digest,
                ended: Vec::new(),
                unconfirmed: Vec::new(),
                lost,
            };
            return Ok(Ok(kept.into_reply(mode)?));
        }

        // Any other result must be a rejection by the registry.
        let Some(code) = code else { return Err(DecodeError::Status(status)) };
        let code = Code::parse(&code).ok_or(DecodeError::Code(code))?;
        match code_rejection(code, None, None, None, yielded)? {
            Some(rejection) => Ok(Err(rejection)),
            None => Err(DecodeError::Status(status)),
        }
    }
}

impl KeptAliveBody {
    fn into_reply(self, mode: Mode) -> Result<KeepAliveReply, DecodeError> {
        let lost = self.lost.into_iter().map(|conflict| conflict.record(mode));
        Ok(KeepAliveReply {
            expires_in_ms: self.expires_in_ms,
            digest: self.digest.parse()?,
            meta_digest: self.meta_digest.map(|digest| digest.parse()).transpose()?,
            ended: parse_tokens(mode, &self.ended)?,
            unconfirmed: parse_tokens(mode, &self.unconfirmed)?,
            lost: lost.collect::<Result<_, _>>()?,
        })
    }
}

fn parse_tokens(mode: Mode, texts: &[String]) -> Result<Vec<Token>, IdentError> {
    texts.iter().map(|text| Token::parse(mode, text)).collect()
}

/// Reads the response to a keep-alive.
pub fn read_kept_alive(mode: Mode, body: &[u8]) -> Result<KeepAliveReply, DecodeError> {
    serde_json::from_slice::<KeptAliveBody>(body)?.into_reply(mode)
}

/// Reads the response to a keep-alive of these leases.
pub fn read_kept_alive_each(
    mode: Mode,
    leases: &[LeaseId],
    body: &[u8],
) -> Result<Vec<KeepAliveResult>, DecodeError> {
    let KeptAliveEachBody { results } = serde_json::from_slice(body)?;

    // The caller matches results to leases by position, so the ids must agree with the request.
    let result_ids = results.iter().map(|result| result.lease.as_str());
    if !result_ids.eq(leases.iter().map(LeaseId::as_str)) {
        return Err(DecodeError::Count { wanted: leases.len(), found: results.len() });
    }

    results.into_iter().map(|result| result.into_result(mode)).collect()
}
