// The demonstration: cut the cluster, let both sides register one name, heal, see who loses.

const LEASE_MS = 60_000;
const ELECTION_MAX = 8_000;

/** The two owners of this round. Empty until they have asked. */
let players = [];

/** Cuts the cluster in two. The leader is on the large side, where it can go on. */
function cutInTwo() {
  const nodes = ids();
  const at = nodes.indexOf(leaderOf() ?? nodes[0]);
  const others = [...nodes.slice(at + 1), ...nodes.slice(0, at)];
  const size = Math.max(1, Math.floor((nodes.length - 1) / 2));
  const from = Math.floor((others.length - size) / 2);
  return cutOff(others.slice(from, from + size));
}

/** Ends what an earlier round has left behind, and nothing else. */
async function free(mode, id) {
  const entry = entries.get(`${mode} ${id}`);
  if (!["alice", "bob"].includes(entry?.owner)) return;
  await call(servers.get(id).url, "DELETE", `/v1/${mode}/names/${NAME}?token=${encodeURIComponent(entry.token)}`);
}

/** Gives the name back when the demonstration is over. Others may want it, too. */
function giveBack() {
  const first = ids().find((id) => isUp(servers.get(id)));
  for (const mode of isOver() ? MODES : []) {
    const token = entries.get(`${mode} ${first}`)?.token;
    if (token && players.some((player) => player[mode]?.body.token === token)) free(mode, first);
  }
}

/** Makes the name free before a cut. */
async function prepare() {
  if (sides().length > 1) return;
  const first = ids().find((id) => isUp(servers.get(id)));
  await Promise.all(MODES.map((mode) => free(mode, first)));
}

async function registerOnBothSides() {
  if (sides().length < 2) await cutInTwo();
  const standing = sides().map((side) => side.filter((id) => isUp(servers.get(id)))).filter((side) => side.length);
  if (standing.length < 2) return complain("Only one side has a running server. Start another one first.");
  const [smallSide, largeSide] = [standing[0][0], standing.at(-1)[0]];
  await Promise.all([free("ap", smallSide), free("ap", largeSide), free("cp", largeSide)]);
  const blank = { cp: null, ap: null, lease: null, isLoser: false, lost: null };
  players = [{ ...blank, owner: "alice", at: smallSide }, { ...blank, owner: "bob", at: largeSide }];
  draw();
  const inAp = async () => {
    for (const player of players) await registerIn("ap", player);
  };
  await Promise.all([inAp(), ...players.map((player) => registerIn("cp", player))]);
}

async function registerIn(mode, player) {
  const { url } = servers.get(player.at);
  const body = { owner: player.owner };
  if (mode === "ap") {
    // Its keep-alives will notify the loser.
    player.lease = (await call(url, "POST", "/v1/ap/leases", { ttl_ms: LEASE_MS })).body.lease;
    body.lease = player.lease;
  } else {
    await waitForWord(player.at);
  }
  player[mode] = await call(url, "PUT", `/v1/${mode}/names/${NAME}?timeout_ms=2000`, body, 3_000);
  draw();
}

/** Waits until a node knows whether it has a leader. The large side may have to elect one. */
async function waitForWord(id) {
  const side = sides().find((nodes) => nodes.includes(id));
  const deadline = performance.now() + ELECTION_MAX;
  const isReady = async () => (await call(servers.get(id).url, "GET", "/readyz?mode=cp")).ok;
  while (performance.now() < deadline && (await isReady()) !== side.length * 2 > servers.size) await pause(200);
}

/** Keeps a player's lease alive at any node that answers, and hears what it has lost. */
async function keepAlive(player) {
  const server = [player.at, ...ids()].map((id) => servers.get(id)).find(isUp);
  if (!server) return;
  const { ok, body } = await call(server.url, "POST", `/v1/ap/leases/${player.lease}/keepalive`);
  if (ok) player.lost = body.lost.find((lost) => lost.name === NAME) ?? player.lost;
  draw();
}

/** A node says that a grant has lost a conflict. */
function hearOfLoss(entry) {
  const loser = players.find((player) => entry.lease && player.lease === entry.lease);
  if (!loser || loser.isLoser) return;
  loser.isLoser = true;
  keepAlive(loser);
}
