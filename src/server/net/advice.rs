//! Messages for the operator of a node that its peers reject, each with the way to recover.
//!
//! Most concern a data directory that was copied (protocol T9). A node that is *rolled back*, by
//! starting it on an older copy, has forgotten votes and writes that it had acknowledged. A copy
//! that runs beside the original would vote twice under one id.

use quorate_api::NodeId;

/// The advice for a node whose data directory is lost or damaged. Restoring an earlier copy of the
/// directory does not help: the node would forget writes that it has acknowledged since, and those
/// writes could be lost.
pub const REPLACE_NODE: &str = "start the server with an empty --data, with --replace, and with \
    other servers as --seeds. If no majority of the servers is left, see `quorate restore --help`";

/// Returns the message for the operator of a node that was removed.
pub fn removed_from_cluster(node: NodeId) -> String {
    format!(
        "server {node} was removed from this cluster permanently: start it with an empty --data to \
         join as a new server"
    )
}

/// Returns the message for the operator of a node whose data directory was rolled back.
pub fn older_copy(node: NodeId) -> String {
    format!(
        "server {node} runs on an older copy of its data directory, or has run on one, and may \
         have lost writes that it acknowledged: {REPLACE_NODE}"
    )
}

/// Returns the message about a rolled-back node when the node `me` has no leader other than that
/// node. The rolled-back node may lead the others, or may have elected their leader. The message
/// does not advise wiping it, because the nodes that still serve could lose their quorum.
pub(super) fn older_copy_may_lead(node: NodeId, me: NodeId) -> String {
    format!(
        "server {node} runs on an older copy of its data directory, and server {me} has no leader \
         without it, so acknowledged writes may be lost. Keep all data directories, and start the \
         servers that are down. If this message remains, you have to choose. {}",
        choose_history(me)
    )
}

/// Returns the advice for a cluster whose leader may lack writes that the node `me` has.
pub fn choose_history(me: NodeId) -> String {
    format!(
        "To keep the writes that server {me} has, stop all servers and use `quorate restore \
         --from` with the directory of server {me}. To keep the writes of the servers that still \
         serve instead, run `quorate cluster remove {me}` at one of them, and restart server {me} \
         with an empty --data"
    )
}

/// Returns the message about a process that runs on a copy of a running node's data directory.
pub fn running_twice(node: NodeId, address: &str) -> String {
    format!(
        "server {node} is still running at {address}, so a second process on a copy of its data \
         directory is rejected: stop the copy, and leave the running server as it is. For a drill, \
         turn the copy into a separate cluster with `quorate restore --from`"
    )
}
