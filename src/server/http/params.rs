//! The parameters of routes. A route lists its [`Param`]s once: the parser refuses all others, and
//! `/openapi.json` describes these, with the same bounds.

use std::borrow::Cow;
use std::fmt::Display;
use std::time::Duration;

use quorate_api::path::unquote_parameter;
use quorate_api::{
    Consistency, IDENT_LEN_MAX, Mode, PAGE_LIMIT_DEFAULT, PAGE_LIMIT_MAX, Page, Position, Token,
};
use tokio::time::Instant;

use super::rejection::Rejection;
use crate::registry::QueryOptions;
use crate::service::WriteOptions;

/// A parameter in the path, the query or the headers of a request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Param {
    pub name: &'static str,
    pub place: Place,
    pub kind: Kind,
    pub description: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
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
    /// A whole number from 1 on. `u64::MAX` is no limit.
    Number {
        max: u64,
    },
    Flag,
    OneOf(&'static [&'static str]),
}

impl Param {
    pub const fn path(name: &'static str, kind: Kind, description: &'static str) -> Self {
        Self { name, place: Place::Path, kind, description }
    }

    pub const fn query(name: &'static str, kind: Kind, description: &'static str) -> Self {
        Self { name, place: Place::Query, kind, description }
    }

    pub const fn header(name: &'static str, description: &'static str) -> Self {
        Self { name, place: Place::Header, kind: Kind::Text, description }
    }

    /// Returns the same parameter, with what it means for one route.
    pub const fn described(self, description: &'static str) -> Self {
        Self { description, ..self }
    }
}

/// The time that a call has unless it asks for another.
const TIMEOUT_DEFAULT: Duration = Duration::from_millis(2_000);
/// Up to more nodes than any cluster has.
const NODE_COUNT: Kind = Kind::Number { max: 1_000 };
pub const IDENT: Kind = Kind::Ident { len_max: IDENT_LEN_MAX };
const KEY_RULES: &str =
    "1 to 512 bytes without control characters, percent-encoded; not `.` or `..`.";

pub const NAME: Param = Param::path("name", IDENT, KEY_RULES);
pub const GROUP: Param = Param::path("group", IDENT, KEY_RULES);
pub const MEMBER: Param = Param::path("member", IDENT, KEY_RULES);

pub const TOKEN: Param = Param::query("token", Kind::Text, "412 unless this is the current grant.");
pub const PREFIX: Param = Param::query("prefix", Kind::Text, "Only those that begin with this.");
pub const LIMIT: Param = Param::query(
    "limit",
    Kind::Number { max: PAGE_LIMIT_MAX as u64 },
    "Entries per page: 100 unless given. A page also ends after 1 MiB of metas.",
);
pub const AFTER: Param =
    Param::query("after", Kind::Text, "The next page: the `next` of the one before.");
pub const TIMEOUT: Param = Param::query(
    "timeout_ms",
    Kind::Number { max: 30_000 },
    "How long the call may take: 2,000 unless given.",
);
pub const FORWARD: Param = Param::query(
    "forward",
    Kind::OneOf(&["redirect"]),
    "`cp`: `redirect` = answer 307 with the leader's URL instead of passing the call on.",
);
pub const MIN_REVISION: Param =
    Param::query("min_revision", Kind::Text, "Wait until this node has applied that revision.");
const ACKS: Param = Param::query(
    "w",
    NODE_COUNT,
    "`ap`: wait until this many nodes have stored it; `Quorate-Acks` says how many have. 1 unless \
     given.",
);
const CONSISTENCY: Param = Param::query(
    "consistency",
    Kind::OneOf(&["linearizable", "stale", "local", "quorum"]),
    "`cp`: `linearizable` (the default), `stale`. `ap`: `local` (the default), `quorum`.",
);
const READ_NODES: Param = Param::query(
    "r",
    NODE_COUNT,
    "`ap`, with `consistency=quorum`: catch up first, so that the answer has all that this many \
     nodes have.",
);
const INCLUDE: Param = Param::query(
    "include",
    Kind::OneOf(&["hidden"]),
    "`ap`: `hidden` also lists entries whose lease is kept only by nodes that have been silent for \
     its ttl, marked `hidden`.",
);

/// The options of a command.
pub const WRITE_OPTIONS: &[Param] = &[TIMEOUT, FORWARD, ACKS];
/// The options of a query for entries.
pub const ENTRY_OPTIONS: &[Param] =
    &[TIMEOUT, CONSISTENCY, READ_NODES, MIN_REVISION, INCLUDE, FORWARD];
/// The options of a query for groups or leases, which are never hidden.
pub const LIST_OPTIONS: &[Param] = &[TIMEOUT, CONSISTENCY, READ_NODES, MIN_REVISION, FORWARD];

/// The query parameters of a request. Unknown and repeated ones are refused, not ignored. So a
/// parameter that the route has not declared always reads as not given.
pub(super) struct Params<'q> {
    mode: Mode,
    given: Vec<(&'static str, Cow<'q, str>)>,
}

impl<'q> Params<'q> {
    /// Parses a query string by the parameters that a route has declared.
    pub fn parse(
        query: Option<&'q str>,
        declared: &[Param],
        mode: Mode,
    ) -> Result<Self, Rejection> {
        let known = || declared.iter().filter(|param| param.place == Place::Query);
        let mut given: Vec<(&'static str, Cow<'q, str>)> = Vec::new();
        for pair in query.unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let unreadable =
                |why| Rejection::malformed(format!("the parameter {name:?} cannot be read: {why}"));
            let name = unquote_parameter(name).map_err(unreadable)?;
            let Some(param) = known().find(|param| param.name == name) else {
                let known = known().map(|param| param.name).collect::<Vec<_>>().join(", ");
                return Err(Rejection::malformed(format!(
                    "there is no parameter {name:?} here; there are: {known}"
                )));
            };
            let value = unquote_parameter(value).map_err(unreadable)?;
            if param.kind != Kind::Repeated
                && given.iter().any(|(earlier, _)| *earlier == param.name)
            {
                return Err(Rejection::malformed(format!("the parameter {name:?} is given twice")));
            }
            given.push((param.name, value));
        }
        Ok(Self { mode, given })
    }

    /// Removes and returns a parameter.
    pub fn take(&mut self, param: &Param) -> Option<Cow<'q, str>> {
        let at = self.given.iter().position(|(given, _)| *given == param.name)?;
        Some(self.given.swap_remove(at).1)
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
    ) -> Result<Option<T>, Rejection> {
        self.take(param)
            .map(|text| parse(&text).map_err(|why| invalid(param, &text, why)))
            .transpose()
    }

    /// Removes and parses a whole number, within the bounds of its declaration.
    fn number(&mut self, param: &Param) -> Result<Option<u64>, Rejection> {
        let Kind::Number { max } = param.kind else {
            unreachable!("{} is declared as a number", param.name)
        };
        self.parsed(param, |text| match text.parse::<u64>() {
            Ok(number)
                if (1..=max).contains(&number) && text.bytes().all(|b| b.is_ascii_digit()) =>
            {
                Ok(number)
            }
            _ => Err(format!("it has to be a whole number from 1 to {max}")),
        })
    }

    /// Removes and parses `true` or `false`, which is the default.
    pub fn flag(&mut self, param: &Param) -> Result<bool, Rejection> {
        match self.take(param).as_deref() {
            None | Some("false") => Ok(false),
            Some("true") => Ok(true),
            Some(_) => Err(Rejection::malformed(format!("{}= is true or false", param.name))),
        }
    }

    pub fn position(&mut self, param: &Param) -> Result<Option<Position>, Rejection> {
        let mode = self.mode;
        self.parsed(param, |text| Position::parse(mode, text))
    }

    pub fn token(&mut self) -> Result<Option<Token>, Rejection> {
        let mode = self.mode;
        self.parsed(&TOKEN, |text| Token::parse(mode, text))
    }

    pub fn limit(&mut self) -> Result<usize, Rejection> {
        Ok(self.number(&LIMIT)?.map_or(PAGE_LIMIT_DEFAULT, |limit| limit as usize))
    }

    /// Reads `limit`, `prefix` and `after`.
    pub fn page(&mut self) -> Result<Page, Rejection> {
        Ok(Page {
            limit: self.limit()?,
            prefix: self.take(&PREFIX).unwrap_or_default().into_owned(),
            after: self.take(&AFTER).map(Cow::into_owned),
        })
    }

    /// Returns the deadline of a call that begins now.
    pub fn deadline(&mut self) -> Result<Instant, Rejection> {
        Ok(Instant::now() + self.number(&TIMEOUT)?.map_or(TIMEOUT_DEFAULT, Duration::from_millis))
    }

    /// Reads the [`WRITE_OPTIONS`].
    pub fn write_options(&mut self) -> Result<WriteOptions, Rejection> {
        let acks = self.number(&ACKS)?;
        if acks.is_some() && self.mode == Mode::Cp {
            return Err(Rejection::malformed("w= belongs to ap: cp always waits for a majority"));
        }
        let acks = acks.map_or(1, |acks| acks as usize);
        Ok(WriteOptions { deadline: self.deadline()?, forward: self.forward()?, acks })
    }

    /// Reads the [`ENTRY_OPTIONS`], or those of them that the route has.
    pub fn query_options(&mut self) -> Result<QueryOptions, Rejection> {
        Ok(QueryOptions {
            deadline: self.deadline()?,
            consistency: self.consistency()?,
            forward: self.forward()?,
            min_revision: self.position(&MIN_REVISION)?,
            include_hidden: self.include_hidden()?,
        })
    }

    fn include_hidden(&mut self) -> Result<bool, Rejection> {
        match (self.mode, self.take(&INCLUDE).as_deref()) {
            (_, None) => Ok(false),
            (Mode::Ap, Some("hidden")) => Ok(true),
            (Mode::Ap, Some(_)) => Err(Rejection::malformed("include= can only be hidden")),
            (Mode::Cp, Some(_)) => {
                Err(Rejection::malformed("include= belongs to ap: cp hides nothing"))
            }
        }
    }

    fn consistency(&mut self) -> Result<Consistency, Rejection> {
        let level = self.take(&CONSISTENCY);
        let nodes = self.number(&READ_NODES)?.map(|nodes| nodes as usize);
        match (self.mode, level.as_deref(), nodes) {
            (_, None, None) => Ok(Consistency::default_of(self.mode)),
            (Mode::Cp, Some("linearizable"), None) => Ok(Consistency::Linearizable),
            (Mode::Cp, Some("stale"), None) => Ok(Consistency::Stale),
            (Mode::Ap, Some("local"), None) => Ok(Consistency::Local),
            (Mode::Ap, Some("quorum"), Some(nodes)) => Ok(Consistency::Quorum(nodes)),
            (Mode::Cp, _, Some(_)) => Err(Rejection::malformed("r= belongs to ap")),
            (Mode::Ap, Some("quorum"), None) => {
                Err(Rejection::malformed("consistency=quorum needs r=, the number of nodes to ask"))
            }
            (Mode::Ap, None | Some("local"), Some(_)) => {
                Err(Rejection::malformed("r= needs consistency=quorum"))
            }
            (Mode::Cp, Some(_), None) => {
                Err(Rejection::malformed("cp has consistency=linearizable and consistency=stale"))
            }
            (Mode::Ap, Some(_), _) => Err(Rejection::malformed(
                "ap has consistency=local, and consistency=quorum with r=",
            )),
        }
    }

    /// Returns whether this node may forward the call to the leader.
    fn forward(&mut self) -> Result<bool, Rejection> {
        match (self.mode, self.take(&FORWARD).as_deref()) {
            (_, None) => Ok(true),
            (Mode::Cp, Some("redirect")) => Ok(false),
            (Mode::Cp, Some(_)) => Err(Rejection::malformed("forward= can only be redirect")),
            (Mode::Ap, Some(_)) => {
                Err(Rejection::malformed("forward= belongs to cp: ap never passes a call on"))
            }
        }
    }
}

/// Rejects the value of a query parameter.
pub(super) fn invalid(param: &Param, value: &str, why: impl Display) -> Rejection {
    Rejection::malformed(format!("{}={value}: {why}", param.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    const UP_TO_7: Param = Param::query("limit", Kind::Number { max: 7 }, "");

    fn parse(query: &str) -> Result<Params<'_>, Rejection> {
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
    fn unknown_repeated_and_unreadable_parameters_are_refused() {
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
