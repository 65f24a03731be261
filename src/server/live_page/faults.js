// Injects faults: cuts and heals links, and kills, pauses and starts nodes.

import { call } from "./api.js";
import { redraw, showError } from "./display.js";
import { controlUrl, isCut, isUp, pollCluster, serverIds, servers } from "./cluster.js";

const DROP = { drop: true, delay_ms: 0, loss: 0 };

/**
 * Cuts and heals links. `shouldCut(one, other)` returns true to cut a link, false to heal it, and
 * null to leave it. Both ends drop messages, so that a cut holds while one end restarts.
 */
export async function setLinks(shouldCut) {
  const updateServer = async (server) => {
    const { ok, body } = await call(server.url, "GET", "/v1/faults");
    if (!ok) return;
    const peers = { ...body.peers };
    for (const peer of serverIds().filter((other) => other !== server.id)) {
      const cut = shouldCut(Math.min(server.id, peer), Math.max(server.id, peer));
      if (cut) peers[peer] = { outgoing: DROP, incoming: DROP };
      if (cut === false) delete peers[peer];
    }
    const answer = await call(server.url, "PUT", "/v1/faults", { peers });
    if (answer.ok) server.faults = answer.body.peers;
    else showError(`Server ${server.id} refused the change: ${answer.body.title}`);
  };
  await Promise.all([...servers.values()].filter((server) => server.faults && isUp(server)).map(updateServer));
  redraw();
}

export const toggleLink = (one, other) => {
  const cut = !isCut(one, other);
  return setLinks((a, b) => (a === one && b === other ? cut : null));
};

export const healAll = () => setLinks(() => false);

/** Kills, pauses, resumes or restarts nodes. */
export async function controlServers(action, nodes) {
  await Promise.all(nodes.map((id) => call(controlUrl, "POST", `/nodes/${id}/${action}`)));
  await pollCluster();
  redraw();
}
