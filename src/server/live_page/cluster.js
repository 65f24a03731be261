// The state of the cluster. The browser polls each node directly, because during a cut no node
// knows the state of all the others.

import { call, needsConsent, originOf } from "./api.js";

/** The URL at which `quorate dev` kills, pauses and starts nodes. Empty on other clusters. */
export const controlUrl = document.documentElement.dataset.control;
/** A busy node may miss one call. */
const MISSES_MAX = 2;

/** The nodes by id. `status` is null without an answer. `faults` is false if they are disabled. */
export const servers = new Map();

export const canCut = () => [...servers.values()].some((server) => server.faults);
export const answeringServers = () => [...servers.values()].filter((server) => server.status);
/** Returns the Raft leader. A node that reports itself as the leader is preferred. */
export const leaderId = () => {
  const self = answeringServers().find(({ id, status }) => status.leader === id);
  return (self ?? answeringServers().find(({ status }) => status.leader))?.status.leader;
};
export const serverIds = () => [...servers.keys()].sort((a, b) => a - b);
export const formatServers = (nodes) => {
  const text = [...nodes]
    .sort((a, b) => a - b)
    .join(", ")
    .replace(/, (\d+)$/, " and $1");
  return `${nodes.length === 1 ? "server" : "servers"} ${text}`;
};

/** Polls all nodes. Returns false if the access token is missing or wrong. */
export async function pollCluster() {
  if (!servers.size) {
    const first = await call(location.origin, "GET", "/v1/cluster");
    if (!first.ok) return first.status !== 401;
    updateMembers([first.body], first.body.node);
  }
  const [, ...answers] = await Promise.all([pollControl(), ...[...servers.values()].map(pollServer)]);
  updateMembers(answeringServers().map((server) => server.status));
  return answeringServers().length > 0 || !answers.includes(401);
}

/** Updates the members and their URLs. `home` is the node that served this page. */
function updateMembers(statuses, home) {
  const members = new Map(statuses.flatMap((status) => status.nodes.map((member) => [member.id, member])));
  for (const [id, { http }] of members) {
    if (!servers.has(id)) servers.set(id, { id, url: null, status: null, faults: null, misses: 0 });
    const server = servers.get(id);
    if (id === home) server.home = true;
    server.url = server.home ? location.origin : (originOf(http) ?? server.url);
  }
  if (members.size) for (const id of serverIds()) if (!members.has(id)) servers.delete(id);
}

async function pollServer(server) {
  if (!server.url || needsConsent(server.url)) {
    server.status = null;
    return 0;
  }
  const faults = server.faults === false ? null : call(server.url, "GET", "/v1/faults");
  const status = await call(server.url, "GET", "/v1/cluster");
  // From this browser, the address of one node may lead to another one.
  const isOwn = status.ok && (server.home || status.body.node === server.id);
  server.misses = isOwn ? 0 : server.misses + 1;
  if (isOwn) server.status = status.body;
  else if (status.status || server.misses >= MISSES_MAX) server.status = null;
  const found = await faults;
  if (found?.ok) server.faults = found.body.peers;
  else if (found?.status === 404) server.faults = false;
  return status.status;
}

async function pollControl() {
  if (!controlUrl) return;
  const answer = await call(controlUrl, "GET", "/nodes");
  for (const { node: id, condition } of answer.ok ? answer.body : []) {
    if (servers.has(id)) servers.get(id).condition = condition;
  }
}

/** Returns the best state that any peer reports for a node: alive, suspect, down or unknown. */
export function stateSeenByPeers(id) {
  const states = answeringServers().map((server) => server.status.nodes.find((member) => member.id === id)?.state);
  return ["alive", "suspect", "down"].find((state) => states.includes(state)) ?? "unknown";
}

/** Returns whether a node lives according to its peers, but gives this page no answer. */
export const isOutOfSight = (server) => !controlUrl && !server.status && stateSeenByPeers(server.id) === "alive";

/** Returns the nodes that the page does not ask until the user lets it send them the token. */
export const serversAwaitingConsent = () => [...servers.values()].filter(({ url }) => url && needsConsent(url));

/** Returns the label for a node's state. */
export function stateOf(server) {
  if (server.condition === "down") return "killed";
  if (server.condition === "paused") return "paused";
  if (!server.status) return stateSeenByPeers(server.id);
  const { leader, quorum } = server.status;
  if (leader === server.id) return "leads";
  // A follower trusts its leader, which may have lost the others.
  return quorum && servers.get(leader)?.status?.quorum !== false ? "follows" : "no majority";
}

export const isUp = (server) => Boolean(server.status) && !["killed", "paused"].includes(stateOf(server));

/** Returns whether a link is cut. Either end may have the fault. */
export function isCut(one, other) {
  const drops = (at, peer) => {
    const { faults, condition } = servers.get(at);
    // Faults are kept in memory, so a killed process has none.
    return condition !== "down" && Boolean(faults?.[peer]?.outgoing.drop || faults?.[peer]?.incoming.drop);
  };
  return drops(one, other) || drops(other, one);
}

/** Returns every pair of nodes, the lower id first. */
export const serverPairs = () =>
  serverIds().flatMap((one) =>
    serverIds()
      .filter((other) => other > one)
      .map((other) => [one, other]),
  );

/** Returns the groups of nodes that still reach each other, the smallest first. */
export function findSides() {
  const remaining = new Set(serverIds());
  const found = [];
  for (const first of remaining) {
    const side = [first];
    remaining.delete(first);
    for (const id of side) {
      const reached = [...remaining].filter((other) => !isCut(id, other));
      side.push(...reached);
      reached.forEach((other) => remaining.delete(other));
    }
    found.push(side.sort((a, b) => a - b));
  }
  return found.sort((a, b) => a.length - b.length);
}
