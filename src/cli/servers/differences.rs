//! Finds the settings in which the servers of one cluster differ. Each server has its own flags, so
//! an operator can change a setting on some servers and forget the others.

use std::collections::BTreeMap;

use quorate_api::ClusterStatus;

/// A setting that is not the same on all servers.
pub(crate) struct Difference {
    /// A sentence that names the servers, the consequence and the remedy.
    pub text: String,
    /// True if clients can get wrong results or be rejected.
    pub is_harmful: bool,
}

/// Compares the default modes, the credentials and the memory budgets of the servers.
pub(crate) fn find(statuses: &[ClusterStatus]) -> Vec<Difference> {
    let mut differences = Vec::new();

    if let Some(list) = list_if_different(statuses, default_mode) {
        let text = format!(
            "the servers have different default modes ({list}), so a request without a mode can \
             get the same name in both registries: give all servers the same --mode"
        );
        differences.push(Difference { text, is_harmful: true });
    }

    if let Some(list) = list_if_different(statuses, |status| credentials(status, &statuses[0])) {
        let text = format!(
            "the servers have different credentials ({list}), so some reject a client that others \
             accept: give all servers the same --credentials file, or move its access tokens into \
             the cluster with `quorate credential import`"
        );
        differences.push(Difference { text, is_harmful: true });
    }

    if let Some(list) = list_if_different(statuses, memory_budget) {
        let text = format!(
            "the servers have different memory budgets ({list}), and the smallest one limits both \
             registries: give all servers the same --memory"
        );
        differences.push(Difference { text, is_harmful: false });
    }
    differences
}

/// Lists the servers by their value of a setting, as in "ap on node-3; cp on node-1, node-2".
/// Returns `None` if they all agree. A server for which `setting` returns `None` is left out.
fn list_if_different(
    statuses: &[ClusterStatus],
    setting: impl Fn(&ClusterStatus) -> Option<String>,
) -> Option<String> {
    let mut names_by_value = BTreeMap::<String, Vec<&str>>::new();
    for status in statuses {
        if let Some(value) = setting(status)
            && let Some(server) = status.member(status.node)
        {
            names_by_value.entry(value).or_default().push(&server.name);
        }
    }
    if names_by_value.len() <= 1 {
        return None;
    }

    let groups =
        names_by_value.iter().map(|(value, names)| format!("{value} on {}", names.join(", ")));
    Some(groups.collect::<Vec<_>>().join("; "))
}

fn default_mode(status: &ClusterStatus) -> Option<String> {
    let settings = status.settings.as_ref()?;
    Some(settings.default_mode.to_string())
}

/// Describes a server's credentials by their digest, if that is comparable with the digest of the
/// `reference` server.
fn credentials(status: &ClusterStatus, reference: &ClusterStatus) -> Option<String> {
    let settings = status.settings.as_ref()?;
    let Some(digest) = &settings.credentials else {
        return Some("none".to_owned());
    };

    // The digest is keyed with a secret of the first member. Servers that disagree about who that
    // is have different digests even for the same credentials.
    let first_member = |status: &ClusterStatus| status.nodes.first().map(|member| member.id);
    if first_member(status) != first_member(reference) {
        return None;
    }
    Some(format!("digest {digest}"))
}

fn memory_budget(status: &ClusterStatus) -> Option<String> {
    Some(format!("{} MiB", status.memory.budget_bytes >> 20))
}
