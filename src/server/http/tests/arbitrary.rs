//! Any command, query, outcome, response and failure, for property tests.

use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use quorate_api::{
    Action, ApToken, Condition, DeleteOutcome, Entry, FailureReason, GroupCount, HiddenOwner,
    Holder, LeaseId, Meta, Mode, Outcome, Page, Provenance, Query, QueryResult, Rejection, Reply,
    Revision, Token, UnixMillis,
};

use crate::registry::{CommandFailure, QueryFailure};

/// The end of the year 9999, in milliseconds.
const TIME_MAX: u64 = 253_402_207_200_000;

/// The kind of entry that a generated request and its result are about.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EntryKind {
    Name,
    Member,
}

/// Generates an identifier, such as a name or an owner. The last alternative is the longest one
/// that is allowed: 512 bytes.
pub fn ident<T: std::str::FromStr + std::fmt::Debug>() -> impl Strategy<Value = T> {
    let text =
        prop_oneof!["[a-z]{1,4}", "[ -~]{1,12}", "\\PC{1,20}", Just("\u{1F600}".repeat(128))];
    text.prop_filter_map("no word", |text: String| text.parse().ok())
}

fn meta() -> impl Strategy<Value = Meta> {
    prop_oneof![
        Just(Meta::empty()),
        ("\\PC{0,8}", any::<i64>()).prop_map(|(key, n)| {
            let meta = serde_json::json!({ "n": n, "nested": { key: [null, true, "é\"\\\n"] } });
            meta.to_string().parse().unwrap()
        }),
        // These numbers and escapes would change if anything parsed and rewrote the metadata.
        Just(
            concat!(
                r#"{"z":1.0,"a":123456789012345678901234567890,"#,
                r#""\u00e9":"\ud83d\ude00"}"#,
            )
            .parse()
            .unwrap()
        ),
    ]
}

fn lease() -> impl Strategy<Value = Option<LeaseId>> {
    // An id cannot consist of dots only.
    option::of("[!-~]{1,20}".prop_filter_map("an id", |text| text.parse().ok()))
}

pub fn token(mode: Mode) -> BoxedStrategy<Token> {
    match mode {
        Mode::Cp => any::<u64>().prop_map(Token::Cp).boxed(),
        Mode::Ap => any::<[u64; 4]>()
            .prop_map(|[hlc, node, run, number]| Token::Ap(ApToken { hlc, node, run, number }))
            .boxed(),
    }
}

pub fn revision(mode: Mode) -> BoxedStrategy<Revision> {
    match mode {
        Mode::Cp => any::<u64>().prop_map(Revision::Cp).boxed(),
        // No revision begins with a star, because a lone star in a condition matches any entry.
        Mode::Ap => "[!#-)+-~][!#-~]{0,39}".prop_map(|text| Revision::Ap(text.into())).boxed(),
    }
}

/// Generates the entry of a name or of a group's member.
fn entry(mode: Mode, kind: EntryKind) -> impl Strategy<Value = Entry> {
    let holder = match kind {
        EntryKind::Name => {
            (ident(), ident()).prop_map(|(name, owner)| Holder::Owner(name, owner)).boxed()
        }
        EntryKind::Member => {
            (ident(), ident()).prop_map(|(group, member)| Holder::Member(group, member)).boxed()
        }
    };

    let rest =
        (meta(), lease(), token(mode), revision(mode), any::<u64>(), 0..TIME_MAX, any::<bool>());
    (holder, rest).prop_map(|(holder, (meta, lease, token, revision, node, since, hidden))| Entry {
        holder,
        meta,
        lease,
        token,
        revision,
        node,
        since: UnixMillis(since),
        hidden,
        lingering: false,
        counters: None,
    })
}

fn rejection(mode: Mode, kind: EntryKind) -> impl Strategy<Value = Rejection> {
    prop_oneof![
        entry(mode, kind).prop_map(|current| Rejection::NameTaken { current }),
        Just(Rejection::NotFound),
        option::of(entry(mode, kind)).prop_map(|current| Rejection::TokenStale { current }),
        option::of(entry(mode, kind)).prop_map(|current| Rejection::RevisionStale { current }),
        entry(mode, kind).prop_map(|current| Rejection::NameExists { current }),
        Just(Rejection::LeaseUnknown),
        Just(Rejection::LeaseExpired),
    ]
}

fn condition(mode: Mode) -> impl Strategy<Value = Condition> {
    prop_oneof![
        Just(Condition::Free),
        Just(Condition::Takeover),
        token(mode).prop_map(Condition::Token),
        revision(mode).prop_map(Condition::Unchanged),
        Just(Condition::Present),
        Just(Condition::Absent),
    ]
}

/// Generates a command and a possible result.
pub fn command(
    mode: Mode,
) -> impl Strategy<Value = (Action, Result<Reply<Outcome>, CommandFailure>)> {
    let grant = move |kind: EntryKind| {
        let hidden = (ident(), token(mode)).prop_map(|(owner, token)| HiddenOwner { owner, token });
        prop_oneof![
            // Only a name has another owner to hide.
            (entry(mode, kind), option::of(hidden)).prop_map(move |(entry, hides)| {
                Outcome::Granted {
                    entry,
                    hides: if kind == EntryKind::Name { hides } else { None },
                }
            }),
            entry(mode, kind).prop_map(|entry| Outcome::Held { entry }),
            rejection(mode, kind).prop_map(Outcome::Rejected),
        ]
    };

    let end = move |kind: EntryKind| {
        prop_oneof![
            Just(Outcome::Ended(DeleteOutcome::Now)),
            Just(Outcome::Ended(DeleteOutcome::Before)),
            rejection(mode, kind).prop_map(Outcome::Rejected),
        ]
    };

    let register = (ident(), ident(), meta(), lease(), condition(mode)).prop_map(
        |(name, owner, meta, lease, condition)| Action::Register {
            name,
            owner,
            meta,
            lease,
            condition,
        },
    );
    let join = (ident(), ident(), meta(), lease())
        .prop_map(|(group, member, meta, lease)| Action::Join { group, member, meta, lease });
    let unregister = (ident(), option::of(token(mode)))
        .prop_map(|(name, token)| Action::Unregister { name, token });
    let leave = (ident(), ident(), option::of(token(mode)))
        .prop_map(|(group, member, token)| Action::Leave { group, member, token });

    // Each command is paired only with the outcomes that it can have.
    let exchange = prop_oneof![
        (register, grant(EntryKind::Name)),
        (join, grant(EntryKind::Member)),
        (unregister, end(EntryKind::Name)),
        (leave, end(EntryKind::Member)),
    ];

    // A third of the commands succeed, a third are not applied, and a third end in doubt.
    (exchange, revision(mode), provenance(), failure(mode), 0..3).prop_map(
        |((action, value), revision, provenance, reason, fate)| {
            let result = match fate {
                0 => Ok(Reply { value, revision, provenance }),
                1 => Err(CommandFailure::NotApplied(reason)),
                _ => Err(CommandFailure::Unknown(reason)),
            };
            (action, result)
        },
    )
}

/// Generates a query and a possible response.
pub fn query(
    mode: Mode,
) -> impl Strategy<Value = (Query, Result<Reply<QueryResult>, QueryFailure>)> {
    let found = move |kind: EntryKind| {
        prop_oneof![
            entry(mode, kind).prop_map(QueryResult::Entry),
            rejection(mode, kind).prop_map(QueryResult::Rejected),
        ]
    };

    let entries = move |kind: EntryKind| {
        (vec(entry(mode, kind), 0..4), option::of("\\PC{1,9}"))
            .prop_map(|(entries, next)| QueryResult::Entries { entries, next })
    };

    let count = (ident(), any::<u64>()).prop_map(|(group, count)| GroupCount { group, count });
    let groups = (vec(count, 0..4), option::of("\\PC{1,9}"))
        .prop_map(|(groups, next)| QueryResult::Groups { groups, next });

    let whereis =
        (ident(), option::of(token(mode))).prop_map(|(name, token)| Query::Whereis { name, token });
    let membership = (ident(), ident(), option::of(token(mode)))
        .prop_map(|(group, member, token)| Query::Membership { group, member, token });
    let members = (ident(), page(false), option::of(any::<u64>()))
        .prop_map(|(group, page, node)| Query::Members { group, page, node });

    // Each query is paired only with the results that it can have.
    let exchange = prop_oneof![
        (whereis, found(EntryKind::Name)),
        (membership, found(EntryKind::Member)),
        (page(true).prop_map(|page| Query::Names { page }), entries(EntryKind::Name)),
        (members, entries(EntryKind::Member)),
        (page(true).prop_map(|page| Query::Groups { page }), groups),
    ];

    (exchange, revision(mode), provenance(), option::of(failure(mode))).prop_map(
        |((query, value), revision, provenance, failure)| {
            let result = match failure {
                None => Ok(Reply { value, revision, provenance }),
                Some(reason) => Err(QueryFailure(reason)),
            };
            (query, result)
        },
    )
}

/// Generates a page of a list. Only some lists can be narrowed by a prefix.
fn page(has_prefix: bool) -> impl Strategy<Value = Page> {
    let prefix = if has_prefix { "\\PC{0,9}".boxed() } else { Just(String::new()).boxed() };
    (prefix, option::of("\\PC{0,9}"), 1..=1_000_usize).prop_map(|(prefix, after, limit)| Page {
        prefix,
        after,
        limit,
    })
}

fn failure(mode: Mode) -> impl Strategy<Value = FailureReason> {
    prop_oneof![
        Just(FailureReason::NoLeader),
        Just(FailureReason::NoQuorum),
        Just(FailureReason::Starting),
        revision(mode).prop_map(|applied| FailureReason::Behind { applied }),
        Just(FailureReason::Overloaded),
        Just(FailureReason::Timeout),
        option::of(1..5_u64).prop_map(|leader| FailureReason::NotLeader { leader }),
        "\\PC{0,9}".prop_map(FailureReason::Internal),
    ]
}

fn provenance() -> impl Strategy<Value = Provenance> {
    let share = || option::of((0..9_usize, 0..9_usize));
    let flag = || option::of(any::<bool>());
    (share(), flag(), option::of(any::<u64>()), share(), flag(), option::of(any::<u64>())).prop_map(
        |(peers, is_sure, staleness_ms, acks, is_reserved, incarnation)| Provenance {
            peers,
            is_sure,
            staleness_ms,
            acks,
            is_reserved,
            incarnation,
        },
    )
}
