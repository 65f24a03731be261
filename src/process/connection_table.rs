//! The table that decides which connection to close when a server or an agent is at its limit.
//!
//! Rejecting all new connections at the limit would let one greedy client lock out the others.
//! Instead, anybody may use free capacity, and when none is left, whoever uses the most loses a
//! connection, which is called the *victim*. The caller enforces the limit: it asks the table for a
//! victim, removes the victim and closes it.
//!
//! Connections are counted per *holder*, which is a credential or a source address. Each connection
//! has a *weight*: its cost in bytes, or 1 if all cost the same. For example, with a limit of six
//! connections:
//!
//! ```text
//! a: 1, b: 5         b connects: rejected, because b is the largest holder
//! a: 1, b: 5         c connects: b loses a connection
//! a: 1, b: 4, c: 1   c connects: b loses another
//! a: 1, b: 3, c: 2   c connects: rejected, because c would be as large as b is now
//! ```
//!
//! The same rule applies among the addresses of one holder, because the machines of a fleet may
//! share a credential. Connections that have not authenticated yet follow a different rule: see
//! [`ConnectionTable::turnover`].

use core::net::{IpAddr, Ipv6Addr};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The time that a new connection has to authenticate before [`ConnectionTable::turnover`] may
/// evict it.
pub const GRACE_MS: u64 = 100;

/// Returns the source that an address counts towards. All addresses of an IPv6 /64 network are one
/// source, because a single machine can use all of them.
pub fn source_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) if !address.is_loopback() => {
            let network_mask = u128::MAX << 64;
            Ipv6Addr::from_bits(address.to_bits() & network_mask).into()
        }
        address => address,
    }
}

/// The key of a connection in its table. Keys increase monotonically and are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionId(u64);

/// The way to admit a connection that has not authenticated yet to a full table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turnover {
    /// The caller removes and closes this connection.
    Evict(ConnectionId),
    /// The new connection has to stay in the listener's queue for this many milliseconds.
    WaitMs(u64),
}

/// Open connections grouped by holder. Each has a `Handle` with which it can be closed.
///
/// The table is a tree. Each holder has a `Holding`, which has a `SourceShare` for each of the
/// holder's addresses, which lists the connections. To find a victim, the table descends into the
/// largest branch at each level.
///
/// - Every row is listed in exactly one holding and one share, and the weight at each level is the
///   sum of the rows below it. Only `attach` and `detach` change the tree.
/// - Every operation on one connection takes logarithmic time, so that a flood stays cheap.
/// - A holder without connections is forgotten, so that many addresses cannot grow the table.
#[derive(Debug)]
pub struct ConnectionTable<Holder, Handle> {
    /// All connections, oldest first.
    rows: BTreeMap<ConnectionId, Row<Holder, Handle>>,
    holdings: RankedMap<Holder, Holding>,
    weight: usize,
    next_id: u64,
}

impl<Holder, Handle> Default for ConnectionTable<Holder, Handle> {
    fn default() -> Self {
        Self { rows: BTreeMap::new(), holdings: RankedMap::default(), weight: 0, next_id: 0 }
    }
}

impl<Holder: Clone + Ord, Handle> ConnectionTable<Holder, Handle> {
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Returns whether a connection has been added, and not removed since.
    pub fn contains(&self, id: ConnectionId) -> bool {
        self.rows.contains_key(&id)
    }

    /// Returns the sum of all weights.
    pub fn weight(&self) -> usize {
        self.weight
    }

    /// Returns each holder in order, with the number of its connections and their weight.
    pub fn holders(&self) -> impl Iterator<Item = (&Holder, usize, usize)> {
        let holdings = self.holdings.iter();
        holdings.map(|(holder, holding)| (holder, holding.by_age.len(), holding.weight))
    }

    /// Adds a connection. `now_ms` is the time of any monotonic clock.
    pub fn insert(
        &mut self,
        holder: Holder,
        weight: usize,
        now_ms: u64,
        handle: Handle,
    ) -> ConnectionId {
        self.insert_from(holder, None, weight, now_ms, handle)
    }

    /// Adds a connection of a holder that may have several addresses.
    pub fn insert_from(
        &mut self,
        holder: Holder,
        address: Option<IpAddr>,
        weight: usize,
        now_ms: u64,
        handle: Handle,
    ) -> ConnectionId {
        let id = ConnectionId(self.next_id);
        self.next_id += 1;

        let source = address.map(source_of);
        let row = Row { holder, source, weight, is_expendable: false, since_ms: now_ms, handle };
        self.attach(id, row);
        id
    }

    /// Removes a connection, unless it has been removed before.
    pub fn remove(&mut self, id: ConnectionId) -> Option<Handle> {
        let row = self.detach(id)?;
        Some(row.handle)
    }

    /// Changes the weight of a connection, unless it has been removed.
    pub fn set_weight(&mut self, id: ConnectionId, weight: usize) {
        if let Some(row) = self.detach(id) {
            self.attach(id, Row { weight, ..row });
        }
    }

    /// Sets whether a connection is expendable, such as a stream whose client has stopped reading.
    /// An address loses its expendable connections first.
    pub fn set_expendable(&mut self, id: ConnectionId, is_expendable: bool) {
        if let Some(row) = self.detach(id) {
            self.attach(id, Row { is_expendable, ..row });
        }
    }

    /// Returns whether a connection is in the table and expendable.
    pub fn is_expendable(&self, id: ConnectionId) -> bool {
        self.rows.get(&id).is_some_and(|row| row.is_expendable)
    }

    /// Returns the connection to evict next. It belongs to the heaviest address of the heaviest
    /// holder. Within that address, expendable connections go first, then the heaviest, then the
    /// oldest.
    pub fn victim(&self) -> Option<ConnectionId> {
        let share = self.largest_holding()?.shares.highest_rank()?;
        Some(share.victim())
    }

    /// Returns the connection to evict for a new connection of a known holder. Returns `None` if
    /// that holder would then be the largest. The new connection is rejected in that case, because
    /// holders of equal size would otherwise evict each other forever.
    pub fn victim_for(&self, holder: &Holder, weight: usize) -> Option<ConnectionId> {
        let held = self.holdings.get(holder).map_or(0, |holding| holding.weight);
        if self.largest_holding()?.weight > held + weight { self.victim() } else { None }
    }

    /// Returns the holder's own connection to evict for a new one from this address. Returns `None`
    /// if the address would then be the holder's largest.
    pub fn victim_within(
        &self,
        holder: &Holder,
        address: Option<IpAddr>,
        weight: usize,
    ) -> Option<ConnectionId> {
        let holding = self.holdings.get(holder)?;
        let held = holding.shares.get(&address.map(source_of)).map_or(0, |share| share.weight);

        let largest = holding.shares.highest_rank()?;
        if largest.weight > held + weight { Some(largest.victim()) } else { None }
    }

    /// Returns whether a single address, other than `address`, has more than half of the holder's
    /// weight.
    pub fn is_crowded_out(&self, holder: &Holder, address: Option<IpAddr>) -> bool {
        let Some(holding) = self.holdings.get(holder) else { return false };
        let Some(largest) = holding.shares.highest_rank() else { return false };

        let largest_source = self.rows[&largest.victim()].source;
        largest.weight > holding.weight / 2 && largest_source != address.map(source_of)
    }

    /// Decides how to admit a new connection to a full table of unauthenticated connections. Does
    /// not change the table. Returns `None` if the table is empty.
    ///
    /// The new connection is delayed rather than rejected, because an honest client may share its
    /// address with an attacker. The victim is normally the oldest connection of the largest
    /// holder, once its [`GRACE_MS`] have passed. During a flood, at least half of the table can
    /// thus be replaced in each grace period.
    pub fn turnover(&self, now_ms: u64) -> Option<Turnover> {
        let largest = self.largest_holding()?;
        let mut victim = *largest.by_age.first()?;

        // If an attacker uses many addresses, an honest client may be the largest holder, with only
        // a few young connections. Waiting for those would stall the listener, so take the oldest
        // connection of the whole table instead.
        let has_majority = largest.by_age.len() > self.len() / 2;
        if self.grace_left_ms(victim, now_ms) > 0 && !has_majority {
            victim = *self.rows.keys().next()?;
        }

        match self.grace_left_ms(victim, now_ms) {
            0 => Some(Turnover::Evict(victim)),
            left_ms => Some(Turnover::WaitMs(left_ms)),
        }
    }

    fn grace_left_ms(&self, id: ConnectionId, now_ms: u64) -> u64 {
        (self.rows[&id].since_ms + GRACE_MS).saturating_sub(now_ms)
    }

    fn largest_holding(&self) -> Option<&Holding> {
        // A rank does not contain its holder, but the row of any of its connections does.
        let Reverse(oldest) = self.holdings.highest_rank()?.oldest;
        self.holdings.get(&self.rows[&oldest].holder)
    }

    /// Adds a row to every level of the tree.
    fn attach(&mut self, id: ConnectionId, row: Row<Holder, Handle>) {
        debug_assert!(!self.rows.contains_key(&id), "{id:?} would be counted twice");

        self.holdings.update(&row.holder, |holding| {
            holding.weight += row.weight;
            holding.by_age.insert(id);
            holding.shares.update(&row.source, |share| {
                share.weight += row.weight;
                share.connections.insert(row.eviction_rank(id));
            });
        });

        self.weight += row.weight;
        self.rows.insert(id, row);
    }

    /// Removes a row from every level of the tree. A row is detached before it is changed, because
    /// its fields determine its rank.
    fn detach(&mut self, id: ConnectionId) -> Option<Row<Holder, Handle>> {
        let row = self.rows.remove(&id)?;
        self.weight -= row.weight;

        self.holdings.update(&row.holder, |holding| {
            holding.weight -= row.weight;
            holding.by_age.remove(&id);
            holding.shares.update(&row.source, |share| {
                share.weight -= row.weight;
                let was_listed = share.connections.remove(&row.eviction_rank(id));
                debug_assert!(was_listed, "{id:?} is missing from the share of {:?}", row.source);
            });
        });

        Some(row)
    }
}

/// One connection.
#[derive(Debug)]
struct Row<Holder, Handle> {
    holder: Holder,
    /// The result of [`source_of`], or `None` if the caller gave no address.
    source: Option<IpAddr>,
    weight: usize,
    is_expendable: bool,
    /// The time at which the connection was added, and its grace period began.
    since_ms: u64,
    handle: Handle,
}

impl<Holder, Handle> Row<Holder, Handle> {
    fn eviction_rank(&self, id: ConnectionId) -> EvictionRank {
        EvictionRank { is_expendable: self.is_expendable, weight: self.weight, id: Reverse(id) }
    }
}

/// The sort key of a connection in its share. The highest is evicted first: an expendable
/// connection before any other, then the heaviest, then the oldest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct EvictionRank {
    is_expendable: bool,
    weight: usize,
    id: Reverse<ConnectionId>,
}

/// The connections that a holder has from one source address.
#[derive(Debug, Default)]
struct SourceShare {
    weight: usize,
    connections: BTreeSet<EvictionRank>,
}

/// The sort key of a share in its holding. The heaviest share is highest.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ShareRank {
    weight: usize,
    next_victim: EvictionRank,
}

impl ShareRank {
    fn victim(&self) -> ConnectionId {
        self.next_victim.id.0
    }
}

impl Ranked for SourceShare {
    type Rank = ShareRank;

    fn rank(&self) -> Option<ShareRank> {
        Some(ShareRank { weight: self.weight, next_victim: *self.connections.last()? })
    }
}

/// All connections of one holder.
#[derive(Debug, Default)]
struct Holding {
    weight: usize,
    /// Oldest first, because ids increase.
    by_age: BTreeSet<ConnectionId>,
    shares: RankedMap<Option<IpAddr>, SourceShare>,
}

/// The sort key of a holding in the table. The heaviest is highest, and among equals the one with
/// the oldest connection.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct HoldingRank {
    weight: usize,
    oldest: Reverse<ConnectionId>,
}

impl Ranked for Holding {
    type Rank = HoldingRank;

    fn rank(&self) -> Option<HoldingRank> {
        Some(HoldingRank { weight: self.weight, oldest: Reverse(*self.by_age.first()?) })
    }
}

/// A group of connections that competes with other groups. The default is the empty group.
trait Ranked: Default {
    type Rank: Ord;

    /// Returns `None` if the group is empty. A rank contains the id of one of the group's
    /// connections, so no two groups have the same rank.
    fn rank(&self) -> Option<Self::Rank>;
}

/// A map of groups that finds its highest rank in logarithmic time. No group is empty, and `ranks`
/// holds the current rank of each.
#[derive(Debug)]
struct RankedMap<Key, Group: Ranked> {
    groups: BTreeMap<Key, Group>,
    ranks: BTreeSet<Group::Rank>,
}

impl<Key, Group: Ranked> Default for RankedMap<Key, Group> {
    fn default() -> Self {
        Self { groups: BTreeMap::new(), ranks: BTreeSet::new() }
    }
}

impl<Key: Clone + Ord, Group: Ranked> RankedMap<Key, Group> {
    fn get(&self, key: &Key) -> Option<&Group> {
        self.groups.get(key)
    }

    fn iter(&self) -> impl Iterator<Item = (&Key, &Group)> {
        self.groups.iter()
    }

    fn highest_rank(&self) -> Option<&Group::Rank> {
        self.ranks.last()
    }

    /// Changes a group and updates its rank. Creates the group if it is missing, and drops it if it
    /// becomes empty.
    fn update(&mut self, key: &Key, change: impl FnOnce(&mut Group)) {
        let group = self.groups.entry(key.clone()).or_default();
        if let Some(old_rank) = group.rank() {
            self.ranks.remove(&old_rank);
        }

        change(group);

        if let Some(new_rank) = group.rank() {
            self.ranks.insert(new_rank);
        } else {
            self.groups.remove(key);
        }
        debug_assert_eq!(self.ranks.len(), self.groups.len(), "each group has one rank");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a table with one connection for each letter, at intervals of 10 ms.
    fn table_of(holders: &str) -> ConnectionTable<char, ()> {
        let mut table = ConnectionTable::default();
        for (holder, at) in holders.chars().zip(0..) {
            table.insert(holder, 1, 10 * at, ());
        }
        table
    }

    #[test]
    fn the_largest_holder_loses_connections_until_the_shares_are_equal() {
        let mut table = table_of("abbbbb");
        assert_eq!(table.victim_for(&'b', 1), None);
        assert_eq!(table.victim_for(&'c', 1), Some(ConnectionId(1)));
        while let Some(victim) = table.victim_for(&'c', 1) {
            table.remove(victim);
            table.insert('c', 1, 50, ());
        }
        assert_eq!(Vec::from_iter(table.holders()), [(&'a', 1, 1), (&'b', 3, 3), (&'c', 2, 2)]);
        assert_eq!(table.victim_for(&'b', 1), None);
    }

    #[test]
    fn the_heaviest_connection_goes_first_and_nothing_is_left_behind() {
        let mut table = table_of("aaabb");
        table.set_weight(ConnectionId(4), 9);
        assert_eq!((table.victim(), table.weight()), (Some(ConnectionId(4)), 13));
        table.set_expendable(ConnectionId(0), true);
        table.set_expendable(ConnectionId(3), true);
        assert_eq!(table.victim(), Some(ConnectionId(3)));
        while let Some(victim) = table.victim() {
            table.remove(victim);
            table.set_weight(victim, 7);
        }
        assert_eq!((table.len(), table.weight(), table.holders().count()), (0, 0, 0));
    }

    #[test]
    fn the_largest_address_of_a_holder_loses_connections_until_the_shares_are_equal() {
        let [old, greedy, new] = [1, 2, 3].map(|host| Some(IpAddr::from([10, 0, 0, host])));
        let mut table = ConnectionTable::default();
        for address in [old, greedy, greedy, greedy, greedy] {
            table.insert_from('a', address, 1, 0, ());
        }
        table.set_expendable(ConnectionId(0), true);
        assert_eq!(table.victim_for(&'b', 1), Some(ConnectionId(1)));
        assert_eq!(table.victim_within(&'a', greedy, 1), None);
        assert!(table.is_crowded_out(&'a', new) && !table.is_crowded_out(&'a', greedy));

        for victim in [1, 2].map(ConnectionId) {
            assert_eq!(table.victim_within(&'a', new, 1), Some(victim));
            table.remove(victim);
            table.insert_from('a', new, 1, 0, ());
        }
        for address in [old, greedy, new] {
            assert_eq!(table.victim_within(&'a', address, 1), None);
            assert!(!table.is_crowded_out(&'a', address));
        }
    }

    #[test]
    fn a_flood_from_one_address_evicts_only_its_own_connections() {
        let table = table_of("abbb");
        assert_eq!(table.turnover(GRACE_MS), Some(Turnover::WaitMs(10)));
        assert_eq!(table.turnover(GRACE_MS + 10), Some(Turnover::Evict(ConnectionId(1))));
    }

    #[test]
    fn a_flood_from_many_addresses_does_not_shorten_the_grace_of_the_largest_holder() {
        assert_eq!(table_of("abcdee").turnover(GRACE_MS), Some(Turnover::Evict(ConnectionId(0))));
    }

    #[test]
    fn an_ipv6_network_is_one_source() {
        let source = |text: &str| source_of(text.parse().unwrap());
        assert_eq!(source("2001:db8::1"), source("2001:db8::2:3"));
        assert_ne!(source("2001:db8::1"), source("2001:db8:0:1::1"));
        assert_ne!(source("::ffff:10.0.0.1"), source("::ffff:10.0.0.2"));
    }
}
