//! Converts the history of a name to that of a compare-and-set register, for checkers that have no
//! model of names.
//!
//! Each grant of the name gets a number, and the register holds the number of the current grant, or
//! 0 if the name is free:
//!
//! ```text
//! (the beginning)                        write 0
//! Alice registers, and gets token 17     cas 0 1
//! a lookup finds Alice with token 17     read 1
//! Alice's lease may expire               cas 1 0, which never returns
//! Bob registers, and gets token 25       cas 0 2
//! ```
//!
//! A register cannot express that fencing tokens increase, or that a deletion without a fencing
//! token found an owner. The conversion drops such facts, so every linearizable name is a
//! linearizable register, but the converse does not hold.

use std::collections::{BTreeMap, BTreeSet};

use crate::call::Call;
use crate::specs::names::{NameCall, NameOp, NameRet};
use crate::specs::registers::{KeyedRegisterCall, RegisterOp, RegisterRet, Value};
use crate::specs::token::TokenValue;

type NameHistory<'a> = [&'a Call<NameOp, NameRet>];
type RegisterCall = Call<RegisterOp, RegisterRet>;

/// The value of a name that nobody holds. Grants are numbered from 1.
const NOBODY: Value = Value::Int(0);
/// The amount by which all times are shifted, so that the initial write, from time 0 to 1,
/// completes before anything else begins.
const TIME_SHIFT: u64 = 2;

/// Converts the calls on each name to calls on a register that is initially nil. The calls begin
/// with a write of 0, which stands for a free name, and are in the order of their invocations.
pub fn registers(calls: &[NameCall]) -> BTreeMap<String, Vec<RegisterCall>> {
    let mut names = BTreeMap::<&String, Vec<&Call<NameOp, NameRet>>>::new();
    for NameCall { name, call } in calls {
        names.entry(name).or_default().push(call);
    }
    names.into_iter().map(|(name, calls)| (name.clone(), convert_name(&calls))).collect()
}

/// Returns the registers that stand for names, together with those of `lin-kv`.
pub fn all_registers(
    names: &[NameCall],
    plain: &[KeyedRegisterCall],
) -> BTreeMap<String, Vec<RegisterCall>> {
    let mut all = registers(names);
    for KeyedRegisterCall { key, call } in plain {
        all.entry(key.clone()).or_default().push(call.clone());
    }
    all
}

fn convert_name(calls: &NameHistory) -> Vec<RegisterCall> {
    let unused_process = calls.iter().map(|call| call.process + 1).max().unwrap_or(0);
    let initial_write =
        Call::returned(unused_process, 0..=1, RegisterOp::Write(NOBODY), RegisterRet::Done);
    let mut converted = vec![initial_write];

    let grants = Grants::of(calls);
    for call in calls {
        let Some((op, result)) = grants.convert(&call.op, call.result.as_ref()) else { continue };
        let invoke = call.invoke + TIME_SHIFT;
        // A register can only express that a lease may have expired, so that call stays open.
        let complete = match call.op {
            NameOp::LeaseEnds { .. } => None,
            _ => call.complete.map(|complete| complete + TIME_SHIFT),
        };
        converted.push(Call { process: call.process, op, invoke, complete, result });
    }

    converted.sort_by_key(|call| call.invoke);
    converted
}

/// The identity of a grant, as far as it is known.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Grant<'a> {
    owner: &'a str,
    token: Option<TokenText>,
}

impl<'a> Grant<'a> {
    fn new(owner: &'a str, token: Option<&TokenValue>) -> Self {
        Self { owner, token: token.map(token_text) }
    }

    /// Returns the grant that a call's result shows, if any.
    fn shown_by(op: &'a NameOp, ret: &'a NameRet) -> Option<Self> {
        match (op, ret) {
            (NameOp::Register { owner }, NameRet::Granted { token } | NameRet::Held { token })
            | (_, NameRet::Taken { owner, token } | NameRet::Found { owner, token }) => {
                Some(Self::new(owner, token.as_ref()))
            }
            (_, _) => None,
        }
    }
}

/// A fencing token in printed form, which can be the key of an ordered map.
type TokenText = String;

fn token_text(token: &TokenValue) -> TokenText {
    format!("{token:?}")
}

/// The grants of one name, with their numbers.
///
/// One grant must never get two numbers, or a lookup would read a value that nobody wrote. Where
/// the history leaves doubt, several grants share a number instead, which only weakens the check.
#[derive(Default)]
struct Grants<'a> {
    numbers: BTreeMap<Grant<'a>, i64>,
    /// The owners whose grants cannot be distinguished. All grants of such an owner share a number.
    ambiguous: BTreeSet<&'a str>,
    /// The owners that have a registration without a result, each with the fencing token that the
    /// registration must have been granted, if a result reveals one.
    unacknowledged: BTreeMap<&'a str, Option<TokenText>>,
    /// The owner of each fencing token that a result showed.
    owners: BTreeMap<TokenText, &'a str>,
}

impl<'a> Grants<'a> {
    fn of(calls: &NameHistory<'a>) -> Self {
        let mut grants = Self::default();
        let shown_tokens = grants.record_shown(calls);
        grants.record_unacknowledged(calls, &shown_tokens);
        grants.assign_numbers(calls);
        grants
    }

    /// Records the grants that results show, and returns the fencing tokens of each owner.
    fn record_shown(&mut self, calls: &NameHistory<'a>) -> BTreeMap<&'a str, BTreeSet<TokenText>> {
        let mut shown_tokens = BTreeMap::<&str, BTreeSet<TokenText>>::new();
        for call in calls {
            let Some(ret) = &call.result else { continue };
            let Some(Grant { owner, token }) = Grant::shown_by(&call.op, ret) else { continue };
            if let Some(token) = token {
                self.owners.insert(token.clone(), owner);
                shown_tokens.entry(owner).or_default().insert(token);
            } else {
                // A result without a token may refer to any grant of the owner.
                self.ambiguous.insert(owner);
            }
        }
        shown_tokens
    }

    /// Works out which grant each registration without a result may have created.
    fn record_unacknowledged(
        &mut self,
        calls: &NameHistory<'a>,
        shown_tokens: &BTreeMap<&str, BTreeSet<TokenText>>,
    ) {
        let mut acknowledged = BTreeSet::new();
        for call in calls {
            match (&call.op, &call.result) {
                (NameOp::Register { .. }, Some(NameRet::Granted { token: Some(token) })) => {
                    acknowledged.insert(token_text(token));
                }
                (NameOp::Register { owner }, None) => {
                    // If there are several such calls, nobody can tell which one made a grant.
                    let is_repeated = self.unacknowledged.insert(owner, None).is_some();
                    if is_repeated {
                        self.ambiguous.insert(owner);
                    }
                }
                (_, _) => {}
            }
        }

        // A token that was shown, but never acknowledged, comes from such a registration.
        for (owner, token) in &mut self.unacknowledged {
            let Some(shown) = shown_tokens.get(owner) else { continue };
            let candidates: Vec<&TokenText> = shown.difference(&acknowledged).collect();
            if let [only] = candidates[..] {
                *token = Some(only.clone());
            } else if candidates.len() > 1 {
                self.ambiguous.insert(owner);
            }
        }
    }

    /// Numbers the grants in the order in which the calls mention them.
    fn assign_numbers(&mut self, calls: &NameHistory<'a>) {
        for call in calls {
            let mentioned = match (&call.op, &call.result) {
                (op, Some(ret)) => Grant::shown_by(op, ret),
                (NameOp::Register { owner }, None) => Some(self.unacknowledged_grant(owner)),
                (_, None) => None,
            };
            if let Some(grant) = mentioned {
                let next_number = self.numbers.len() as i64 + 1;
                let key = self.key(grant);
                self.numbers.entry(key).or_insert(next_number);
            }
        }
    }

    /// Returns the operation and result on the register, or `None` if the call has no equivalent.
    fn convert(
        &self,
        op: &'a NameOp,
        ret: Option<&'a NameRet>,
    ) -> Option<(RegisterOp, Option<RegisterRet>)> {
        if let NameOp::LeaseEnds { owner } = op {
            return Some((self.lease_end(owner)?, None));
        }

        let Some(ret) = ret else { return Some((self.convert_unknown(op)?, None)) };
        let (op, ret) = self.convert_returned(op, ret)?;
        Some((op, Some(ret)))
    }

    /// Converts a request whose result is unknown.
    fn convert_unknown(&self, op: &'a NameOp) -> Option<RegisterOp> {
        match op {
            NameOp::Register { owner } => {
                Some(RegisterOp::Cas(NOBODY, self.number(self.unacknowledged_grant(owner))))
            }
            NameOp::Unregister { token } => Some(self.deletion(token.as_ref())),
            NameOp::Whereis | NameOp::LeaseEnds { .. } => None,
        }
    }

    /// Converts a request whose result is known.
    fn convert_returned(
        &self,
        op: &'a NameOp,
        ret: &'a NameRet,
    ) -> Option<(RegisterOp, RegisterRet)> {
        match (op, ret) {
            (NameOp::Register { owner }, NameRet::Granted { token }) => {
                let number = self.number(Grant::new(owner, token.as_ref()));
                Some((RegisterOp::Cas(NOBODY, number), RegisterRet::Done))
            }
            (NameOp::Unregister { token }, NameRet::EndedNow) => {
                Some((self.deletion(token.as_ref()), RegisterRet::Done))
            }

            (
                NameOp::Unregister { token: Some(token) },
                NameRet::EndedBefore | NameRet::NeverIssued,
            ) => {
                // If a number stands for several grants, another of them may be the current one.
                let grant = self.grant_with(token)?;
                if self.ambiguous.contains(grant.owner) {
                    return None;
                }
                Some((RegisterOp::Cas(self.number(grant), NOBODY), RegisterRet::Mismatch))
            }

            (NameOp::Unregister { token: None }, NameRet::EndedBefore) | (_, NameRet::Nobody) => {
                Some((RegisterOp::Read, RegisterRet::Read(NOBODY)))
            }
            // Any other result that shows a grant is a read of that grant.
            (_, _) => {
                let number = self.number(Grant::shown_by(op, ret)?);
                Some((RegisterOp::Read, RegisterRet::Read(number)))
            }
        }
    }

    /// Returns the operation that deletes the grant with a fencing token. If that grant is unknown,
    /// the operation frees the name whoever holds it.
    fn deletion(&self, token: Option<&TokenValue>) -> RegisterOp {
        match token.and_then(|token| self.grant_with(token)) {
            Some(grant) => RegisterOp::Cas(self.number(grant), NOBODY),
            None => RegisterOp::Write(NOBODY),
        }
    }

    /// Returns the operation that deletes the owner's grant, or `None` if the owner never had one.
    fn lease_end(&self, owner: &str) -> Option<RegisterOp> {
        let mut grants = self.numbers.iter().filter(|(grant, _)| grant.owner == owner);
        let (_, &number) = grants.next()?;

        // Any of several grants may be the current one.
        if grants.next().is_some() {
            return Some(RegisterOp::Write(NOBODY));
        }
        Some(RegisterOp::Cas(Value::Int(number), NOBODY))
    }

    /// Returns the grant with a fencing token, if some result showed its owner.
    fn grant_with(&self, token: &TokenValue) -> Option<Grant<'a>> {
        let token = token_text(token);
        Some(Grant { owner: self.owners.get(&token)?, token: Some(token) })
    }

    /// Returns the grant that the owner's registration without a result may have created.
    fn unacknowledged_grant(&self, owner: &'a str) -> Grant<'a> {
        Grant { owner, token: self.unacknowledged[owner].clone() }
    }

    fn number(&self, grant: Grant<'a>) -> Value {
        Value::Int(self.numbers[&self.key(grant)])
    }

    /// Returns a grant's key in `numbers`, which omits the token if the owner is ambiguous.
    fn key(&self, grant: Grant<'a>) -> Grant<'a> {
        if self.ambiguous.contains(grant.owner) { Grant { token: None, ..grant } } else { grant }
    }
}
