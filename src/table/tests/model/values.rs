//! The model's rules for the edits of values (protocol C27).

use quorate_api::{
    Action, Condition, Counters, CredentialName, DeleteOutcome, Entry, Holder, Meta, Outcome,
    Owner, Rejection,
};

use super::{Key, Model};
use crate::command::Command;

type Edited = Result<Outcome, Rejection>;

/// Splits the owner of a value into its writer and its digest.
fn split(owner: &str) -> Option<(&str, &str)> {
    let (writer, digest) = owner.rsplit_once(':')?;
    (digest.len() == 32 && u128::from_str_radix(digest, 16).is_ok()).then_some((writer, digest))
}

fn is_deleted(entry: &Entry) -> bool {
    entry.counters.as_ref().is_some_and(|counters| counters.created == 0)
}

fn is_value(entry: &Entry, stem: &Owner) -> bool {
    let expected = entry.lease.as_ref().map_or(stem.as_str(), |lease| lease.as_str());
    is_deleted(entry) || split(entry.holder_text()).is_some_and(|(writer, _)| writer == expected)
}

impl Model {
    /// Returns `None` for a command that follows the ordinary rules.
    pub(super) fn edit(
        &mut self,
        command: &Command,
        by: Option<&CredentialName>,
    ) -> Option<Edited> {
        let stem = command.options.edits.as_ref()?;
        match &command.action {
            Action::Register { owner, lease, .. } => {
                let (writer, digest) = split(owner.as_str())?;
                let locks = lease.as_ref().is_some_and(|lease| lease.as_str() == writer);
                (locks || writer == stem.as_str()).then(|| self.store(command, locks, digest, by))
            }
            Action::Unregister { name, token } => {
                let current = self.current(&Key::Name(name.to_string()))?;
                if token.is_some_and(|token| token != current.token) {
                    return None;
                }
                if !is_value(&current, stem) {
                    return Some(Err(Rejection::NameTaken { current }));
                }
                if !current.lingering {
                    return None;
                }
                if is_deleted(&current) || self.inherited(&current).is_none() {
                    return Some(Ok(Outcome::Ended(DeleteOutcome::Before)));
                }

                let owner = current.lease.as_ref()?.as_str().parse().unwrap();
                self.grant(self.renumbered(Entry {
                    holder: Holder::Owner(name.clone(), owner),
                    meta: Meta::empty(),
                    node: command.node,
                    since: command.at,
                    counters: Some(Box::new(Counters { created: 0, locks: 0 })),
                    ..current
                }));
                Some(Ok(Outcome::Ended(DeleteOutcome::Now)))
            }
            _ => None,
        }
    }

    fn store(
        &mut self,
        command: &Command,
        locks: bool,
        digest: &str,
        by: Option<&CredentialName>,
    ) -> Edited {
        let (Action::Register { name, meta, lease: sent, condition, .. }, Some(stem)) =
            (&command.action, &command.options.edits)
        else {
            unreachable!("it is an edit");
        };
        let key = Key::Name(name.to_string());
        self.serve_name(&key, Some(command.at));
        let current = self.current(&key);
        let held_by = current.as_ref().and_then(|entry| entry.lease.clone());

        let unlocks = sent.is_some() && !locks;
        if let (Some(lease), true) = (sent, locks) {
            self.renewable(lease, by, self.revision())?;
        }
        match current.clone() {
            None if unlocks => return Err(Rejection::RevisionStale { current: None }),
            Some(current)
                if !is_value(&current, stem)
                    || (locks && held_by.is_some() && held_by != *sent)
                    || (unlocks && (held_by != *sent || current.lingering))
                    || (current.lingering && self.inherited(&current).is_none()) =>
            {
                return Err(Rejection::NameTaken { current });
            }
            _ => {}
        }

        let lease = if sent.is_some() { sent.clone().filter(|_| locks) } else { held_by.clone() };
        let writer = lease.as_ref().map_or(stem.as_str(), |lease| lease.as_str());
        let holder = Holder::Owner(name.clone(), format!("{writer}:{digest}").parse().unwrap());
        let new = self.new_entry(command, holder, meta, &lease, by)?;

        let existing = current.as_ref().filter(|entry| !is_deleted(entry));
        let created = existing.map_or(new.token, |entry| entry.token).to_string().parse().unwrap();
        let counted = existing.and_then(|entry| entry.counters.clone());
        let mut counters = counted.unwrap_or(Box::new(Counters { created, locks: 0 }));
        counters.locks += u64::from(locks && held_by.is_none());

        let condition = match (condition, current) {
            (Condition::Free, Some(current)) => Condition::Unchanged(current.revision),
            _ => condition.clone(),
        };
        self.waiters.retain(|waiter| waiter.holder != new.holder || waiter.lease != new.lease);
        self.register(Entry { meta: meta.clone(), counters: Some(counters), ..new }, &condition)
    }
}
