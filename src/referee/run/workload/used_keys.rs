//! The names and groups that a part of the workload has used, so that the run can read them all at
//! its end.

use std::collections::BTreeSet;

#[derive(Clone, Debug, Default)]
pub struct UsedKeys {
    pub names: BTreeSet<String>,
    pub groups: BTreeSet<String>,
}

impl UsedKeys {
    pub fn merge(&mut self, other: &Self) {
        self.names.extend(other.names.iter().cloned());
        self.groups.extend(other.groups.iter().cloned());
    }
}
