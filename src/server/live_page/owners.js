// Watches who owns `scheduler` on every node, and draws the two timelines.

import { byId, html } from "../../web/dom.js";
import { formatSeconds } from "../../web/format.js";
import { createTimeline, nthOwnerColour } from "../../web/timeline.js";
import { readEvents, sleep } from "./api.js";
import { findSides, isUp, serverIds, servers, stateOf } from "./cluster.js";

export const NAME = "scheduler";
export const MODES = ["cp", "ap"];
/** The timelines show at least this range, and keep moving for a while after all is well again. */
const SHOWN_MIN = 12_000;
const SHOWN_AFTER_END = 4_000;
/** The part of the range that lies after the present, as room for the newest labels. */
const ROOM_AHEAD = 0.2;
/** A shorter cut may be only a step of cutting or healing, so it does not arrange the rows. */
const CUT_MIN = 2_000;

const newEpisode = (began) => ({ began, ended: null, cuts: [], rows: new Map(), twoOwners: [], conflict: null });

/**
 * The data of the timelines. An episode begins with a cut, or when a still picture would be wrong:
 * a server stops, has no leader, or shows a new owner. It ends shortly after all is well again.
 *
 * `twoOwners` and `conflict` are about ap. Servers of cp may differ too, but only because one of
 * them lags: a lookup there would not return the old owner.
 */
export let episode = newEpisode(null);
/** All owners that the page has drawn, in the order of their colours. */
const knownOwners = ["alice", "bob"];
/** The entry that each node shows now, by mode and node. A key is missing while that is unknown. */
export const shownEntries = new Map();
const timelines = {};
let streams = null;
/** Alice and Bob, with the responses that they got in this episode. Empty until they register. */
export let contenders = [];

export function setContenders(list) {
  contenders = list;
}

const episodeTime = () =>
  episode.began === null ? 0 : Math.min(performance.now(), episode.ended ?? Infinity) - episode.began;
/** Returns whether all is well again, and the viewer has had time to see it. */
export const isEpisodeOver = () => performance.now() > (episode.ended ?? Infinity);
export const isOngoing = (list) => list.at(-1)?.to === null;

function ownerIndex(owner) {
  if (!knownOwners.includes(owner)) knownOwners.push(owner);
  return knownOwners.indexOf(owner);
}

/** Returns an owner's name as an element in the colour of its bars. */
export function ownerTag(owner) {
  const element = html("b", { class: "owner" }, owner);
  element.style.setProperty("--owner", nthOwnerColour(ownerIndex(owner)));
  return element;
}

/** Keeps a watch open on each node in each mode. `onLoss` gets the changes about conflicts. */
export function openStreams(onLoss) {
  closeStreams();
  streams = new AbortController();
  const { signal } = streams;
  for (const id of serverIds()) for (const mode of MODES) followName(mode, id, signal, onLoss);
}

export function closeStreams() {
  streams?.abort();
  shownEntries.clear();
}

async function followName(mode, id, signal, onLoss) {
  while (!signal.aborted && servers.has(id)) {
    const server = servers.get(id);
    const path = `/v1/${mode}/watch?name=${NAME}&initial=true`;
    const onEvent = (event, data) => onWatchEvent(mode, id, onLoss, event, data);
    if (isUp(server)) await readEvents(server.url, path, signal, onEvent).catch(() => {});
    // The node may have restarted, and show something else by the time that it is watched again.
    if (!signal.aborted) shownEntries.delete(`${mode} ${id}`);
    await sleep(500);
  }
}

function onWatchEvent(mode, id, onLoss, event, data) {
  const rowKey = `${mode} ${id}`;
  if (event === "state") shownEntries.set(rowKey, data.entries[0]);
  // Ends the stream. The next one begins with the current state.
  if (event === "resync" || event === "overflow") throw new Error(event);
  for (const change of event === "change" ? data.changes : []) {
    const { kind, entry, reason, record } = change;
    if (kind === "registered" || kind === "updated") shownEntries.set(rowKey, entry);
    if (kind === "ended") shownEntries.set(rowKey, null);
    if (kind === "conflict") episode.conflict = { winner: record.winner.owner, at: episodeTime() };
    if (kind === "conflict" || reason === "conflict") onLoss(change);
  }
  recordOwners();
}

/** Returns what a node's row shows now: an owner, or why the node shows none. */
function currentBar(mode, server) {
  const state = stateOf(server);
  if (document.hidden) return { kind: "silent", text: "not watched" };
  if (!isUp(server)) return { kind: "silent", text: ["killed", "paused"].includes(state) ? state : "no reply" };
  // Do not say "rejects": a request just after the partition may end with an unknown outcome.
  if (mode === "cp" && ["no majority", "no leader"].includes(state)) return { kind: "silent", text: state };
  return { owner: shownEntries.get(`${mode} ${server.id}`)?.owner };
}

/** Returns the different owners that the servers show now in one mode. */
export function ownersShown(mode) {
  return [...new Set([...servers.values()].map((server) => currentBar(mode, server).owner).filter(Boolean))];
}

const isSameBar = (one, other) => one?.owner === other.owner && one?.text === other.text;

/** Adds the changes since the last call to the episode, and redraws the timelines. */
export function recordOwners() {
  const sides = findSides();
  const isPartitioned = sides.length > 1;
  const bars = MODES.flatMap((mode) => serverIds().map((id) => [`${mode} ${id}`, currentBar(mode, servers.get(id))]));
  const isStill = episode.began === null || isEpisodeOver();
  const isNew = ([rowKey, bar]) => (bar.owner || bar.text) && !isSameBar(episode.rows.get(rowKey)?.at(-1), bar);
  if (isStill && document.hidden) return;
  if ((isPartitioned && !isOngoing(episode.cuts)) || (isStill && bars.some(isNew))) {
    episode = newEpisode(performance.now());
    contenders = [];
  }
  const at = episodeTime();
  // Ends the last span of a list, and begins another one, unless `value` is the same as before.
  const track = (list, value) => {
    if (isOngoing(list) && JSON.stringify(list.at(-1).value) !== JSON.stringify(value)) list.at(-1).to = at;
    if (value && !isOngoing(list)) list.push({ from: at, to: null, value });
  };
  const count = ownersShown("ap").length;
  track(episode.cuts, isPartitioned && sides);
  track(episode.twoOwners, count > 1 && count);
  for (const [rowKey, bar] of bars) addBar(rowKey, bar, at);
  if (isPartitioned || count > 1 || bars.some(([, bar]) => bar.text)) episode.ended = null;
  else if (episode.began !== null) episode.ended ??= performance.now() + SHOWN_AFTER_END;
  drawOwners();
}

function addBar(rowKey, bar, at) {
  if (!episode.rows.has(rowKey)) episode.rows.set(rowKey, []);
  const bars = episode.rows.get(rowKey);
  const last = bars.at(-1);
  if (last && isSameBar(last, bar)) return;
  if (last) last.to = at;
  if (bar.owner) ownerIndex(bar.owner);
  bars.push({ ...bar, from: at, to: null });
}

function sideLabel(sides, id) {
  const [small, large] = sides;
  if (!large) return "";
  if (sides.length > 2) return `side ${sides.findIndex((side) => side.includes(id)) + 1}`;
  if (small.length === large.length) return small.includes(id) ? "one side" : "other side";
  return small.includes(id) ? "minority" : "majority";
}

/**
 * Returns the notes above ap's rows: when the name had two owners, and who keeps it. Only a
 * server's event names the winner, since two owners also become one when a side is killed.
 */
function conflictNotes(closed, end) {
  const notes = episode.twoOwners.map(closed).map(({ from, to, value }) => {
    return { from, to, kind: "two-owners", text: `${value} owners, ${formatSeconds(to - from)}` };
  });
  const { winner, at } = episode.conflict ?? {};
  if (winner && !isOngoing(episode.twoOwners)) {
    notes.push({ from: Math.max(at, notes.at(-1)?.to ?? 0), to: end, kind: "resolved", text: `${winner} keeps it` });
  }
  return notes;
}

function timelineData(mode) {
  const now = episodeTime();
  const to = Math.max(SHOWN_MIN, now / (1 - ROOM_AHEAD));
  const closed = (span) => ({ ...span, to: span.to ?? now });
  const mainCut = episode.cuts.findLast((cut) => cut.to === null || cut.to - cut.from > CUT_MIN) ?? episode.cuts[0];
  const sides = mainCut?.value ?? [serverIds()];
  const rows = sides
    .flat()
    .filter((id) => servers.has(id))
    .map((id) => {
      const bars = (episode.rows.get(`${mode} ${id}`) ?? []).map(closed);
      return {
        name: `server ${id}`,
        side: sideLabel(sides, id),
        bars: bars.filter((bar) => (bar.owner || bar.text) && bar.to > bar.from),
      };
    });
  const notes = mode === "ap" ? conflictNotes(closed, to) : [];
  const cuts = episode.cuts.map((cut) => ({ ...closed(cut), text: cut === mainCut ? "no connection" : "" }));
  const label = `Who owns ${NAME} in ${mode}, server by server. ${notes.map(({ text }) => text).join(", ")}`;
  // An empty note reserves the space, so that the layout does not jump.
  notes.unshift({ from: 0, to, text: "" });
  return { from: -to / 40, to, now, label, owners: knownOwners, rows, cuts, notes };
}

function drawOwners() {
  byId("owners-time").textContent = isEpisodeOver() ? "as each server showed it last round" : "as each server shows it";
  for (const mode of MODES) {
    const data = timelineData(mode);
    if (timelines[mode]) timelines[mode].update(data);
    else timelines[mode] = createTimeline(byId(`${mode}-owners`), data);
  }
}
