//! The record of a node's cluster id outside its data directory (protocol T4).
//!
//! A node with an empty disk cannot tell a first start from the loss of its data. The file of
//! `--cluster-id-file` survives that loss, and then keeps the node from bootstrapping a second
//! cluster. The node may still join any cluster, such as one that was restored from a backup.

use quorate_input::Text;

use super::config::Config;
use crate::env::Env;

/// Returns the id of the cluster in which this node has been, if it has recorded one.
pub(super) async fn read(env: &Env, config: &Config) -> Option<String> {
    let path = config.cluster_id_file.clone()?;
    let disk = env.disk.clone();
    let content = env.spawn_blocking(move || disk.read(&path)).await.ok()?.ok()?;
    let id = quorate_input::trim(Text::decode(&content).as_lossy()).escape_debug().to_string();
    if id.is_empty() { None } else { Some(id) }
}

/// Records the id of this node's cluster. A node that cannot do so still serves.
pub(super) async fn record(env: &Env, config: &Config, cluster: &str) {
    let Some(path) = config.cluster_id_file.clone() else { return };
    if read(env, config).await.as_deref() == Some(cluster) {
        return;
    }

    let disk = env.disk.clone();
    let line = format!("{cluster}\n");
    let recording = env.spawn_blocking(move || {
        let created = path.parent().map_or(Ok(()), |directory| disk.create_directory(directory));
        if let Err(error) = created.and_then(|()| disk.replace(&path, line.as_bytes())) {
            tracing::error!(
                "cannot record the cluster id in {}: {error}; make its directory writable, or \
                 choose another --cluster-id-file",
                path.display()
            );
        }
    });
    let _ = recording.await;
}
