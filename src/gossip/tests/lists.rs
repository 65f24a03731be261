//! Lists are complete, however many hidden entries lie between their items (protocol A1).

use quorate_api::{Action, Holder, Meta, Page, Query, QueryResult};
use test_kit::text;

use super::cluster::{SimConfig, TestCluster, granted};

/// Reads a list at node 1 in pages of two items, and returns its keys.
fn keys(cluster: &TestCluster, query: impl Fn(Page) -> Query) -> Vec<String> {
    let mut all = Vec::new();
    let mut after = None;
    loop {
        let page = Page { prefix: "k".to_owned(), after, limit: 2 };
        after = match cluster.query(1, &query(page)) {
            QueryResult::Entries { entries, next } => {
                all.extend(entries.iter().map(|entry| match &entry.holder {
                    Holder::Owner(name, _) => name.to_string(),
                    Holder::Member(_, member) => member.to_string(),
                }));
                next
            }
            QueryResult::Groups { groups, next } => {
                all.extend(groups.iter().map(|listed| listed.group.to_string()));
                next
            }
            QueryResult::Leases { leases, next } => {
                all.extend(leases.iter().map(|listed| listed.lease.to_string()));
                next
            }
            other => panic!("{other:?}"),
        };
        if after.is_none() {
            return all;
        }
    }
}

#[test]
fn a1_the_pages_of_each_list_have_every_visible_item_once_and_no_hidden_one() {
    let mut cluster = TestCluster::new(1, 3, SimConfig::default());

    // Each key names a lease, a name, a group, and a member. Those of node 3 will be hidden.
    for (at, node) in [3, 1, 2, 3, 3, 3, 1, 2, 1, 3].into_iter().enumerate() {
        let key = format!("k{at}");
        let lease = text(&key);
        let ttl_ms = if node == 3 { 1_000 } else { 60_000 };
        cluster.execute(node, Action::CreateLease { lease: Some(lease), ttl_ms, credential: None });
        granted(cluster.register_with(node, &key, "o", &text(&key)));
        for group in ["all", &key] {
            let lease = Some(text(&key));
            let meta = Meta::empty();
            let join = Action::Join { group: text(group), member: text(&key), meta, lease };
            granted(cluster.execute(node, join));
        }
    }
    cluster.run(200);
    assert_eq!(keys(&cluster, |page| Query::Names { page }).len(), 10);

    // The leases of node 3 are hidden after their TTL plus one second.
    cluster.kill(3);
    cluster.run(3_000);

    let visible = ["k1", "k2", "k6", "k7", "k8"];
    assert_eq!(keys(&cluster, |page| Query::Names { page }), visible);
    assert_eq!(keys(&cluster, |page| Query::Groups { page }), visible);
    assert_eq!(keys(&cluster, |page| Query::Leases { page, of: None }), visible);
    let members = |node| keys(&cluster, |page| Query::Members { group: text("all"), page, node });
    assert_eq!(members(None), visible);
    assert_eq!(members(Some(2)), ["k2", "k7"]);
}
