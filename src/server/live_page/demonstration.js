// The demonstration: partition the cluster, register one name on both sides, heal, see who loses.

import { call, sleep } from "./api.js";
import { redraw, showError } from "./display.js";
import { findSides, isUp, leaderId, serverIds, servers } from "./cluster.js";
import { setLinks } from "./faults.js";
import { MODES, NAME, contenders, isEpisodeOver, setContenders, shownEntries } from "./owners.js";

const LEASE_MS = 60_000;
const ELECTION_MAX = 8_000;

/** Cuts these nodes off from all others. Earlier cuts stay. */
export async function cutOff(side) {
  await releaseBeforeCut();
  await setLinks((one, other) => (side.includes(one) !== side.includes(other) ? true : null));
}

/** Cuts the cluster in two. The Raft leader stays in the majority, so no election is needed. */
export function cutInTwo() {
  const nodes = serverIds();
  const at = nodes.indexOf(leaderId() ?? nodes[0]);
  const others = [...nodes.slice(at + 1), ...nodes.slice(0, at)];
  const size = Math.max(1, Math.floor((nodes.length - 1) / 2));
  const from = Math.floor((others.length - size) / 2);
  return cutOff(others.slice(from, from + size));
}

/** Unregisters the name if Alice or Bob has it from an earlier round. Other owners keep it. */
async function releaseName(mode, id) {
  const entry = shownEntries.get(`${mode} ${id}`);
  if (!["alice", "bob"].includes(entry?.owner)) return;
  await call(servers.get(id).url, "DELETE", `/v1/${mode}/names/${NAME}?token=${encodeURIComponent(entry.token)}`);
}

/** Releases the name when the demonstration is over, because others may want it too. */
export function releaseAfterEpisode() {
  const first = serverIds().find((id) => isUp(servers.get(id)));
  for (const mode of isEpisodeOver() ? MODES : []) {
    const token = shownEntries.get(`${mode} ${first}`)?.token;
    if (token && contenders.some((contender) => contender[mode]?.body.token === token)) releaseName(mode, first);
  }
}

/** Releases the name, so that both sides can register it during the partition. */
async function releaseBeforeCut() {
  if (findSides().length > 1) return;
  const first = serverIds().find((id) => isUp(servers.get(id)));
  await Promise.all(MODES.map((mode) => releaseName(mode, first)));
}

export async function registerOnBothSides() {
  if (findSides().length < 2) await cutInTwo();
  const runningSides = findSides()
    .map((side) => side.filter((id) => isUp(servers.get(id))))
    .filter((side) => side.length);
  if (runningSides.length < 2) return showError("Each side needs a running server. Start or resume one first.");
  const [minorityNode, majorityNode] = [runningSides[0][0], runningSides.at(-1)[0]];
  await Promise.all([releaseName("ap", minorityNode), releaseName("ap", majorityNode), releaseName("cp", majorityNode)]);
  const blank = { cp: null, ap: null, lease: null, isLoser: false, lost: null };
  setContenders([
    { ...blank, owner: "alice", at: minorityNode },
    { ...blank, owner: "bob", at: majorityNode },
  ]);
  redraw();
  const inAp = async () => {
    for (const contender of contenders) await registerIn("ap", contender);
  };
  await Promise.all([inAp(), ...contenders.map((contender) => registerIn("cp", contender))]);
}

async function registerIn(mode, contender) {
  const { url } = servers.get(contender.at);
  const body = { owner: contender.owner };
  if (mode === "ap") {
    // The loser learns of the conflict through the keep-alives of this lease.
    contender.lease = (await call(url, "POST", "/v1/ap/leases", { ttl_ms: LEASE_MS })).body.lease;
    body.lease = contender.lease;
  } else {
    await waitForElection(contender.at);
  }
  contender[mode] = await call(url, "PUT", `/v1/${mode}/names/${NAME}?timeout_ms=2000`, body, 3_000);
  redraw();
}

/** Waits until a node knows whether it has a leader. The majority may have to elect one. */
async function waitForElection(id) {
  const side = findSides().find((nodes) => nodes.includes(id));
  const hasMajority = side.filter((other) => isUp(servers.get(other))).length * 2 > servers.size;
  const deadline = performance.now() + ELECTION_MAX;
  const isReady = async () => (await call(servers.get(id).url, "GET", "/readyz?mode=cp")).ok;
  while (performance.now() < deadline && (await isReady()) !== hasMajority) await sleep(200);
}

/** Keeps a contender's lease alive at any reachable node. The response lists lost names. */
export async function keepAlive(contender) {
  const server = [contender.at, ...serverIds()].map((id) => servers.get(id)).find(isUp);
  if (!server) return;
  const { ok, body } = await call(server.url, "POST", `/v1/ap/leases/${contender.lease}/keepalive`);
  if (ok) contender.lost = body.lost?.find((lost) => lost.name === NAME) ?? contender.lost;
  redraw();
}

/**
 * Handles a change about a lost conflict. A server deletes the loser's entry as soon as it sees
 * the winner. The record follows soon after, and only then does a keep-alive return it.
 */
export function onConflictLost({ entry, record }) {
  const { token } = entry ?? record.loser;
  const loser = contenders.find((contender) => contender.ap?.body.token === token);
  if (loser && entry) loser.isLoser = true;
  if (loser && record && !loser.lost) keepAlive(loser);
}
