//! Golden scripts: their commands are applied to a table, and the results are printed.

use std::error::Error;
use std::fmt::Write as _;

use goldenscript::{Command as Line, Context, Runner};
use quorate_api::{
    Action, Change, ChangeSet, Condition, DeleteOutcome, Entry, Holder, LeaseId, Meta, NodeId,
    Outcome, PAGE_LIMIT_DEFAULT, Page, Query, QueryResult, Rejection, Revision, Token, TokenDigest,
    UnixMillis,
};

use crate::command::{ActionOptions, Command, LogCommand};
use crate::state::{Events, Table};

/// A line of a script. Most are the action or query of the same name.
#[derive(goldenscript::Command)]
enum ScriptCommand {
    /// register NAME OWNER [meta=JSON] [lease=ID] [token=T] [unchanged=R] [takeover=true]
    /// [present=true] [absent=true]
    Register {
        name: String,
        owner: String,
        #[arg(key)]
        meta: Option<String>,
        #[arg(key)]
        lease: Option<String>,
        #[arg(key)]
        token: Option<u64>,
        #[arg(key)]
        unchanged: Option<u64>,
        #[arg(key, optional)]
        takeover: bool,
        #[arg(key, optional)]
        present: bool,
        #[arg(key, optional)]
        absent: bool,
    },
    /// wait NAME OWNER LEASE [meta=JSON]: registers a name, or joins its queue.
    Wait {
        name: String,
        owner: String,
        lease: String,
        #[arg(key)]
        meta: Option<String>,
    },
    Unregister {
        name: String,
        #[arg(key)]
        token: Option<u64>,
    },
    Whereis {
        name: String,
        #[arg(key)]
        token: Option<u64>,
    },
    Names {
        #[arg(key)]
        prefix: Option<String>,
        #[arg(key)]
        after: Option<String>,
        #[arg(key)]
        limit: Option<usize>,
    },
    Join {
        group: String,
        member: String,
        #[arg(key)]
        meta: Option<String>,
        #[arg(key)]
        lease: Option<String>,
    },
    Leave {
        group: String,
        member: String,
        #[arg(key)]
        token: Option<u64>,
    },
    Members {
        group: String,
        #[arg(key)]
        after: Option<String>,
        #[arg(key)]
        limit: Option<usize>,
        #[arg(key)]
        node: Option<NodeId>,
    },
    Groups {
        #[arg(key)]
        prefix: Option<String>,
        #[arg(key)]
        limit: Option<usize>,
    },
    /// lease ID [ttl=MS] [by=CREDENTIAL]: creates a lease. With `any` the table chooses the id.
    Lease {
        id: String,
        #[arg(key)]
        ttl: Option<u64>,
        #[arg(key)]
        by: Option<String>,
    },
    Revoke {
        id: String,
        #[arg(key)]
        by: Option<String>,
    },
    /// status ID [after=CURSOR] [limit=N]: shows a lease.
    Status {
        id: String,
        #[arg(key)]
        after: Option<String>,
        #[arg(key)]
        limit: Option<usize>,
    },
    Leases {
        #[arg(key)]
        after: Option<String>,
        #[arg(key)]
        limit: Option<usize>,
    },
    /// Shows what the table has for a keep-alive.
    Renew {
        id: String,
        #[arg(key)]
        by: Option<String>,
    },
    /// expire LEASE...: applies the log command with which a leader expires leases.
    Expire(Vec<String>),
    /// Shows the changes since the last `events`.
    Events,
    /// Sets the node that takes the following commands.
    At(NodeId),
}

/// The state of a running script.
#[derive(Default)]
pub struct Script {
    table: Table,
    /// The node that takes the commands. It is 0 until the first `at`, and 0 is not printed.
    node: NodeId,
    /// The events so far. The command `events` takes the change sets out.
    events: Events,
}

impl Runner for Script {
    type Command = Line;

    fn run(&mut self, line: &Line, _: &Context) -> Result<String, Box<dyn Error>> {
        let result = self.execute(ScriptCommand::try_from(line)?)?;
        Ok(format!("{line} ⇒ {result}"))
    }
}

impl Script {
    /// Runs one command, and returns the text of its result.
    fn execute(&mut self, command: ScriptCommand) -> Result<String, Box<dyn Error>> {
        Ok(match command {
            ScriptCommand::Register {
                name,
                owner,
                meta,
                lease,
                token,
                unchanged,
                takeover,
                present,
                absent,
            } => {
                // If a line has several conditions, the first one in this order counts.
                let condition = match (token, unchanged, takeover, present, absent) {
                    (Some(token), ..) => Condition::Token(Token::Cp(token)),
                    (_, Some(revision), ..) => Condition::Unchanged(Revision::Cp(revision)),
                    (_, _, true, ..) => Condition::Takeover,
                    (_, _, _, true, _) => Condition::Present,
                    (_, _, _, _, true) => Condition::Absent,
                    (None, None, false, false, false) => Condition::Free,
                };

                let lease = lease.map(|id| id.parse()).transpose()?;
                let name = name.parse()?;
                let owner = owner.parse()?;
                self.apply(Action::Register {
                    name,
                    owner,
                    meta: parse_meta(meta)?,
                    lease,
                    condition,
                })
            }
            ScriptCommand::Wait { name, owner, lease, meta } => {
                let lease = Some(lease.parse()?);
                let action =
                    Action::register(name.parse()?, owner.parse()?, parse_meta(meta)?, lease);
                self.write(action, ActionOptions { waits: true, ..ActionOptions::default() })
            }
            ScriptCommand::Unregister { name, token } => {
                self.apply(Action::Unregister { name: name.parse()?, token: token.map(Token::Cp) })
            }
            ScriptCommand::Join { group, member, meta, lease } => {
                let lease = lease.map(|id| id.parse()).transpose()?;
                self.apply(Action::Join {
                    group: group.parse()?,
                    member: member.parse()?,
                    meta: parse_meta(meta)?,
                    lease,
                })
            }
            ScriptCommand::Leave { group, member, token } => self.apply(Action::Leave {
                group: group.parse()?,
                member: member.parse()?,
                token: token.map(Token::Cp),
            }),
            ScriptCommand::Whereis { name, token } => {
                self.query(Query::Whereis { name: name.parse()?, token: token.map(Token::Cp) })
            }
            ScriptCommand::Names { prefix, after, limit } => {
                self.query(Query::Names { page: page(prefix, after, limit) })
            }
            ScriptCommand::Members { group, after, limit, node } => self.query(Query::Members {
                group: group.parse()?,
                page: page(None, after, limit),
                node,
            }),
            ScriptCommand::Groups { prefix, limit } => {
                self.query(Query::Groups { page: page(prefix, None, limit) })
            }
            ScriptCommand::Lease { id, ttl, by } => {
                let lease = (id != "any").then(|| id.parse()).transpose()?;
                let credential = by.map(|by| by.parse()).transpose()?;
                self.apply(Action::CreateLease { lease, ttl_ms: ttl.unwrap_or(1_000), credential })
            }
            ScriptCommand::Revoke { id, by } => self.apply(Action::RevokeLease {
                lease: id.parse()?,
                by: by.map(|by| by.parse()).transpose()?,
            }),
            ScriptCommand::Status { id, after, limit } => {
                self.query(Query::Lease { lease: id.parse()?, page: page(None, after, limit) })
            }
            ScriptCommand::Leases { after, limit } => {
                self.query(Query::Leases { page: page(None, after, limit), of: None })
            }
            ScriptCommand::Renew { id, by } => self.renew(id, by)?,
            ScriptCommand::Expire(ids) => {
                let leases = self.numbers(&ids)?;
                self.log_command(LogCommand::Expire { leases, at: None })
            }
            ScriptCommand::Events => {
                let events = std::mem::take(&mut self.events.change_sets);
                events.iter().map(event_text).collect::<Vec<_>>().join(" | ")
            }
            ScriptCommand::At(node) => {
                self.node = node;
                "from now on".to_owned()
            }
        })
    }

    fn apply(&mut self, action: Action) -> String {
        self.write(action, ActionOptions { detaches_member: true, ..ActionOptions::default() })
    }

    /// Applies an action, and describes its outcome. A new revision follows in brackets.
    fn write(&mut self, action: Action, options: ActionOptions) -> String {
        let before = self.table.revision();
        let commands = vec![Command { action, options, node: self.node, at: UnixMillis(0) }];
        let outcome =
            self.table.apply_log_command(&commands.into(), &mut self.events).remove(0).outcome;
        let after = self.table.revision();

        let new_revision = if before == after { String::new() } else { format!(" [{after}]") };
        outcome_text(&outcome) + &new_revision
    }

    /// Describes the reply to a keep-alive that claims every fencing token up to the revision.
    fn renew(&self, id: String, by: Option<String>) -> Result<String, Box<dyn Error>> {
        let by = by.map(|by| by.parse()).transpose()?;
        let facts = match self.table.renewable(&id.parse()?, by.as_ref()) {
            Ok(facts) => facts,
            Err(rejection) => return Ok(rejection_text(&rejection)),
        };

        // The lease holds the tokens that the reply does not list as ended. The digest must agree.
        let issued = (1..=self.table.revision()).map(Token::Cp).collect::<Vec<_>>();
        let reply = self.table.keep_alive_reply(&facts, &issued);
        let held = issued.iter().filter(|token| !reply.ended.contains(token));
        assert_eq!(reply.digest, TokenDigest::from_iter(held.clone()));

        let held = held.map(|token| format!(", holds token {token}")).collect::<String>();
        Ok(format!("lease {} may be renewed, {} ms left{held}", facts.number, facts.ttl_ms))
    }

    /// Applies a log command that has no outcomes, and shows the revision after it.
    fn log_command(&mut self, log_command: LogCommand) -> String {
        assert_eq!(self.table.apply_log_command(&log_command, &mut self.events), []);
        format!("done [{}]", self.table.revision())
    }

    /// Returns the numbers of leases, given by the id of a live lease or by number.
    fn numbers(&self, ids: &[String]) -> Result<Vec<u64>, Box<dyn Error>> {
        let number = |id: &String| match self.table.renewable(&id.parse::<LeaseId>()?, None) {
            Ok(facts) => Ok(facts.number),
            Err(_) => Ok(id.parse::<u64>()?),
        };
        ids.iter().map(number).collect()
    }

    /// Runs a query, and describes its result.
    fn query(&self, query: Query) -> String {
        match self.table.query(&query) {
            QueryResult::Entry(entry) => entry_text(&entry),
            QueryResult::Entries { entries, next } => {
                let entries = entries.iter().map(item_text).collect::<Vec<_>>().join("; ");
                list_text(entries, next)
            }
            QueryResult::Groups { groups, next } => {
                let groups = groups
                    .iter()
                    .map(|g| format!("{} has {}", g.group, g.count))
                    .collect::<Vec<_>>();
                list_text(groups.join("; "), next)
            }
            QueryResult::Lease(status) => {
                let entries = status.entries.iter().map(key_text).collect::<Vec<_>>().join("; ");
                let by = status.info.credential.map_or(String::new(), |by| format!(" of {by}"));
                let id = status.info.lease;
                let left = status.expires_in_ms;
                let ttl = status.info.ttl_ms;
                format!("{id}{by}, {left} of {ttl} ms left: {}", list_text(entries, status.next))
            }
            QueryResult::Leases { leases, next } => list_text(
                leases.iter().map(|info| info.lease.to_string()).collect::<Vec<_>>().join("; "),
                next,
            ),
            QueryResult::Rejected(rejection) => rejection_text(&rejection),
        }
    }
}

fn parse_meta(text: Option<String>) -> Result<Meta, Box<dyn Error>> {
    match text {
        Some(text) => Ok(text.parse()?),
        None => Ok(Meta::empty()),
    }
}

fn page(prefix: Option<String>, after: Option<String>, limit: Option<usize>) -> Page {
    Page { prefix: prefix.unwrap_or_default(), after, limit: limit.unwrap_or(PAGE_LIMIT_DEFAULT) }
}

/// Formats one page of a list, with the cursor of the next page if there is one.
fn list_text(items: String, next: Option<String>) -> String {
    let items = if items.is_empty() { "nothing".to_owned() } else { items };
    match next {
        Some(next) => format!("{items}; more after {next}"),
        None => items,
    }
}

/// Formats an entry of a list, in which an owner needs its name beside it.
fn item_text(entry: &Entry) -> String {
    match &entry.holder {
        Holder::Owner(name, _) => format!("{name}: {}", entry_text(entry)),
        Holder::Member(..) => entry_text(entry),
    }
}

/// Formats an entry's holder and fencing token, and the other fields only where they say more.
fn entry_text(entry: &Entry) -> String {
    let mut text = format!("{} (token {}", entry.holder_text(), entry.token);

    if entry.token.to_string() != entry.revision.to_string() {
        write!(text, ", changed at {}", entry.revision).unwrap();
    }
    if entry.node != 0 {
        write!(text, ", node {}", entry.node).unwrap();
    }
    if entry.meta != Meta::empty() {
        write!(text, ", {}", entry.meta.as_str()).unwrap();
    }

    text + ")"
}

/// Formats only who holds what, such as "billing of a" or "m in workers".
fn key_text(entry: &Entry) -> String {
    match &entry.holder {
        Holder::Owner(name, owner) => format!("{name} of {owner}"),
        Holder::Member(group, member) => format!("{member} in {group}"),
    }
}

/// Formats a revision and its changes.
fn event_text(event: &ChangeSet) -> String {
    let changes = event.changes.iter().map(change_text).collect::<Vec<_>>().join(", ");
    let changes = if changes.is_empty() { "no entry".to_owned() } else { changes };
    format!("{}: {changes}", event.revision)
}

fn change_text(change: &Change) -> String {
    let from = |previous: &Option<Box<Entry>>| {
        previous.as_ref().map_or(String::new(), |entry| format!(" after {}", entry.holder_text()))
    };

    match change {
        Change::Registered { entry, previous, .. } => {
            format!("registered {}{}", key_text(entry), from(previous))
        }
        Change::Updated { entry, .. } => format!("updated {}", key_text(entry)),
        Change::Ended { entry, reason, .. } => format!("ended {} ({reason:?})", key_text(entry)),
        Change::Joined { entry } => format!("joined {}", key_text(entry)),
        Change::Left { entry, reason } => format!("left {} ({reason:?})", key_text(entry)),
        Change::LeaseExpired { lease } => format!("expired {lease}"),
        Change::Conflict { .. } => {
            panic!("of the other mode: {change:?}")
        }
    }
}

fn outcome_text(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Granted { entry, .. } => format!("granted to {}", entry_text(entry)),
        Outcome::Held { entry } => format!("held by {}", entry_text(entry)),
        Outcome::Ended(DeleteOutcome::Now) => "ended now".to_owned(),
        Outcome::Ended(DeleteOutcome::Before) => "ended before".to_owned(),
        Outcome::LeaseCreated { lease, ttl_ms } => format!("lease {lease} created, {ttl_ms} ms"),
        Outcome::LeaseHeld { lease, ttl_ms } => format!("lease {lease} lives, {ttl_ms} ms"),
        Outcome::Rejected(rejection) => rejection_text(rejection),
    }
}

fn rejection_text(rejection: &Rejection) -> String {
    let now = |current: &Option<Entry>| match current {
        Some(entry) => format!("now it is {}", entry_text(entry)),
        None => "nobody has it now".to_owned(),
    };

    match rejection {
        Rejection::NameTaken { current } => format!("refused: taken by {}", entry_text(current)),
        Rejection::NotFound => "refused: not found".to_owned(),
        Rejection::TokenStale { current } => format!("refused: stale token, {}", now(current)),
        Rejection::RevisionStale { current } => {
            format!("refused: stale revision, {}", now(current))
        }
        Rejection::NameExists { current } | Rejection::MemberLeased { current } => {
            format!("refused: there is {}", entry_text(current))
        }
        Rejection::LeaseUnknown => "refused: no such lease".to_owned(),
        Rejection::LeaseExpired => "refused: the lease has ended".to_owned(),
        Rejection::LeaseTaken => "refused: another lease has that id".to_owned(),
        Rejection::LeaseForeign => "refused: another's lease".to_owned(),
        Rejection::EpochStale { epoch } => format!("refused: the lease has epoch {epoch}"),
        Rejection::Queued { current } => format!("queued behind {}", current.holder_text()),
        Rejection::GuardFailed { name, current } => format!("refused: {name}, {}", now(current)),
        Rejection::PrefixChanged => "refused: a prefix has changed".to_owned(),
        Rejection::Aborted => "aborted".to_owned(),
        Rejection::LeaseFull => "refused: the lease holds too much".to_owned(),
        Rejection::LeaseYielded => "refused: the lease was asked to yield".to_owned(),
    }
}
