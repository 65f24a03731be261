//! Declares the parameters of routes, and parses query strings.
//!
//! A route lists its [`Param`]s once. Both the parser and `/openapi.json` use that list, so they
//! cannot disagree. This file also has the parameters that several routes share.
//!
//! A query string is read in two steps. [`Params::parse`] splits and decodes it, and rejects
//! unknown or repeated names. The handler then takes out one value after another, which checks its
//! type:
//!
//! ```text
//! ?limit=10&timeout_ms=500    limit() is 10, and deadline() is in 500 ms
//! ?limt=10                    parse() fails, and lists the accepted names
//! ?limit=ten                  parse() succeeds, and limit() fails
//! ```

use std::borrow::Cow;
use std::fmt::Display;
use std::time::Duration;

use quorate_api::path::unquote_parameter;
use quorate_api::{
    Consistency, IDENT_LEN_MAX, Mode, PAGE_LIMIT_DEFAULT, PAGE_LIMIT_MAX, Page, Position, Token,
};
use quorate_table::ActionOptions;
use tokio::time::Instant;

use super::request_error::RequestError;
use crate::registry::QueryOptions;
use crate::service::WriteOptions;

/// A parameter in the path, the query or the headers of a request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Param {
    pub name: &'static str,
    pub location: Location,
    pub kind: Kind,
    pub description: &'static str,
}

/// The part of a request that carries a parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Location {
    Path,
    Query,
    Header,
}

/// The values that a parameter takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Text,
    /// A text that may be given any number of times.
    Repeated,
    /// A name or an id, of 1 to `len_max` bytes.
    Ident {
        len_max: usize,
    },
    /// A positive integer. `u64::MAX` means no limit.
    Number {
        max: u64,
    },
    /// `true` or `false`.
    Flag,
    OneOf(&'static [&'static str]),
}

impl Param {
    pub const fn path(name: &'static str, kind: Kind, description: &'static str) -> Self {
        Self { name, location: Location::Path, kind, description }
    }

    pub const fn query(name: &'static str, kind: Kind, description: &'static str) -> Self {
        Self { name, location: Location::Query, kind, description }
    }

    pub const fn header(name: &'static str, description: &'static str) -> Self {
        Self { name, location: Location::Header, kind: Kind::Text, description }
    }

    /// Returns the same parameter with a route-specific description.
    pub const fn with_description(self, description: &'static str) -> Self {
        Self { description, ..self }
    }
}

/// The default request timeout.
const TIMEOUT_DEFAULT: Duration = Duration::from_millis(2_000);

/// A number of nodes. The limit exceeds the size of any cluster.
const NODE_COUNT: Kind = Kind::Number { max: 1_000 };

/// The values of a name, a group, a member or an owner.
pub const IDENT: Kind = Kind::Ident { len_max: IDENT_LEN_MAX };

const KEY_RULES: &str =
    "1 to 512 bytes without control characters, percent-encoded; not `.` or `..`.";

pub const NAME: Param = Param::path("name", IDENT, KEY_RULES);
pub const GROUP: Param = Param::path("group", IDENT, KEY_RULES);
pub const MEMBER: Param = Param::path("member", IDENT, KEY_RULES);

pub const TOKEN: Param =
    Param::query("token", Kind::Text, "Fail with 412 unless this fencing token is current.");

pub const PREFIX: Param =
    Param::query("prefix", Kind::Text, "Only items that begin with this prefix.");

pub const LIMIT: Param = Param::query(
    "limit",
    Kind::Number { max: PAGE_LIMIT_MAX as u64 },
    "Entries per page, 100 by default. A page also ends after 1 MiB of metadata.",
);

pub const AFTER: Param =
    Param::query("after", Kind::Text, "The cursor: `next` from the previous page.");

pub const TIMEOUT: Param = Param::query(
    "timeout_ms",
    Kind::Number { max: 30_000 },
    "The request's timeout in milliseconds, 2,000 by default.",
);

pub const FORWARD: Param = Param::query(
    "forward",
    Kind::OneOf(&["redirect"]),
    "`cp`: with `redirect`, respond with 307 and the leader's URL instead of forwarding the \
     request.",
);

pub const MIN_REVISION: Param =
    Param::query("min_revision", Kind::Text, "Wait until this server has applied that revision.");

const ACKS: Param = Param::query(
    "w",
    NODE_COUNT,
    "`ap`: wait until this many servers have the write, 1 by default. If fewer confirm it, the \
     outcome is unknown.",
);

pub const RESERVE: Param = Param::query(
    "reserve",
    Kind::Flag,
    "`ap`: `false` grants a free name without asking its arbiter, which saves a round trip. Use it \
     only for a name that no other client can want.",
);

pub const KEEP_META: Param = Param::query(
    "keep_meta",
    Kind::Flag,
    "`cp`: if this owner or member already has the entry, keep its metadata, and ignore `meta`.",
);

pub const EDIT: Param = Param::query(
    "edit",
    IDENT,
    "`cp`: write names as values with this stem. Their owner is `STEM:DIGEST`, or `LEASE:DIGEST` \
     while they are locked. Any other name is left alone.",
);

pub const JOINS_HIDDEN: Param = Param::query(
    "hidden",
    Kind::Flag,
    "`cp`: join as a hidden member, which only reads with `Quorate-Hidden` return.",
);

pub const HIDDEN: Param = Param::header(
    quorate_api::header::HIDDEN,
    "`cp`: with true, also return hidden members, and the status of a lease that lingers.",
);

pub const LARGE_META: Param = Param::header(
    quorate_api::header::LARGE_META,
    "`cp`: true or false: whether to accept or return metadata above 16 KiB. By default, only a \
     lookup returns it.",
);

const CONSISTENCY: Param = Param::query(
    "consistency",
    Kind::OneOf(&["linearizable", "stale", "local", "quorum"]),
    "`cp`: `linearizable` (the default), `stale`. `ap`: `local` (the default), `quorum`.",
);

const READ_NODES: Param = Param::query(
    "r",
    NODE_COUNT,
    "`ap`, with `consistency=quorum`: catch up first, so that the response includes all writes \
     known to this many servers.",
);

const INCLUDE: Param = Param::query(
    "include",
    Kind::OneOf(&["hidden"]),
    "`ap`: `hidden` also lists entries whose lease is tracked only by servers that have been \
     unreachable for its TTL. These entries are marked `hidden`.",
);

/// The options of a command.
pub const WRITE_OPTIONS: &[Param] = &[TIMEOUT, FORWARD, ACKS];

pub const EPOCH: Param = Param::header(
    quorate_api::header::EPOCH,
    "`cp`: `LEASE INCARNATION EPOCH`, for a write under your own lease. The incarnation is the \
     `Quorate-Incarnation` of the lease. The epoch starts at 0: raise it whenever you abandon an \
     attempt, which then cannot undo a later write.",
);

pub const CAUSE: Param = Param::header(
    quorate_api::header::CAUSE,
    "`cp`: `expiry` if you clean up after the deadline of your lease has passed. The history then \
     does not call the end of your names a release.",
);

/// The options of a query for entries.
pub const ENTRY_OPTIONS: &[Param] =
    &[TIMEOUT, CONSISTENCY, READ_NODES, MIN_REVISION, INCLUDE, FORWARD];

/// The options of a query for groups or leases.
pub const LIST_OPTIONS: &[Param] = &[TIMEOUT, CONSISTENCY, READ_NODES, MIN_REVISION, FORWARD];

/// The query parameters of a request that its handler has not read yet.
///
/// - Each one is declared by the route, so reading an undeclared parameter always returns nothing.
/// - Only a [`Kind::Repeated`] parameter occurs more than once, so no value silently overrides
///   another.
/// - Names and values are already percent-decoded.
pub(super) struct Params<'q> {
    mode: Mode,
    /// The name and the value of each remaining parameter.
    given: Vec<(&'static str, Cow<'q, str>)>,
}

/// Returns the `timeout_ms` in a query string for any route, or the default if it is missing or
/// invalid. Ignores all other parameters.
pub(super) fn timeout_in_query(query: Option<&str>) -> Duration {
    // Each pair is parsed alone, because the parser would reject the others as unknown. The mode
    // does not matter for a timeout.
    for pair in query.unwrap_or_default().split('&') {
        if let Ok(mut params) = Params::parse(Some(pair), &[TIMEOUT], Mode::Cp)
            && let Ok(Some(timeout_ms)) = params.number(&TIMEOUT)
        {
            return Duration::from_millis(timeout_ms);
        }
    }
    TIMEOUT_DEFAULT
}

impl<'q> Params<'q> {
    /// Parses a query string by the parameters that a route has declared.
    pub fn parse(
        query: Option<&'q str>,
        declared: &[Param],
        mode: Mode,
    ) -> Result<Self, RequestError> {
        let mut given: Vec<(&'static str, Cow<'q, str>)> = Vec::new();
        for pair in query.unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let unreadable = |reason| {
                RequestError::malformed(format!("the parameter {name:?} cannot be read: {reason}"))
            };

            // If a misspelt `token=` were ignored, the request would be applied unconditionally.
            let name = unquote_parameter(name).map_err(unreadable)?;
            let Some(param) = query_params(declared).find(|param| param.name == name) else {
                return Err(unknown_param(&name, declared));
            };
            let value = unquote_parameter(value).map_err(unreadable)?;

            let may_repeat = param.kind == Kind::Repeated;
            if !may_repeat && given.iter().any(|(earlier, _)| *earlier == param.name) {
                let detail = format!("the parameter {name:?} is given twice");
                return Err(RequestError::malformed(detail));
            }
            given.push((param.name, value));
        }
        Ok(Self { mode, given })
    }

    /// Removes and returns a parameter.
    pub fn take(&mut self, param: &Param) -> Option<Cow<'q, str>> {
        let index = self.given.iter().position(|(given, _)| *given == param.name)?;
        Some(self.given.swap_remove(index).1)
    }

    /// Removes and returns all values of a repeated parameter.
    pub fn take_all(&mut self, param: &Param) -> Vec<String> {
        self.given
            .extract_if(.., |(given, _)| *given == param.name)
            .map(|(_, value)| value.into_owned())
            .collect()
    }

    /// Removes and parses a parameter.
    pub fn parsed<T, E: Display>(
        &mut self,
        param: &Param,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Result<Option<T>, RequestError> {
        let Some(text) = self.take(param) else { return Ok(None) };
        match parse(&text) {
            Ok(value) => Ok(Some(value)),
            Err(error) => Err(invalid_value(param, &text, error)),
        }
    }

    /// Removes and parses a whole number, within the bounds of its declaration.
    fn number(&mut self, param: &Param) -> Result<Option<u64>, RequestError> {
        let Kind::Number { max } = param.kind else {
            unreachable!("{} is declared as a number", param.name)
        };

        self.parsed(param, |text| {
            // Rust's parser alone would accept a leading `+`.
            let is_digits = text.bytes().all(|byte| byte.is_ascii_digit());
            match text.parse::<u64>() {
                Ok(number) if is_digits && (1..=max).contains(&number) => Ok(number),
                _ => Err(format!("expected a whole number from 1 to {max}")),
            }
        })
    }

    /// Removes and parses a boolean parameter. The default is `false`.
    pub fn flag(&mut self, param: &Param) -> Result<bool, RequestError> {
        Ok(self.optional_flag(param)?.unwrap_or(false))
    }

    /// Removes and parses a boolean parameter whose absence differs from `false`.
    fn optional_flag(&mut self, param: &Param) -> Result<Option<bool>, RequestError> {
        match self.take(param).as_deref() {
            None => Ok(None),
            Some("false") => Ok(Some(false)),
            Some("true") => Ok(Some(true)),
            Some(_) => {
                Err(RequestError::malformed(format!("{}= must be true or false", param.name)))
            }
        }
    }

    /// Removes and parses a position in the history of the request's mode.
    pub fn position(&mut self, param: &Param) -> Result<Option<Position>, RequestError> {
        let mode = self.mode;
        self.parsed(param, |text| Position::parse(mode, text))
    }

    /// Removes and parses the fencing token.
    pub fn token(&mut self) -> Result<Option<Token>, RequestError> {
        let mode = self.mode;
        self.parsed(&TOKEN, |text| Token::parse(mode, text))
    }

    /// Removes and parses the page size, or returns the default.
    pub fn limit(&mut self) -> Result<usize, RequestError> {
        Ok(self.number(&LIMIT)?.map_or(PAGE_LIMIT_DEFAULT, |limit| limit as usize))
    }

    /// Reads `limit`, `prefix` and `after`.
    pub fn page(&mut self) -> Result<Page, RequestError> {
        Ok(Page {
            limit: self.limit()?,
            prefix: self.take(&PREFIX).unwrap_or_default().into_owned(),
            after: self.take(&AFTER).map(Cow::into_owned),
        })
    }

    /// Removes `timeout_ms`, and returns the deadline counted from now. A second call would find no
    /// parameter, and use the default timeout.
    pub fn deadline(&mut self) -> Result<Instant, RequestError> {
        self.deadline_or(TIMEOUT_DEFAULT)
    }

    /// Reads the deadline of a route that has its own default timeout.
    pub fn deadline_or(&mut self, default: Duration) -> Result<Instant, RequestError> {
        Ok(Instant::now() + self.number(&TIMEOUT)?.map_or(default, Duration::from_millis))
    }

    /// Reads the [`WRITE_OPTIONS`], and any further options of a write that the route has.
    pub fn write_options(&mut self) -> Result<WriteOptions, RequestError> {
        let acks = self.number(&ACKS)?;
        if acks.is_some() && self.mode == Mode::Cp {
            return Err(RequestError::malformed(
                "w= is only valid in ap: cp always waits for a majority",
            ));
        }

        let reserves = self.optional_flag(&RESERVE)?;
        if reserves.is_some() && self.mode == Mode::Cp {
            return Err(RequestError::malformed(
                "reserve= is only valid in ap: cp never grants a name twice",
            ));
        }

        Ok(WriteOptions {
            deadline: self.deadline()?,
            forward: self.may_forward()?,
            acks: acks.map_or(1, |acks| acks as usize),
            reserves: reserves.unwrap_or(true),
        })
    }

    /// Reads the options of a command, as far as the route has them.
    pub fn action_options(&mut self) -> Result<ActionOptions, RequestError> {
        let keeps_metadata = self.optional_flag(&KEEP_META)?;
        if keeps_metadata.is_some() && self.mode == Mode::Ap {
            return Err(RequestError::malformed(
                "keep_meta= is only valid in cp: read the entry, and send its metadata",
            ));
        }

        let hides_member = self.flag(&JOINS_HIDDEN)?;
        if hides_member && self.mode == Mode::Ap {
            return Err(RequestError::malformed(
                "hidden= is only valid in cp: leave the group instead",
            ));
        }

        let edits = self.parsed(&EDIT, str::parse)?;
        if edits.is_some() && (self.mode == Mode::Ap || keeps_metadata.is_some()) {
            return Err(RequestError::malformed("edit= is only valid in cp, without keep_meta="));
        }

        let keeps_metadata = keeps_metadata.unwrap_or(false);
        Ok(ActionOptions { keeps_metadata, hides_member, edits, ..ActionOptions::default() })
    }

    /// Reads the [`ENTRY_OPTIONS`], or those of them that the route has.
    pub fn query_options(&mut self) -> Result<QueryOptions, RequestError> {
        Ok(QueryOptions {
            deadline: self.deadline()?,
            consistency: self.consistency()?,
            forward: self.may_forward()?,
            min_revision: self.position(&MIN_REVISION)?,
            include_hidden: self.include_hidden()?,
            large_meta: None,
            version: None,
        })
    }

    /// Reads `include=hidden`. See [`INCLUDE`] for what a hidden entry is.
    fn include_hidden(&mut self) -> Result<bool, RequestError> {
        match (self.mode, self.take(&INCLUDE).as_deref()) {
            (_, None) => Ok(false),
            (Mode::Ap, Some("hidden")) => Ok(true),
            (Mode::Ap, Some(_)) => Err(RequestError::malformed("include= can only be hidden")),
            (Mode::Cp, Some(_)) => Err(RequestError::malformed(
                "include= is only valid in ap: in cp, send Quorate-Hidden: true",
            )),
        }
    }

    /// Reads `consistency` and `r`, which are valid only in certain combinations.
    fn consistency(&mut self) -> Result<Consistency, RequestError> {
        let level = self.take(&CONSISTENCY);
        let nodes = self.number(&READ_NODES)?.map(|nodes| nodes as usize);

        match (self.mode, level.as_deref(), nodes) {
            (_, None, None) => Ok(Consistency::default_of(self.mode)),
            (Mode::Cp, Some("linearizable"), None) => Ok(Consistency::Linearizable),
            (Mode::Cp, Some("stale"), None) => Ok(Consistency::Stale),
            (Mode::Ap, Some("local"), None) => Ok(Consistency::Local),
            (Mode::Ap, Some("quorum"), Some(nodes)) => Ok(Consistency::Quorum(nodes)),

            // Each invalid combination gets an error that says what to change.
            (Mode::Cp, _, Some(_)) => Err(RequestError::malformed("r= is only valid in ap")),
            (Mode::Ap, Some("quorum"), None) => Err(RequestError::malformed(
                "consistency=quorum needs r=, the number of servers to ask",
            )),
            (Mode::Ap, None | Some("local"), Some(_)) => {
                Err(RequestError::malformed("r= needs consistency=quorum"))
            }
            (Mode::Cp, Some(_), None) => Err(RequestError::malformed(
                "cp supports consistency=linearizable and consistency=stale",
            )),
            (Mode::Ap, Some(_), _) => Err(RequestError::malformed(
                "ap supports consistency=local, and consistency=quorum with r=",
            )),
        }
    }

    /// Returns whether this node may forward the request to the leader.
    fn may_forward(&mut self) -> Result<bool, RequestError> {
        match (self.mode, self.take(&FORWARD).as_deref()) {
            (_, None) => Ok(true),
            (Mode::Cp, Some("redirect")) => Ok(false),
            (Mode::Cp, Some(_)) => Err(RequestError::malformed("forward= can only be redirect")),
            (Mode::Ap, Some(_)) => Err(RequestError::malformed(
                "forward= is only valid in cp: ap never forwards a request",
            )),
        }
    }
}

/// Returns the declared parameters that belong in the query string.
pub(super) fn query_params(declared: &[Param]) -> impl Iterator<Item = &Param> {
    declared.iter().filter(|param| param.location == Location::Query)
}

/// Rejects a query parameter that the route has not declared, and lists the declared ones.
fn unknown_param(name: &str, declared: &[Param]) -> RequestError {
    let known = query_params(declared).map(|param| param.name).collect::<Vec<_>>().join(", ");
    RequestError::malformed(format!("unknown parameter {name:?}; this path accepts: {known}"))
}

/// Rejects the value of a query parameter.
pub(super) fn invalid_value(param: &Param, value: &str, reason: impl Display) -> RequestError {
    RequestError::malformed(format!("{}={value}: {reason}", param.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    const UP_TO_7: Param = Param::query("limit", Kind::Number { max: 7 }, "");

    fn parse(query: &str) -> Result<Params<'_>, RequestError> {
        Params::parse(Some(query), &[NAME, UP_TO_7, PREFIX], Mode::Cp)
    }

    #[test]
    fn parameters_are_read_once_and_unquoted() {
        let mut params = parse("prefix=a%2Fb+c&limit=7&&").unwrap();
        assert_eq!(params.take(&PREFIX).as_deref(), Some("a/b c"));
        assert_eq!(params.take(&PREFIX), None);
        assert_eq!(params.number(&UP_TO_7).unwrap(), Some(7));
    }

    #[test]
    fn unknown_repeated_and_unreadable_parameters_are_rejected() {
        for query in
            ["x=1", "name=a", "limit=1&limit=1", "limit=%zz", "%6Cimit=1&limit=2", "Limit=1"]
        {
            assert!(parse(query).is_err(), "{query}");
        }
        for number in ["", "0", "8", "+1", "-1", "1.0", "99999999999999999999"] {
            let query = format!("limit={}", number.replace('+', "%2B"));
            assert!(parse(&query).unwrap().number(&UP_TO_7).is_err(), "{query}");
        }
    }
}
