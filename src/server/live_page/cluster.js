// The state of the cluster. The browser polls each node directly, because during a partition no
// node knows the state of all the others.

import { call, needsConsent, originOf } from "./api.js";
import { redraw } from "./display.js";

/** The URL at which `quorate dev` kills, pauses and starts nodes. Empty on other clusters. */
export const controlUrl = document.documentElement.dataset.control;
/** A busy node may miss one poll. */
const MISSES_MAX = 2;

/** The nodes by id. `status` is null without a response. `faults` is false if disabled. */
export const servers = new Map();

export const canCut = () => [...servers.values()].some((server) => server.faults);
const isStopped = (server) => ["down", "paused"].includes(server.condition);
/** Returns whether a node responds. A killed or paused node is down, despite its last status. */
export const isUp = (server) => Boolean(server.status) && !isStopped(server);
export const reachableServers = () => [...servers.values()].filter(isUp);

/** Returns the Raft leader of the latest term, unless it has stopped or lost its majority. */
export function leaderId() {
  const statuses = reachableServers().map((server) => server.status);
  const id = statuses.filter(({ leader }) => leader).sort((a, b) => b.term - a.term)[0]?.leader;
  const server = servers.get(id);
  return server && (stateOf(server) === "leader" || isOutOfSight(server)) ? id : undefined;
}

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
  const [, ...statusCodes] = await Promise.all([pollControl(), ...[...servers.values()].map(pollServer)]);
  updateMembers(reachableServers().map((server) => server.status));
  return reachableServers().length > 0 || !statusCodes.includes(401);
}

/** Updates the members and their URLs. `home` is the node that served this page. */
function updateMembers(statuses, home) {
  const members = new Map(statuses.flatMap((status) => status.nodes.map((member) => [member.id, member])));
  for (const [id, { http, name }] of members) {
    if (!servers.has(id)) servers.set(id, { id, url: null, status: null, faults: null, misses: 0 });
    const server = servers.get(id);
    server.name = name;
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
  const known = server.faults;
  const faults = server.faults === false ? null : call(server.url, "GET", "/v1/faults");
  const status = await call(server.url, "GET", "/v1/cluster");
  // From this browser, the address of one node may lead to another one.
  const isOwn = status.ok && (server.home || status.body.node === server.id);
  server.misses = isOwn ? 0 : server.misses + 1;
  if (isOwn) server.status = status.body;
  else if (status.status || server.misses >= MISSES_MAX) server.status = null;
  const found = await faults;
  // The page has changed the links in the meantime, so this response may be stale.
  if (server.faults !== known) return status.status;
  if (found?.ok) server.faults = found.body.peers;
  else if (found?.status === 404) server.faults = false;
  return status.status;
}

async function pollControl() {
  if (!controlUrl) return;
  const response = await call(controlUrl, "GET", "/nodes");
  for (const { node: id, condition } of response.ok ? response.body : []) {
    const server = servers.get(id);
    if (!server) continue;
    const hasChanged = server.condition && server.condition !== condition;
    server.condition = condition;
    // Redraw now, because the rest of the poll waits until the request to a paused node times out.
    if (hasChanged) redraw();
  }
}

/** Returns whether a node hears this member, even if it is still catching up with it. */
const isHeard = (member) => ["me", "alive", "catching_up"].includes(member?.state);

/** Returns what each reachable node reports about this node. */
const reportsOn = (id) => reachableServers().flatMap(({ status }) => status.nodes.filter((member) => member.id === id));

/** Returns the best state that any peer reports for a node: alive, down or unknown. */
export function stateSeenByPeers(id) {
  if (reportsOn(id).some(isHeard)) return "alive";
  return reportsOn(id).some(({ state }) => state === "down") ? "down" : "unknown";
}

/** Returns whether a node reports itself as sure in ap. Null if this page does not know. */
export function isSure(server) {
  if (isUp(server)) return server.status.ap.sure;
  return isOutOfSight(server) ? (reportsOn(server.id).find(({ sure }) => sure !== null)?.sure ?? null) : null;
}

/** Returns whether a node says that it hears at most half of the voters, itself included. */
export function hearsTooFew({ status }) {
  const voters = status?.nodes.filter(({ role }) => role !== "learner");
  return Boolean(status) && voters.filter(isHeard).length * 2 <= voters.length;
}

/** Returns whether a node is alive according to its peers, but does not respond to this page. */
export const isOutOfSight = (server) => !controlUrl && !server.status && stateSeenByPeers(server.id) === "alive";

/** Returns the nodes that are not polled until the user agrees to send them the access token. */
export const serversAwaitingConsent = () => [...servers.values()].filter(({ url }) => url && needsConsent(url));

/** Returns the label for a node's state. */
export function stateOf(server) {
  if (server.condition === "down") return "killed";
  if (server.condition === "paused") return "paused";
  if (!server.status) return controlUrl ? "no reply" : stateSeenByPeers(server.id);
  if (!reachesMajority(server)) return "no majority";
  const { leader } = server.status;
  if (leader === server.id) return "leader";
  // A follower keeps reporting a leader for a while after that leader has stopped or lost its
  // quorum.
  const named = servers.get(leader);
  if (!named || !reaches(server, leader)) return "no leader";
  return !isUp(named) || (named.status.quorum && reachesMajority(named)) ? "follower" : "no leader";
}

/** Returns whether a node can talk to another one directly, as Raft requires. */
function reaches(server, id) {
  const other = servers.get(id);
  if (other === server) return true;
  if (!other || isCut(server.id, id)) return false;
  // Only `quorate dev` knows every fault. Elsewhere the node's own view is all there is.
  if (controlUrl) return !isStopped(other);
  return server.status.quorum || isHeard(server.status.nodes.find((member) => member.id === id));
}

/** Returns whether a responding node reaches a majority: directly, or through its leader. */
export function reachesMajority(server) {
  const isEnough = (one) => {
    const voters = one.status.nodes.filter(({ role }) => role !== "learner");
    return voters.filter(({ id }) => reaches(one, id)).length * 2 > voters.length;
  };
  const leader = servers.get(server.status.leader);
  return isEnough(server) || Boolean(leader && isUp(leader) && reaches(server, leader.id) && isEnough(leader));
}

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

/** Returns the groups into which the cut links divide these nodes. */
function connectedGroups(nodes) {
  const remaining = new Set(nodes);
  const found = [];
  for (const first of remaining) {
    const group = [first];
    remaining.delete(first);
    for (const id of group) {
      const reached = [...remaining].filter((other) => !isCut(id, other));
      group.push(...reached);
      reached.forEach((other) => remaining.delete(other));
    }
    found.push(group);
  }
  return found;
}

/**
 * Returns the sides of the cluster, the smallest first. A stopped node does not connect two
 * sides, even if its links are open. It belongs to the first side that it has a link to.
 */
export function findSides() {
  const running = connectedGroups(serverIds().filter((id) => isUp(servers.get(id))));
  const off = serverIds().filter((id) => !isUp(servers.get(id)));
  const sideOf = (id) => running.find((side) => side.some((other) => !isCut(id, other)));
  const sides = running.map((side) => [...side, ...off.filter((id) => sideOf(id) === side)]);
  return [...sides, ...connectedGroups(off.filter((id) => !sideOf(id)))]
    .map((side) => side.sort((a, b) => a - b))
    .sort((a, b) => a.length - b.length || a[0] - b[0]);
}
