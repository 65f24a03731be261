//! An application that moves money between accounts while it adds them up, as in Jepsen's bank
//! test, to find a reader that sees a part of a transaction.
//!
//! The accounts are the members of one group, and their balances add up to 0. One *teller* runs
//! beside each server, its *home*, and has its own accounts at both ends of the group. Between them
//! lie so many empty accounts that the ends are on different pages of a list. Each transfer changes
//! a balance at either end, and moves one account from one end to the other.

use std::sync::Arc;
use std::time::Duration;

use quorate_api::{Action, BATCH_LEN_MAX, Entry, Filter, Group, Meta, NodeId, PAGE_LIMIT_MAX};
use quorate_client::{Call, Client, Error, WatchUpdate};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout_at};

use super::applications::Applications;
use crate::shared::noticed::{ApplicationEvent, ApplicationHost, AuditSource, Noticed, bank_group};

/// The pause between two lists, for each teller, so that more servers cause no more load.
const PAUSE_PER_TELLER: Duration = Duration::from_millis(500);
/// Maximum number of transfers during one list.
const TRANSFERS_MAX: usize = 4;

#[derive(Default, Serialize, Deserialize)]
struct Account {
    balance: i64,
}

/// Creates the empty accounts. Do this before the run, whose first fault could otherwise keep every
/// list short.
pub async fn open_bank(client: &Client) -> Result<(), Error> {
    let join = |number| client.join(bank_group(), format!("m{number}")).action();
    let accounts = (0..=PAGE_LIMIT_MAX).map(join).collect::<Result<Vec<_>, _>>()?;
    for accounts in accounts.chunks(BATCH_LEN_MAX / 10) {
        client.call(Call::batch(client.mode(), accounts)).await?;
    }
    Ok(())
}

/// The teller beside one server of `cp`.
pub struct Teller {
    run: Arc<dyn ApplicationHost>,
    home: NodeId,
    pause: Duration,
    bank: Group,
    client: Client,
}

impl Teller {
    /// Returns a teller with the home and the network of these applications.
    pub fn beside(applications: &Applications) -> Self {
        Self {
            run: applications.run.clone(),
            home: applications.home,
            pause: PAUSE_PER_TELLER * applications.homes.len() as u32,
            bank: bank_group().parse().expect("the name is valid"),
            client: applications.builder_with_endpoints().build().expect("the URLs are valid"),
        }
    }

    /// Transfers and audits until `end`.
    pub async fn run_until(self, end: Instant) {
        let both = async { tokio::join!(self.list_during_transfers(), self.audit_local_copy()) };
        let _ = timeout_at(end, both).await;
    }

    async fn list_during_transfers(&self) {
        let mut amounts = 1..;
        loop {
            let transfers = async {
                for amount in amounts.by_ref().take(TRANSFERS_MAX) {
                    // Any outcome will do, because no transfer depends on an earlier one.
                    let _ = self.client.execute_if(&[], &self.transfer(amount)).await;
                }
            };
            if let (Ok(accounts), ()) = tokio::join!(self.client.all_members(&self.bank), transfers)
            {
                self.record(audit(AuditSource::List, accounts.iter()));
            }
            sleep(self.pause).await;
        }
    }

    /// Returns the commands of a transfer. The account that moves has a balance of 1.
    fn transfer(&self, amount: i64) -> [Action; 5] {
        let account = |end, role| format!("{end}-{role}-{}", self.home);
        let (from, to) = if amount % 2 == 0 { ("a", "z") } else { ("z", "a") };
        let member = account(from, "moving").parse().expect("the name is valid");
        [
            self.join(account("a", "fixed"), amount),
            // The last transfer may have failed, and deleting an absent account aborts this one.
            self.join(account(from, "moving"), 1),
            Action::Leave { group: self.bank.clone(), member, token: None },
            self.join(account(to, "moving"), 1),
            self.join(account("z", "fixed"), -amount - 1),
        ]
    }

    fn join(&self, account: String, balance: i64) -> Action {
        let meta = Meta::encode(&Account { balance }).expect("it is a small object");
        self.client.join(&self.bank, account).meta(meta).action().expect("the name is valid")
    }

    /// Audits the copy that a watch keeps in each state, whereas a `LocalCopy` could skip some.
    async fn audit_local_copy(&self) {
        let filter = Filter { groups: vec![self.bank.clone()], ..Filter::default() };
        let mut watch = self.client.watch(filter).with_state();
        let mut next_record = Instant::now();
        while let Ok(update) = watch.next().await {
            if !matches!(update, WatchUpdate::Synced | WatchUpdate::Change(_)) {
                continue;
            }

            // A sample of the correct audits keeps the history short.
            let event = audit(AuditSource::LocalCopy, watch.entries());
            let is_correct = matches!(event, ApplicationEvent::Audited { total: 0, .. });
            if !is_correct || Instant::now() >= next_record {
                next_record = Instant::now() + self.pause;
                self.record(event);
            }
        }
    }

    fn record(&self, event: ApplicationEvent) {
        self.run.record(Noticed { home: self.home, event });
    }
}

fn audit<'a>(source: AuditSource, entries: impl Iterator<Item = &'a Entry>) -> ApplicationEvent {
    let mut accounts = 0;
    let mut total = 0;
    for entry in entries {
        accounts += 1;
        if entry.meta != Meta::empty() {
            total += entry.meta.decode::<Account>().unwrap_or_default().balance;
        }
    }
    ApplicationEvent::Audited { source, accounts, total }
}
