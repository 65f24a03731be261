// Watches who owns `scheduler` on every node, and draws the two timelines.

import { byId } from "../../web/dom.js";
import { formatSeconds } from "../../web/format.js";
import { createTimeline } from "../../web/timeline.js";
import { readEvents, sleep } from "./api.js";
import { findSides, isUp, serverIds, servers, stateOf } from "./cluster.js";

export const NAME = "scheduler";
export const MODES = ["cp", "ap"];
/** The timelines show at least this range, and keep moving for a while after the conflict ends. */
const SHOWN_MIN = 12_000;
const SHOWN_AFTER_END = 4_000;

/** The data of the timelines. An episode begins with a cut; until then nothing moves. */
export const episode = {
  began: null,
  ended: null,
  sides: [],
  cuts: [],
  rows: new Map(),
  twoOwners: { cp: [], ap: [] },
};
/** The entry that each node shows now, by mode and node. */
export const shownEntries = new Map();
const timelines = {};
let streams = null;
/** Alice and Bob, with the answers that they got in this episode. Empty until they have asked. */
export let contenders = [];

export function setContenders(list) {
  contenders = list;
}

const sinceCut = () =>
  episode.began === null ? 0 : Math.min(performance.now(), episode.ended ?? Infinity) - episode.began;
/** Returns whether the conflict was resolved, and the viewer has had time to see it. */
export const isEpisodeOver = () => performance.now() > (episode.ended ?? Infinity);
export const isOngoing = (list) => list.at(-1)?.to === null;

/** Keeps a watch open on each node in each mode. `onLoss` gets each entry that loses a conflict. */
export function openStreams(onLoss) {
  closeStreams();
  streams = new AbortController();
  const { signal } = streams;
  for (const id of serverIds()) for (const mode of MODES) followName(mode, id, signal, onLoss);
}

export function closeStreams() {
  streams?.abort();
}

async function followName(mode, id, signal, onLoss) {
  while (!signal.aborted && servers.has(id)) {
    const server = servers.get(id);
    const path = `/v1/${mode}/watch?name=${NAME}&initial=true`;
    const onEvent = (event, data) => onWatchEvent(mode, id, onLoss, event, data);
    if (isUp(server)) await readEvents(server.url, path, signal, onEvent).catch(() => {});
    await sleep(500);
  }
}

function onWatchEvent(mode, id, onLoss, event, data) {
  const rowKey = `${mode} ${id}`;
  if (event === "state") shownEntries.set(rowKey, data.entries[0]);
  // Ends the stream. The next one begins with the current state.
  if (event === "resync" || event === "overflow") throw new Error(event);
  for (const { kind, entry, current, reason } of event === "change" ? data.changes : []) {
    if (["registered", "updated", "shown"].includes(kind)) shownEntries.set(rowKey, current ?? entry);
    if (kind === "ended") shownEntries.set(rowKey, current);
    if (kind === "hidden" && shownEntries.get(rowKey)?.token === entry.token) shownEntries.delete(rowKey);
    if (reason === "conflict") onLoss(entry);
  }
  recordOwners();
}

/** Returns what a node's row shows now: an owner, or why the node shows none. */
export function currentBar(mode, server) {
  const state = stateOf(server);
  if (!isUp(server)) return { kind: "silent", text: ["killed", "paused"].includes(state) ? state : "no answer" };
  if (mode === "cp" && state === "no majority") return { kind: "silent", text: "refuses" };
  return { owner: shownEntries.get(`${mode} ${server.id}`)?.owner };
}

/** Adds the changes since the last call to the episode, and redraws the timelines. */
export function recordOwners() {
  const sides = findSides();
  const isPartitioned = sides.length > 1;
  if (isPartitioned && !isOngoing(episode.cuts)) {
    const empty = { cuts: [], rows: new Map(), twoOwners: { cp: [], ap: [] } };
    Object.assign(episode, { began: performance.now(), ended: null, ...empty });
    contenders = [];
  }
  if (isPartitioned) episode.sides = sides;
  const at = sinceCut();
  const track = (list, isTrue) => {
    if (isTrue && !isOngoing(list)) list.push({ from: at, to: null });
    if (!isTrue && isOngoing(list)) list.at(-1).to = at;
  };
  track(episode.cuts, isPartitioned);
  for (const mode of MODES) {
    const bars = [...servers.values()].map((server) => [server.id, currentBar(mode, server)]);
    for (const [id, bar] of bars) addBar(`${mode} ${id}`, bar, at);
    const owners = [...new Set(bars.map(([, { owner }]) => owner).filter(Boolean))];
    track(episode.twoOwners[mode], owners.length > 1);
    const last = episode.twoOwners[mode].at(-1);
    if (last?.to) last.winner ??= owners[0];
  }
  const isResolved = episode.began !== null && !isPartitioned && !Object.values(episode.twoOwners).some(isOngoing);
  if (isResolved) episode.ended ??= performance.now() + SHOWN_AFTER_END;
  drawOwners();
}

function addBar(rowKey, bar, at) {
  if (!episode.rows.has(rowKey)) episode.rows.set(rowKey, []);
  const bars = episode.rows.get(rowKey);
  const last = bars.at(-1);
  if (last && last.owner === bar.owner && last.text === bar.text) return;
  if (last) last.to = at;
  bars.push({ ...bar, from: at, to: null });
}

function sideLabel(id) {
  const [small, large] = episode.sides;
  if (!small) return "";
  if (episode.sides.length > 2) return `side ${episode.sides.findIndex((side) => side.includes(id)) + 1}`;
  if (small.length === large.length) return small.includes(id) ? "one side" : "other side";
  return small.includes(id) ? "small side" : "large side";
}

/** Returns the notes above the rows: when the name had two owners, and who keeps it. */
function notesOf(mode, closed, end) {
  const spans = episode.twoOwners[mode].map(closed);
  const notes = spans.map((span) => ({
    ...span,
    kind: "two-owners",
    text: `2 owners, ${formatSeconds(span.to - span.from)}`,
  }));
  const winner = spans.at(-1)?.winner;
  if (winner) notes.push({ from: spans.at(-1).to, to: end, kind: "resolved", text: `${winner} keeps it` });
  // An empty note reserves the space, so that the layout does not jump.
  return notes.length ? notes : [{ from: 0, to: end, text: "" }];
}

function timelineData(mode) {
  const now = sinceCut();
  const to = Math.max(SHOWN_MIN, now);
  const closed = (span) => ({ ...span, to: span.to ?? now });
  const order = episode.sides.length ? episode.sides.flat() : serverIds();
  const rows = order
    .filter((id) => servers.has(id))
    .map((id) => {
      const bars = (episode.rows.get(`${mode} ${id}`) ?? []).map(closed);
      return {
        name: `server ${id}`,
        side: sideLabel(id),
        bars: bars.filter((bar) => (bar.owner || bar.text) && bar.to > bar.from),
      };
    });
  const notes = notesOf(mode, closed, to);
  const cuts = episode.cuts.map((cut) => ({ ...closed(cut), text: "no connection" }));
  const label = `Who owns ${NAME} in ${mode}, server by server. ${notes.map(({ text }) => text).join(", ")}`;
  return { from: -to / 40, to, label, owners: ["alice", "bob"], rows, cuts, notes };
}

export function drawOwners() {
  for (const mode of MODES) {
    const data = timelineData(mode);
    if (timelines[mode]) timelines[mode].update(data);
    else timelines[mode] = createTimeline(byId(`${mode}-owners`), data);
  }
}
