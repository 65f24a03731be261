//! A server accepts a connection only from a peer that belongs to its cluster (protocol T1), and
//! contacts no peer before its new incarnation is on disk (protocol T9).

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use quorate_api::NodeId;
use quorate_server::internals::net::{HelloReply, NodeIdentity, Purpose};

use super::Rule;
use super::wire::Event;
use super::wire::frames::PeerConnection;
use super::world::World;
use crate::machines::DiskActivity;

#[derive(Default)]
pub struct Handshakes {
    /// What each process says about itself when it dials, by its incarnation.
    identities: BTreeMap<u64, NodeIdentity>,
    /// The bytes that each server has added to its list of incarnations, but has not synced.
    unsynced_starts: BTreeMap<NodeId, Vec<u8>>,
}

impl Rule for Handshakes {
    fn observe(&mut self, world: &World, event: &Event) -> anyhow::Result<()> {
        match event {
            Event::Disk(id, DiskActivity::Wrote { path, bytes }) if path.ends_with("starts") => {
                self.unsynced_starts.insert(*id, bytes.to_vec());
            }
            Event::Disk(id, DiskActivity::Synced { path }) if path.ends_with("starts") => {
                self.unsynced_starts.remove(id);
            }
            Event::Handshake(handshake)
                if handshake.connection.hello.purpose != Purpose::Bootstrap =>
            {
                let connection = &handshake.connection;
                self.note_dialler(connection)?;
                if let HelloReply::Accepted { incarnation, .. } = handshake.reply {
                    self.check_accepted(world, connection, incarnation).with_context(|| {
                        format!("server {} accepts {:?}", connection.listener, connection.hello)
                    })?;
                }
            }
            _ => {}
        }
        Ok(())
    }
}

impl Handshakes {
    fn note_dialler(
        &mut self,
        PeerConnection { dialler, hello, .. }: &PeerConnection,
    ) -> anyhow::Result<()> {
        self.identities.insert(hello.from.incarnation, hello.from.clone());
        let start = hello.info.start.map(u64::to_le_bytes);
        let unsynced = self.unsynced_starts.get(dialler);
        ensure!(
            start.zip(unsynced).is_none_or(|(start, unsynced)| !unsynced.ends_with(&start)),
            "server {dialler} dials before its incarnation is on disk (protocol T9)"
        );
        Ok(())
    }

    fn check_accepted(
        &self,
        world: &World,
        connection: &PeerConnection,
        incarnation: u64,
    ) -> anyhow::Result<()> {
        let hello = &connection.hello;
        if let Some(own) = self.identities.get(&incarnation) {
            ensure!(hello.from.cluster == own.cluster, "it is of another cluster (protocol T1)");
            ensure!(hello.to == own.node, "it has dialled another member (protocol T1)");
            ensure!(hello.from.policy == own.policy, "it has another policy (protocol T1)");
        }

        let Some(insight) = &world.servers[&connection.listener].raft else { return Ok(()) };
        let member = insight.membership.stored.membership().get_node(&hello.from.node);
        ensure!(
            member.is_none_or(|it| it.name == hello.info.name && it.disk == hello.info.disk),
            "that member has another name or disk (protocol T1)"
        );
        Ok(())
    }
}
