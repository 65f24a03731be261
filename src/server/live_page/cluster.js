// What the nodes say of themselves and of each other. The browser asks each one directly, since
// during a cut none of them can speak for the others.

/** Where `quorate dev` kills, pauses and starts nodes. Empty on any other cluster. */
const control = document.documentElement.dataset.control;
/** A busy node may miss one call. */
const MISSES_MAX = 2;

/** The nodes by id. `status` is null without an answer, `faults` false where they are off. */
const servers = new Map();

const canCut = () => [...servers.values()].some((server) => server.faults);
const answering = () => [...servers.values()].filter((server) => server.status);
/** The node that leads, as far as anybody knows. */
const leaderOf = () => {
  const itself = answering().find(({ id, status }) => status.leader === id);
  return (itself ?? answering().find(({ status }) => status.leader))?.status.leader;
};
const ids = () => [...servers.keys()].sort((a, b) => a - b);
const listed = (nodes) => {
  const text = [...nodes].sort((a, b) => a - b).join(", ").replace(/, (\d+)$/, " and $1");
  return `${nodes.length === 1 ? "server" : "servers"} ${text}`;
};

/** Asks all nodes how they are. Returns false if they want a token, or another one. */
async function look() {
  if (!servers.size) {
    const first = await call(location.origin, "GET", "/v1/cluster");
    if (!first.ok) return first.status !== 401;
    learn([first.body], first.body.node);
  }
  const [, ...answers] = await Promise.all([askControl(), ...[...servers.values()].map(ask)]);
  learn(answering().map((server) => server.status));
  return answering().length > 0 || !answers.includes(401);
}

/** Takes over who is in the cluster, and where. `home` is the node that this page came from. */
function learn(statuses, home) {
  const members = new Map(statuses.flatMap((status) => status.nodes.map((member) => [member.id, member])));
  for (const [id, { http }] of members) {
    if (!servers.has(id)) servers.set(id, { id, url: null, status: null, faults: null, misses: 0 });
    const server = servers.get(id);
    if (id === home) server.home = true;
    server.url = server.home ? location.origin : http ?? server.url;
  }
  if (members.size) for (const id of ids()) if (!members.has(id)) servers.delete(id);
}

async function ask(server) {
  if (!server.url) return 0;
  const faults = server.faults === false ? null : call(server.url, "GET", "/v1/faults");
  const status = await call(server.url, "GET", "/v1/cluster");
  server.misses = status.ok ? 0 : server.misses + 1;
  if (status.ok) server.status = status.body;
  else if (status.status || server.misses >= MISSES_MAX) server.status = null;
  const found = await faults;
  if (found?.ok) server.faults = found.body.peers;
  else if (found?.status === 404) server.faults = false;
  return status.status;
}

async function askControl() {
  if (!control) return;
  const answer = await call(control, "GET", "/nodes");
  for (const { node: id, condition } of answer.ok ? answer.body : []) {
    if (servers.has(id)) servers.get(id).condition = condition;
  }
}

/** The best that the others say of a node: alive, suspect, down or unknown. */
function seen(id) {
  const words = answering().map((server) => server.status.nodes.find((member) => member.id === id)?.state);
  return ["alive", "suspect", "down"].find((word) => words.includes(word)) ?? "unknown";
}

/** A node in one or two words. */
function stateOf(server) {
  if (server.condition === "down") return "killed";
  if (server.condition === "paused") return "paused";
  if (!server.status) return seen(server.id);
  const { leader, quorum } = server.status;
  if (leader === server.id) return "leads";
  // A follower trusts its leader, which may have lost the others.
  return quorum && servers.get(leader)?.status?.quorum !== false ? "follows" : "no majority";
}

const isUp = (server) => Boolean(server.status) && !["killed", "paused"].includes(stateOf(server));

/** Returns whether a fault stops what passes between two nodes. Either end may have it. */
function isCut(one, other) {
  const drops = (at, peer) => {
    const { faults, condition } = servers.get(at);
    // A killed process has taken its faults along.
    return condition !== "down" && Boolean(faults?.[peer]?.outgoing.drop || faults?.[peer]?.incoming.drop);
  };
  return drops(one, other) || drops(other, one);
}

/** Every pair of nodes, the lower id first. */
const pairs = () => ids().flatMap((one) => ids().filter((other) => other > one).map((other) => [one, other]));

/** The nodes in groups that still reach each other. The smallest group comes first. */
function sides() {
  const left = new Set(ids());
  const found = [];
  for (const first of left) {
    const side = [first];
    left.delete(first);
    for (const id of side) {
      const reached = [...left].filter((other) => !isCut(id, other));
      side.push(...reached);
      reached.forEach((other) => left.delete(other));
    }
    found.push(side.sort((a, b) => a - b));
  }
  return found.sort((a, b) => a.length - b.length);
}
