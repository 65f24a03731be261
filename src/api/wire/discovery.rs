//! The members of a group, in the format of Prometheus's HTTP service discovery.
//!
//! Prometheus polls a URL for the addresses that it should scrape (*targets*). It expects a list of
//! *target groups*, each with labels that its targets share. Members with equal metadata form one
//! target group. For example, two members of `web` with the metadata `{"rack":"b2"}` become:
//!
//! ```text
//! [{"targets": ["10.0.0.5:80", "10.0.0.6:80"],
//!   "labels": {"__meta_quorate_group": "web", "__meta_quorate_meta_rack": "b2"}}]
//! ```

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use serde::Serialize;
use serde_json::value::RawValue;

use super::host::split_address;
use super::json::bytes;
use crate::model::ident::{Group, Meta};

const GROUP_LABEL: &str = "__meta_quorate_group";
const HIDDEN_LABEL: &str = "__meta_quorate_hidden";
const META_LABEL_PREFIX: &str = "__meta_quorate_meta_";
/// The JSON around a target: two quotes and a comma.
const TARGET_BYTES: usize = 3;
/// An estimate of the JSON around the targets and labels of a target group.
const TARGET_GROUP_BYTES: usize = 64;

/// Targets that have the same labels.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PrometheusTargetGroup {
    /// Members, as HOST:PORT.
    targets: Vec<String>,
    /// `__meta_quorate_group`, and `__meta_quorate_meta_KEY` for each key of the members' metadata.
    /// Hidden members, such as failing instances, also have `__meta_quorate_hidden`.
    labels: BTreeMap<String, String>,
}

/// The members of one group, grouped by their metadata, and by whether they are hidden.
pub struct PrometheusTargets {
    group: Group,
    by_meta: BTreeMap<(Meta, bool), PrometheusTargetGroup>,
}

impl PrometheusTargets {
    /// Creates an empty list of targets, which will be labelled with this group.
    pub fn new(group: Group) -> Self {
        Self { group, by_meta: BTreeMap::new() }
    }

    /// Adds a member as a target, unless it is not of the form `HOST:PORT`. Returns about how many
    /// bytes of JSON were added, so that the caller can limit the size of the response.
    pub fn add(&mut self, member: &str, meta: &Meta, is_hidden: bool) -> usize {
        if split_address(member).is_none() {
            return 0;
        }

        // Members with equal metadata share their labels, so only the first of them adds those.
        let mut added_bytes = member.len() + TARGET_BYTES;
        let target_group = match self.by_meta.entry((meta.clone(), is_hidden)) {
            Entry::Occupied(existing) => existing.into_mut(),
            Entry::Vacant(vacant) => {
                let mut labels = labels(&self.group, meta);
                labels.extend(is_hidden.then(|| (HIDDEN_LABEL.to_owned(), true.to_string())));
                let label_bytes: usize =
                    labels.iter().map(|(name, value)| name.len() + value.len()).sum();
                added_bytes += TARGET_GROUP_BYTES + label_bytes;
                vacant.insert(PrometheusTargetGroup { targets: Vec::new(), labels })
            }
        };

        target_group.targets.push(member.to_owned());
        added_bytes
    }

    /// Returns the JSON that Prometheus reads.
    pub fn json(&self) -> Vec<u8> {
        bytes(256, &self.by_meta.values().collect::<Vec<_>>())
    }
}

/// Returns a label for the group, and one for each top-level key of the metadata.
fn labels(group: &Group, meta: &Meta) -> BTreeMap<String, String> {
    let fields: BTreeMap<String, &RawValue> =
        serde_json::from_str(meta.as_str()).unwrap_or_default();

    let mut labels = BTreeMap::from([(GROUP_LABEL.to_owned(), group.to_string())]);
    for (key, json) in fields {
        // The name of a Prometheus label may contain only letters, digits and underscores.
        let key = key.replace(|c: char| !c.is_ascii_alphanumeric(), "_");

        // A string is unquoted. Any other value stays JSON, so that a number keeps all its digits.
        let value: String =
            serde_json::from_str(json.get()).unwrap_or_else(|_| json.get().to_owned());
        labels.insert(format!("{META_LABEL_PREFIX}{key}"), value);
    }
    labels
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_becomes_labels_with_valid_names_and_string_values() {
        let meta = concat!(
            r#"{"rack":"b2","size":12345678901234567890,"on call":true,"tags":["a","#,
            r#""b"],"no":null,"ä":"\"\n"}"#,
        );
        let labels = labels(&"web".parse().unwrap(), &meta.parse().unwrap());
        let labels = labels
            .iter()
            .map(|(name, value)| (name.trim_start_matches("__meta_quorate_"), value.as_str()));
        let expected = [
            ("group", "web"),
            ("meta__", "\"\n"),
            ("meta_no", "null"),
            ("meta_on_call", "true"),
            ("meta_rack", "b2"),
            ("meta_size", "12345678901234567890"),
            ("meta_tags", r#"["a","b"]"#),
        ];
        assert_eq!(labels.collect::<Vec<_>>(), expected);
    }
}
