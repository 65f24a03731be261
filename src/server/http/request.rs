//! Parses a request: parameters, conditions, options and the body.

use std::borrow::Cow;
use std::fmt::Display;
use std::str::FromStr;
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use axum::http::header::{HeaderMap, HeaderName, IF_MATCH, IF_NONE_MATCH};
use axum::http::{Method, Uri};
use http_body_util::{BodyExt, Limited};
use hyper::body::Body as _;
use quorate_api::path::{unquote, unquote_parameter};
use quorate_api::{Condition, Consistency, IdentError, LeaseId, META_LEN_MAX, Meta, Mode, Revision, Token};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use tokio::time::{timeout, timeout_at};

use super::admission::{Permit, Resource};
use super::auth::Principal;
use super::response::Rejection;
use crate::registry::{CommandOptions, QueryOptions};

/// The time that a call has unless it asks for another.
const TIMEOUT_DEFAULT: Duration = Duration::from_millis(2_000);
const TIMEOUT_MAX: Duration = Duration::from_millis(30_000);
/// More nodes than any cluster has.
const NODES_MAX: u64 = 1_000;
/// The longest body, in bytes.
const BODY_LEN_MAX: usize = 1 << 20;
/// The part of a refused body that is read and dropped, and the time for it. If a connection is
/// closed with unread bytes, its peer gets a reset instead of the answer (RFC 9112, 9.6).
const DISCARD_LEN_MAX: usize = 4 << 20;
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);

/// An admitted request, with its caller and its share of this node's resources.
pub(super) struct HttpRequest {
    pub method: Method,
    pub uri: Uri,
    pub headers: HeaderMap,
    pub body: Body,
    pub caller: Principal,
    pub permit: Permit,
}

impl HttpRequest {
    /// Parses a segment of the path, counted from its end: 0 is the last one.
    pub fn segment<T: FromStr<Err = IdentError>>(&self, from_end: usize) -> Result<T, Rejection> {
        let quoted = self.uri.path().rsplit('/').nth(from_end).unwrap_or_default();
        let text = unquote(quoted).map_err(|why| Rejection::malformed(format!("the path cannot be read: {why}")))?;
        text.parse().map_err(Rejection::ident)
    }

    /// Returns the deadline of a call that has no parameter but `timeout_ms`.
    pub fn deadline(&self) -> Result<Instant, Rejection> {
        Params::parse(self.uri.query(), &["timeout_ms"])?.deadline(Instant::now())
    }

    /// Refuses `If-Match` and `If-None-Match`, which only registrations know. To ignore them would
    /// do what the caller meant to prevent.
    pub fn refuse_conditions(&self) -> Result<(), Rejection> {
        for name in [IF_MATCH, IF_NONE_MATCH] {
            if self.headers.contains_key(&name) {
                return Err(Rejection::malformed(format!("{name} has no meaning here; a grant is named by token=")));
            }
        }
        Ok(())
    }
}

/// The query parameters of a request. Unknown and repeated ones are refused, not ignored.
pub(super) struct Params<'q> {
    given: Vec<(&'static str, Cow<'q, str>)>,
}

impl<'q> Params<'q> {
    /// Parses a query string in which each known parameter may be given once.
    pub fn parse(query: Option<&'q str>, known: &[&'static str]) -> Result<Self, Rejection> {
        Self::parse_repeated(query, known, &[])
    }

    /// Parses a query string in which some parameters may be repeated.
    pub fn parse_repeated(
        query: Option<&'q str>,
        once: &[&'static str],
        repeated: &[&'static str],
    ) -> Result<Self, Rejection> {
        let mut given: Vec<(&'static str, Cow<'q, str>)> = Vec::new();
        for pair in query.unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let unreadable = |why| Rejection::malformed(format!("the parameter {name:?} cannot be read: {why}"));
            let name = unquote_parameter(name).map_err(unreadable)?;
            let Some(known) = once.iter().chain(repeated).find(|known| **known == name) else {
                let known = [once, repeated].concat().join(", ");
                return Err(Rejection::malformed(format!("there is no parameter {name:?} here; there are: {known}")));
            };
            let value = unquote_parameter(value).map_err(unreadable)?;
            if !repeated.contains(known) && given.iter().any(|(earlier, _)| earlier == known) {
                return Err(Rejection::malformed(format!("the parameter {known:?} is given twice")));
            }
            given.push((known, value));
        }
        Ok(Self { given })
    }

    /// Removes and returns a parameter.
    pub fn take(&mut self, name: &'static str) -> Option<Cow<'q, str>> {
        let at = self.given.iter().position(|(given, _)| *given == name)?;
        Some(self.given.swap_remove(at).1)
    }

    /// Removes and returns all values of a repeated parameter, in order.
    pub fn take_all(&mut self, name: &'static str) -> Vec<String> {
        self.given.extract_if(.., |(given, _)| *given == name).map(|(_, value)| value.into_owned()).collect()
    }

    /// Removes and parses a parameter.
    pub fn parsed<T, E: Display>(
        &mut self,
        name: &'static str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Result<Option<T>, Rejection> {
        self.take(name)
            .map(|text| parse(&text).map_err(|why| Rejection::malformed(format!("{name}={text}: {why}"))))
            .transpose()
    }

    /// Removes and parses a whole number within bounds.
    pub fn number(&mut self, name: &'static str, min: u64, max: u64) -> Result<Option<u64>, Rejection> {
        self.parsed(name, |text| match text.parse::<u64>() {
            Ok(number) if (min..=max).contains(&number) && text.bytes().all(|b| b.is_ascii_digit()) => Ok(number),
            _ => Err(format!("it has to be a whole number from {min} to {max}")),
        })
    }

    /// Removes and parses `true` or `false`, which is the default.
    pub fn flag(&mut self, name: &'static str) -> Result<bool, Rejection> {
        match self.take(name).as_deref() {
            None | Some("false") => Ok(false),
            Some("true") => Ok(true),
            Some(_) => Err(Rejection::malformed(format!("{name}= is true or false"))),
        }
    }

    /// Returns the deadline of a call that arrived at this time.
    pub fn deadline(&mut self, arrived: Instant) -> Result<Instant, Rejection> {
        let timeout = self.number("timeout_ms", 1, TIMEOUT_MAX.as_millis() as u64)?;
        Ok(arrived + timeout.map_or(TIMEOUT_DEFAULT, Duration::from_millis))
    }

    /// Reads the options of a command: `timeout_ms`, `forward` (`cp`), `w` (`ap`).
    pub fn command_options(&mut self, mode: Mode, arrived: Instant) -> Result<CommandOptions, Rejection> {
        let acks = self.number("w", 1, NODES_MAX)?;
        if acks.is_some() && mode == Mode::Cp {
            return Err(Rejection::malformed("w= belongs to ap: cp always waits for a majority"));
        }
        Ok(CommandOptions {
            deadline: self.deadline(arrived)?,
            forward: self.forward(mode)?,
            acks: acks.map_or(1, |acks| acks as usize),
            by: None,
        })
    }

    /// Reads the options of a query: `timeout_ms`, `consistency` with `r` (`ap`), `forward` (`cp`),
    /// `min_revision`, `include` (`ap`).
    pub fn query_options(&mut self, mode: Mode, arrived: Instant) -> Result<QueryOptions, Rejection> {
        Ok(QueryOptions {
            deadline: self.deadline(arrived)?,
            consistency: self.consistency(mode)?,
            forward: self.forward(mode)?,
            min_revision: self.parsed("min_revision", |text| Revision::parse(mode, text))?,
            include_hidden: self.include_hidden(mode)?,
        })
    }

    fn include_hidden(&mut self, mode: Mode) -> Result<bool, Rejection> {
        match (mode, self.take("include").as_deref()) {
            (_, None) => Ok(false),
            (Mode::Ap, Some("hidden")) => Ok(true),
            (Mode::Ap, Some(_)) => Err(Rejection::malformed("include= can only be hidden")),
            (Mode::Cp, Some(_)) => Err(Rejection::malformed("include= belongs to ap: cp hides nothing")),
        }
    }

    fn consistency(&mut self, mode: Mode) -> Result<Consistency, Rejection> {
        let level = self.take("consistency");
        let nodes = self.number("r", 1, NODES_MAX)?.map(|nodes| nodes as usize);
        match (mode, level.as_deref(), nodes) {
            (_, None, None) => Ok(Consistency::default_of(mode)),
            (Mode::Cp, Some("linearizable"), None) => Ok(Consistency::Linearizable),
            (Mode::Cp, Some("stale"), None) => Ok(Consistency::Stale),
            (Mode::Ap, Some("local"), None) => Ok(Consistency::Local),
            (Mode::Ap, Some("quorum"), Some(nodes)) => Ok(Consistency::Quorum(nodes)),
            (Mode::Cp, _, Some(_)) => Err(Rejection::malformed("r= belongs to ap")),
            (Mode::Ap, Some("quorum"), None) => {
                Err(Rejection::malformed("consistency=quorum needs r=, the number of nodes to ask"))
            }
            (Mode::Ap, None | Some("local"), Some(_)) => Err(Rejection::malformed("r= needs consistency=quorum")),
            (Mode::Cp, Some("leader"), None) => Err(Rejection::malformed(
                "consistency=leader was removed: leave the parameter out, a linearizable read is as fast",
            )),
            (Mode::Cp, Some(_), None) => {
                Err(Rejection::malformed("cp has consistency=linearizable and consistency=stale"))
            }
            (Mode::Ap, Some(_), _) => {
                Err(Rejection::malformed("ap has consistency=local, and consistency=quorum with r="))
            }
        }
    }

    /// Returns whether this node may forward the call to the leader.
    fn forward(&mut self, mode: Mode) -> Result<bool, Rejection> {
        match (mode, self.take("forward").as_deref()) {
            (_, None) => Ok(true),
            (Mode::Cp, Some("redirect")) => Ok(false),
            (Mode::Cp, Some(_)) => Err(Rejection::malformed("forward= can only be redirect")),
            (Mode::Ap, Some(_)) => Err(Rejection::malformed("forward= belongs to cp: ap never passes a call on")),
        }
    }

    /// Reads the condition of a registration. There is one at most: `takeover`, `token`, `If-Match`
    /// or `If-None-Match`.
    pub fn condition(&mut self, mode: Mode, headers: &HeaderMap) -> Result<Condition, Rejection> {
        let takeover = self.flag("takeover")?.then_some(Condition::Takeover);
        let token = self.parsed("token", |text| Token::parse(mode, text))?.map(Condition::Token);
        let unchanged = single_header(headers, &IF_MATCH)?.map(|tag| if_match(mode, tag)).transpose()?;
        let absent = single_header(headers, &IF_NONE_MATCH)?.map(if_none_match).transpose()?;
        let mut conditions = [takeover, token, unchanged, absent].into_iter().flatten();
        match (conditions.next(), conditions.next()) {
            (None, _) => Ok(Condition::Free),
            (Some(condition), None) => Ok(condition),
            (Some(_), Some(_)) => {
                Err(Rejection::malformed("takeover, token, If-Match and If-None-Match exclude one another"))
            }
        }
    }
}

fn single_header<'h>(headers: &'h HeaderMap, name: &HeaderName) -> Result<Option<&'h str>, Rejection> {
    let mut values = headers.get_all(name).iter();
    let value = values.next().map(|value| value.to_str().map(str::trim));
    match (value, values.next()) {
        (None, _) => Ok(None),
        (Some(Ok(text)), None) => Ok(Some(text)),
        (Some(Err(_)), None) => Err(Rejection::malformed(format!("{name} is not visible ASCII"))),
        (Some(_), Some(_)) => Err(Rejection::malformed(format!("{name} is given twice"))),
    }
}

fn if_match(mode: Mode, tag: &str) -> Result<Condition, Rejection> {
    if tag == "*" {
        return Ok(Condition::Present);
    }
    let revision = tag
        .strip_prefix('"')
        .and_then(|rest| rest.strip_suffix('"'))
        .filter(|revision| !revision.contains('"'))
        .ok_or_else(|| Rejection::malformed("If-Match takes * or one strong ETag: a revision in double quotes"))?;
    let revision =
        Revision::parse(mode, revision).map_err(|why| Rejection::malformed(format!("If-Match: {tag}: {why}")))?;
    Ok(Condition::Unchanged(revision))
}

fn if_none_match(tag: &str) -> Result<Condition, Rejection> {
    match tag {
        "*" => Ok(Condition::Absent),
        _ => Err(Rejection::malformed("If-None-Match takes * alone")),
    }
}

/// Reads the whole body. Its bytes count against the permit as they arrive, until the request ends.
pub(super) async fn read_body(body: &mut Body, permit: &Permit, deadline: Instant) -> Result<Bytes, Rejection> {
    if body.size_hint().lower() > BODY_LEN_MAX as u64 {
        return Err(refuse_body(body, too_large()).await);
    }
    match timeout_at(deadline.into(), collect_body(body, permit)).await {
        Ok(Ok(whole)) => Ok(whole),
        Ok(Err(rejection)) => Err(refuse_body(body, rejection).await),
        Err(_) => Err(Rejection::body_late()),
    }
}

async fn collect_body(body: &mut Body, permit: &Permit) -> Result<Bytes, Rejection> {
    let mut whole = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Rejection::malformed(format!("the body broke off: {error}")))?;
        let Ok(data) = frame.into_data() else { continue };
        if whole.len() + data.len() > BODY_LEN_MAX {
            return Err(too_large());
        }
        permit.take_or_refuse(Resource::BodyBytes, data.len())?;
        // Most bodies arrive in one piece, which is not copied.
        if whole.is_empty() && body.is_end_stream() {
            return Ok(data);
        }
        whole.extend_from_slice(&data);
    }
    Ok(whole.into())
}

fn too_large() -> Rejection {
    Rejection::too_large("a body may have 1 MiB at most")
}

/// Discards the rest of a body, then returns the reason for which the request is refused.
pub(super) async fn refuse_body(body: &mut Body, rejection: Rejection) -> Rejection {
    discard_body(body).await;
    rejection
}

/// Reads and drops a body, within limits of length and time.
pub(super) async fn discard_body<B>(body: &mut B)
where
    B: hyper::body::Body + Unpin,
    B::Error: Into<axum::BoxError>,
{
    if body.size_hint().lower() <= DISCARD_LEN_MAX as u64 {
        let mut rest = Limited::new(body, DISCARD_LEN_MAX);
        let discarding = timeout(DISCARD_TIMEOUT, async { while let Some(Ok(_)) = rest.frame().await {} });
        // Boxed, or every request would carry the space for a future that few need.
        let _ = Box::pin(discarding).await;
    }
}

/// Parses a body that has to be a JSON object, whatever its Content-Type says.
pub(super) fn parse_json<'b, T: Deserialize<'b>>(body: &'b [u8]) -> Result<T, Rejection> {
    if body.is_empty() {
        return Err(Rejection::malformed("the body is empty: expected a JSON object"));
    }
    // Serde would also read a struct from an array of its fields.
    let is_object = body.iter().find(|byte| !byte.is_ascii_whitespace()) == Some(&b'{');
    let shape = match serde_json::from_slice(body) {
        Ok(value) if is_object => return Ok(value),
        Err(error) if is_object => error.to_string(),
        Ok(_) | Err(_) => "expected a JSON object".to_owned(),
    };
    // Serde stops at the first wrong field; what follows may not even be JSON.
    if std::str::from_utf8(body).is_err() {
        return Err(Rejection::malformed("the body is not UTF-8"));
    }
    match serde_json::from_slice::<IgnoredAny>(body) {
        Ok(_) => Err(Rejection::wrong_shape(shape)),
        Err(error) => Err(Rejection::malformed(format!("the body is not JSON: {error}"))),
    }
}

/// Parses a `meta` field. The default is an empty object.
pub(super) fn parse_meta(raw: Option<&RawValue>) -> Result<Meta, Rejection> {
    let Some(raw) = raw else { return Ok(Meta::empty()) };
    if raw.get().len() > META_LEN_MAX {
        return Err(Rejection::too_large("a meta may have 16 KiB at most"));
    }
    raw.get().parse().map_err(|why: IdentError| Rejection::wrong_shape(why.to_string()))
}

/// Parses a `lease` field.
pub(super) fn parse_lease(text: Option<String>) -> Result<Option<LeaseId>, Rejection> {
    text.map(|text| text.parse().map_err(Rejection::ident)).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_read_once_and_unquoted() {
        let mut params = Params::parse(Some("prefix=a%2Fb+c&limit=7&&"), &["limit", "prefix"]).ok().unwrap();
        assert_eq!(params.take("prefix").as_deref(), Some("a/b c"));
        assert_eq!(params.take("prefix"), None);
        assert_eq!(params.number("limit", 1, 7).ok().unwrap(), Some(7));
    }

    #[test]
    fn unknown_repeated_and_unreadable_parameters_are_refused() {
        for query in ["x=1", "limit=1&limit=1", "limit=%zz", "%6Cimit=1&limit=2", "Limit=1"] {
            assert!(Params::parse(Some(query), &["limit"]).is_err(), "{query}");
        }
        for number in ["", "0", "8", "+1", "-1", "1.0", "99999999999999999999"] {
            let query = format!("limit={}", number.replace('+', "%2B"));
            let mut params = Params::parse(Some(&query), &["limit"]).ok().unwrap();
            assert!(params.number("limit", 1, 7).is_err(), "{query}");
        }
    }
}
