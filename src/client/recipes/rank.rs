//! The position of a member in a group whose members have to agree on one setting (protocol H5).

use serde_json::{Value, json};

use super::error::RecipeError;
use crate::{Entry, GroupName, Holder};

/// A number that every member of a group carries in its metadata.
#[derive(Clone, Debug)]
pub(super) struct SharedSetting {
    pub group: GroupName,
    pub key: &'static str,
    pub value: usize,
}

/// A member's position in the order of fencing tokens, which is the order of joining.
pub(super) struct Rank {
    /// The number of earlier members, except those that are leaving a pool.
    pub ahead: usize,
    /// The number of members that have the same setting and are not leaving, always including this
    /// member.
    pub members: usize,
    /// True if an earlier member has a different setting. That member normally fails and leaves,
    /// but its setting wins if it becomes the oldest first. Until then, this member must not
    /// acquire anything.
    pub is_disputed: bool,
}

impl SharedSetting {
    pub fn meta(&self) -> String {
        json!({ self.key: self.value }).to_string()
    }

    pub fn leaving_meta(&self) -> String {
        json!({ self.key: self.value, "leaving": true }).to_string()
    }

    /// Returns the rank of the caller's own member, if the entries include it.
    ///
    /// # Errors
    ///
    /// [`RecipeError::Mismatch`] if the oldest member has another setting.
    pub fn rank(
        &self,
        entries: &[Entry],
        is_own: impl Fn(&Entry) -> bool,
    ) -> Result<Option<Rank>, RecipeError> {
        let mut members = Vec::from_iter(
            entries.iter().filter(|entry| matches!(entry.holder, Holder::Member(..))),
        );
        members.sort_by_key(|member| member.token);
        let Some(position) = members.iter().position(|member| is_own(member)) else {
            return Ok(None);
        };

        let metas = Vec::from_iter(
            members.iter().map(|member| member.meta.decode::<Value>().unwrap_or_default()),
        );
        let agrees = |meta: &Value| meta[self.key] == self.value;
        let stays = |meta: &Value| meta["leaving"] != true;
        if !agrees(&metas[0]) {
            let oldest = members[0];
            return Err(RecipeError::Mismatch {
                setting: self.key,
                ours: self.value,
                theirs: oldest.meta.as_str().to_owned(),
                group: self.group.to_string(),
                member: oldest.holder_text().to_owned(),
            });
        }
        let earlier = &metas[..position];
        let ahead = earlier.iter().filter(|meta| stays(meta)).count();
        let behind =
            metas[position + 1..].iter().filter(|meta| agrees(meta) && stays(meta)).count();
        Ok(Some(Rank {
            ahead,
            members: ahead + 1 + behind,
            is_disputed: !earlier.iter().all(agrees),
        }))
    }
}
