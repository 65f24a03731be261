// The servers in a table, and what an operator should look at.

/** Above this a disk slows cp down so much that somebody should know. */
const SLOW_DISK_MS = 50;
const FULL_DISK = 0.05;
const FAR_BEHIND = 10_000;

/** The browser keeps the page from servers that have joined since it was loaded. */
let isOld = false;
document.addEventListener("securitypolicyviolation", () => { isOld = true; });

/** A number as people write it, or a dash if there is none. */
const figure = (value) => value?.toLocaleString() ?? "–";
const milliseconds = (value) => (value ? `${value.toLocaleString(undefined, { maximumSignificantDigits: 2 })} ms` : "–");

/** Returns how far a server lags, as the leader knows it. */
const behind = (id) => servers.get(leaderOf())?.status?.nodes.find((member) => member.id === id)?.behind;

/** Why another server refuses this one, if any does. */
const refusalOf = (id) => answering()
  .map((server) => server.status.nodes.find((member) => member.id === id)?.refused)
  .find(Boolean);

function drawServers() {
  const rows = ids().map((id) => {
    const server = servers.get(id);
    const { status } = server;
    const names = [figure(status?.cp?.names), figure(status?.ap.names)];
    const cells = [stateOf(server), figure(behind(id)), milliseconds(status?.disk?.sync_ms), ...names, server.url ?? "–"];
    return node("tr", {}, node("th", { scope: "row" }, String(id)), ...cells.map((text) => node("td", {}, text)));
  });
  fill(el("servers"), ...rows);
}

function troublesOf(id) {
  const server = servers.get(id);
  const disk = server.status?.disk;
  const slow = id === leaderOf() ? ". This server leads, so every write of cp waits for it" : "";
  return [
    // In a demonstration the circle says enough.
    !isUp(server) && !canCut() && `Server ${id} does not answer. Its peers see it as ${seen(id)}.`,
    refusalOf(id) && `Server ${id} is refused: ${refusalOf(id)}`,
    disk?.sync_ms >= SLOW_DISK_MS && `The disk of server ${id} takes ${milliseconds(disk.sync_ms)} for a write${slow}.`,
    disk && disk.free_bytes < disk.total_bytes * FULL_DISK && `The disk of server ${id} is nearly full.`,
    behind(id) > FAR_BEHIND && `Server ${id} lacks ${figure(behind(id))} entries of the log.`,
  ];
}

/** Lists what is wrong, in sentences. */
function troubles() {
  const old = isOld && "Reload this page to see the servers that have joined since.";
  return [...ids().flatMap(troublesOf), old].filter(Boolean);
}
