//! The record of a node's cluster id outside its data directory (protocol T4).
//!
//! A node with an empty disk cannot tell a first start from the loss of its data. The file of
//! `--cluster-id-file` survives that loss, and then keeps the node from bootstrapping a second
//! cluster. The node may still join any cluster, such as one that was restored from a backup.

use std::io::{self, ErrorKind};

use quorate_input::Text;

use crate::env::Env;
use crate::node::config::Config;

/// Returns the id of the cluster in which this node has been. Only a missing file shows that there
/// is none.
pub(in crate::node) async fn read(env: &Env, config: &Config) -> io::Result<Option<String>> {
    let Some(path) = config.cluster_id_file.clone() else { return Ok(None) };
    let disk = env.disk.clone();
    let reading = env.spawn_blocking(move || disk.read(&path));
    let content = match reading.await.map_err(io::Error::other)? {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        result => result?,
    };

    let id = quorate_input::trim(Text::decode(&content).as_lossy()).escape_debug().to_string();
    if id.is_empty() { Err(io::Error::other("the file is empty")) } else { Ok(Some(id)) }
}

/// Records the id of this node's cluster. A node that cannot do so still serves.
pub(in crate::node) async fn record(env: &Env, config: &Config, cluster: &str) {
    let Some(path) = config.cluster_id_file.clone() else { return };
    if read(env, config).await.is_ok_and(|id| id.as_deref() == Some(cluster)) {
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
