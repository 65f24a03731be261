// Injects faults: cuts and heals links, and kills, pauses and starts nodes.

import { call } from "./api.js";
import { redraw, showError } from "./display.js";
import { controlUrl, formatServers, isCut, isUp, pollCluster, serverIds, servers } from "./cluster.js";

const DROP = { drop: true, delay_ms: 0, loss: 0 };

/**
 * Cuts and heals links. `shouldCut(one, other)` returns true to cut a link, false to heal it, and
 * null to leave it. Both ends drop messages, so that a cut holds while one end restarts.
 */
export async function setLinks(shouldCut) {
  const changed = new Map();
  const updateServer = async (server) => {
    const { ok, body } = await call(server.url, "GET", "/v1/faults");
    if (!ok) return;
    const peers = { ...body.peers };
    for (const peer of serverIds().filter((other) => other !== server.id)) {
      const cut = shouldCut(Math.min(server.id, peer), Math.max(server.id, peer));
      if (cut) peers[peer] = { outgoing: DROP, incoming: DROP };
      if (cut === false) delete peers[peer];
    }
    const response = await call(server.url, "PUT", "/v1/faults", { peers });
    if (response.ok) changed.set(server, response.body.peers);
    else showError(`Server ${server.id} has not confirmed the change. ${response.body.title}`);
  };
  await Promise.all([...servers.values()].filter((server) => server.faults && isUp(server)).map(updateServer));
  // Update all servers together, so that a half-applied partition is never drawn.
  for (const [server, peers] of changed) server.faults = peers;
  redraw();
}

export const toggleLink = (one, other) => {
  const cut = !isCut(one, other);
  return setLinks((a, b) => (a === one && b === other ? cut : null));
};

export async function healAll() {
  await setLinks(() => false);
  const keepsCuts = ({ condition, faults }) => condition === "paused" && Object.keys(faults ?? {}).length;
  const paused = serverIds().filter((id) => keepsCuts(servers.get(id)));
  if (paused.length) showError(`The links of a paused server cannot be healed. Resume ${formatServers(paused)}, and heal again.`);
}

/** Kills, pauses, resumes or restarts nodes. */
export async function controlServers(action, nodes) {
  await Promise.all(nodes.map((id) => call(controlUrl, "POST", `/nodes/${id}/${action}`)));
  await pollCluster();
  redraw();
}
