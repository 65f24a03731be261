//! Lets a credential take locks whose names outlive their lease, although the entries without a
//! lease may grow no further (protocol M2).
//!
//! Such a name counts as an entry without a lease, and the table does not record who has left it
//! there. The leader therefore remembers how much it has admitted for each credential, as a *loan*.

use std::collections::BTreeMap;

use quorate_api::memory::TableAccount;

/// The loans since the entries without a lease have stopped growing. Those entries never exceed
/// `floor` by more than the sum of the loans, unless another leader has admitted them.
#[derive(Default)]
pub struct Loans {
    /// The lowest size of the entries without a lease at any request for a loan.
    floor: Option<usize>,
    bytes: BTreeMap<TableAccount, usize>,
}

impl Loans {
    /// Lends bytes to an account, unless its loan would exceed `limit`. `unleased` is the size of
    /// the entries without a lease, including the commands that are in progress.
    pub fn lend(&mut self, to: TableAccount, bytes: usize, unleased: usize, limit: usize) -> bool {
        self.repay(unleased);
        let loan = self.bytes.entry(to).or_default();
        let fits = *loan + bytes <= limit;
        if fits {
            *loan += bytes;
        }
        fits
    }

    /// Repays what was deleted, or never written. Nobody knows whose bytes those were, so the
    /// smallest loans go first, and a credential that leaks is the last to profit.
    fn repay(&mut self, unleased: usize) {
        let floor = self.floor.unwrap_or(unleased).min(unleased);
        self.floor = Some(floor);
        let mut unused = self.bytes.values().sum::<usize>().saturating_sub(unleased - floor);

        let mut loans = Vec::from_iter(self.bytes.values_mut());
        loans.sort();
        for loan in loans {
            let repaid = unused.min(*loan);
            *loan -= repaid;
            unused -= repaid;
        }
    }
}
