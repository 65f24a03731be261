//! Finds the settings in which the servers of one cluster differ.

use std::collections::BTreeMap;

use quorate_api::ClusterStatus;

/// A setting that is not the same on all servers.
pub(crate) struct Difference {
    /// A sentence that names the servers, the consequence and the remedy.
    pub text: String,
    /// True if clients can get wrong results or be rejected.
    pub is_harmful: bool,
}

/// Compares the servers.
pub(crate) fn find(statuses: &[ClusterStatus]) -> Vec<Difference> {
    let modes =
        compare(statuses, |status| Some(status.settings.as_ref()?.default_mode.to_string()));
    let modes = modes.map(|list| Difference {
        text: format!(
            "the servers have different default modes ({list}), so a request without a mode can \
             get the same name in both registries: give all servers the same --mode"
        ),
        is_harmful: true,
    });

    // The key of a digest comes from the first member, so only those digests are comparable.
    let first_member = |status: &ClusterStatus| status.nodes.first().map(|member| member.id);
    let credentials = compare(statuses, |status| match &status.settings.as_ref()?.credentials {
        Some(_) if first_member(status) != first_member(&statuses[0]) => None,
        Some(digest) => Some(format!("digest {digest}")),
        None => Some("none".to_owned()),
    });
    let credentials = credentials.map(|list| Difference {
        text: format!(
            "the servers have different credentials ({list}), so some reject a client that others \
             accept: give all servers the same --credentials file"
        ),
        is_harmful: true,
    });

    let budget = |status: &ClusterStatus| Some(format!("{} MiB", status.memory.budget_bytes >> 20));
    let budgets = compare(statuses, budget).map(|list| Difference {
        text: format!(
            "the servers have different memory budgets ({list}), and the smallest one limits both \
             registries: give all servers the same --memory"
        ),
        is_harmful: false,
    });
    [modes, credentials, budgets].into_iter().flatten().collect()
}

/// Lists the servers by their value of a setting, if there are several values.
fn compare(
    statuses: &[ClusterStatus],
    value: impl Fn(&ClusterStatus) -> Option<String>,
) -> Option<String> {
    let mut servers = BTreeMap::<String, Vec<&str>>::new();
    for status in statuses {
        if let Some((value, own)) = value(status).zip(status.member(status.node)) {
            servers.entry(value).or_default().push(&own.name);
        }
    }
    let groups = servers.iter().map(|(value, names)| format!("{value} on {}", names.join(", ")));
    (servers.len() > 1).then(|| Vec::from_iter(groups).join("; "))
}
