// Who owns `scheduler`, as every node shows it: streams from all nodes, drawn while they come.

const NAME = "scheduler";
const MODES = ["cp", "ap"];
/** The timelines show at least so much, and go on for so long after the last word. */
const SHOWN_MIN = 12_000;
const AFTERWARDS = 4_000;

/** What the timelines show. It begins with a cut; until then nothing moves. */
const episode = { began: null, ended: null, sides: [], cuts: [], lanes: new Map(), doubles: { cp: [], ap: [] } };
/** The entry that each node shows now, by mode and node. */
const entries = new Map();
const timelines = {};
let streams = null;

const sinceCut = () => (episode.began === null ? 0 : Math.min(performance.now(), episode.ended ?? Infinity) - episode.began);
/** Returns whether the conflict was resolved, and the viewer has had time to see it. */
const isOver = () => performance.now() > (episode.ended ?? Infinity);
const isOpen = (list) => list.at(-1)?.to === null;

/** Opens a stream to each node in each mode, and opens it again when it ends. */
function listen() {
  streams?.abort();
  streams = new AbortController();
  const { signal } = streams;
  for (const id of ids()) for (const mode of MODES) follow(mode, id, signal);
}

async function follow(mode, id, signal) {
  while (!signal.aborted && servers.has(id)) {
    const server = servers.get(id);
    const path = `/v1/${mode}/watch?name=${NAME}&initial=true`;
    if (isUp(server)) await readEvents(server.url, path, signal, (...event) => hear(mode, id, ...event)).catch(() => {});
    await pause(500);
  }
}

function hear(mode, id, event, data) {
  const lane = `${mode} ${id}`;
  if (event === "state") entries.set(lane, data.entries[0]);
  // Begin again with the present state.
  if (event === "resync" || event === "overflow") throw new Error(event);
  for (const { kind, entry, current, reason } of event === "change" ? data.changes : []) {
    if (["registered", "updated", "shown"].includes(kind)) entries.set(lane, current ?? entry);
    if (kind === "ended") entries.set(lane, current);
    if (kind === "hidden" && entries.get(lane)?.token === entry.token) entries.delete(lane);
    if (reason === "conflict") hearOfLoss(entry);
  }
  record();
}

/** Returns what a node's lane shows at the moment. */
function shown(mode, server) {
  const state = stateOf(server);
  if (!isUp(server)) return { kind: "silent", text: ["killed", "paused"].includes(state) ? state : "no answer" };
  if (mode === "cp" && state === "no majority") return { kind: "silent", text: "refuses" };
  return { owner: entries.get(`${mode} ${server.id}`)?.owner };
}

/** Notes what has changed since the last time. */
function record() {
  const now = sides();
  const isDivided = now.length > 1;
  if (isDivided && !isOpen(episode.cuts)) {
    const anew = { cuts: [], lanes: new Map(), doubles: { cp: [], ap: [] } };
    Object.assign(episode, { began: performance.now(), ended: null, ...anew });
    players = [];
  }
  if (isDivided) episode.sides = now;
  const at = sinceCut();
  const turn = (list, is) => {
    if (is && !isOpen(list)) list.push({ from: at, to: null });
    if (!is && isOpen(list)) list.at(-1).to = at;
  };
  turn(episode.cuts, isDivided);
  for (const mode of MODES) {
    const lanes = [...servers.values()].map((server) => [server.id, shown(mode, server)]);
    for (const [id, bar] of lanes) add(`${mode} ${id}`, bar, at);
    const now = [...new Set(lanes.map(([, { owner }]) => owner).filter(Boolean))];
    turn(episode.doubles[mode], now.length > 1);
    const last = episode.doubles[mode].at(-1);
    if (last?.to) last.winner ??= now[0];
  }
  const isResolved = episode.began !== null && !isDivided && !Object.values(episode.doubles).some(isOpen);
  if (isResolved) episode.ended ??= performance.now() + AFTERWARDS;
  drawOwners();
}

function add(lane, bar, at) {
  if (!episode.lanes.has(lane)) episode.lanes.set(lane, []);
  const bars = episode.lanes.get(lane);
  const last = bars.at(-1);
  if (last && last.owner === bar.owner && last.text === bar.text) return;
  if (last) last.to = at;
  bars.push({ ...bar, from: at, to: null });
}

function sideOf(id) {
  const [small, large] = episode.sides;
  if (!small) return "";
  if (episode.sides.length > 2) return `side ${episode.sides.findIndex((side) => side.includes(id)) + 1}`;
  if (small.length === large.length) return small.includes(id) ? "one side" : "other side";
  return small.includes(id) ? "small side" : "large side";
}

/** The notes above the rows: when the name had two owners, and who keeps it. */
function notesOf(mode, until, end) {
  const doubles = episode.doubles[mode].map(until);
  const notes = doubles.map((double) => ({ ...double, kind: "double", text: `2 owners, ${seconds(double.to - double.from)}` }));
  const winner = doubles.at(-1)?.winner;
  if (winner) notes.push({ from: doubles.at(-1).to, to: end, kind: "resolved", text: `${winner} keeps it` });
  // An empty one keeps the place, so that nothing jumps.
  return notes.length ? notes : [{ from: 0, to: end, text: "" }];
}

function pictureOf(mode) {
  const now = sinceCut();
  const to = Math.max(SHOWN_MIN, now);
  const until = (piece) => ({ ...piece, to: piece.to ?? now });
  const order = episode.sides.length ? episode.sides.flat() : ids();
  const rows = order.filter((id) => servers.has(id)).map((id) => {
    const bars = (episode.lanes.get(`${mode} ${id}`) ?? []).map(until);
    return { name: `server ${id}`, side: sideOf(id), bars: bars.filter((bar) => (bar.owner || bar.text) && bar.to > bar.from) };
  });
  const notes = notesOf(mode, until, to);
  const cuts = episode.cuts.map((cut) => ({ ...until(cut), text: "no connection" }));
  const label = `Who owns ${NAME} in ${mode}, server by server. ${notes.map(({ text }) => text).join(", ")}`;
  return { from: -to / 40, to, label, owners: ["alice", "bob"], rows, cuts, notes };
}

function drawOwners() {
  for (const mode of MODES) {
    const picture = pictureOf(mode);
    if (timelines[mode]) timelines[mode].update(picture);
    else timelines[mode] = timeline(el(`${mode}-owners`), picture);
  }
}
