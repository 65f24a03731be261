// The bars in one server's row of a timeline: the owner that the server showed, and its outages.
//
// A bar is `{ from, to, ... }`, as `createTimeline` takes it. Several things can be true of a
// server at the same time, so the bars have priorities. From the highest to the lowest, they say
// that:
//
// 1. the server served stale reads
// 2. it showed an owner, was stopped, or served no request (a *silence*)
// 3. it served reads, but acknowledged no write (it was *blocked*)
// 4. the referee did not observe it
//
// The functions here share a `row`, which is `{ system, id, nameRows, partition, range }`: a
// server, the data of the name (if any), the partition whose sides the rows show (if any), and the
// visible time range.

import { byId } from "../../../web/dom.js";
import { formatDuration, formatSeconds } from "../../../web/format.js";
import { faultEnd, feltFaults, serverName } from "./data.js";
import { clientOf } from "./selection.js";

/** A shorter start is drawn as a part of the fault that stopped the server. */
const LONG_START_MS = 2000;
/** A new leader can first be observed this long after the silence that its election caused. */
const LEADER_SEEN_MS = 1000;
/** Two outages count as the same one if one covers more than this share of the other. */
const SAME_OUTAGE_SHARE = 0.7;

/** Estimates for the size of a bar's label, in pixels, and for a track's share of the page. */
const LABEL_CHARACTER_WIDTH = 7.5;
const LABEL_PADDING = 10;
const TRACK_SHARE = 0.8;

export function serverBars(row) {
  const { silences, blocked } = outagesOf(row);
  const stopped = stoppedBars(row);
  const owned = ownerBars(row, silences, stopped);
  const silent = silences.map((silence) => silenceBar(row, silence, owned));
  const stale = staleBars(row);

  // Each lower priority fills only the time that the higher ones have left.
  let bars = [...uncoveredParts([...silent, ...owned, ...stopped], stale), ...stale];
  bars = [...uncoveredParts(blocked, bars).map((period) => blockedBar(row, period)), ...bars];
  return [...uncoveredParts(unobservedBars(row), bars), ...bars];
}

/** Returns whether a server is on the smallest side of a partition, which may be null. */
export const isCutOff = (partition, id) => Boolean(partition?.sides[0].includes(id));

/**
 * Returns a server's silences, and the periods in which it was blocked. If one mostly covers the
 * other, only one is kept, because gaps between reads would fragment the bar.
 */
function outagesOf({ system, id }) {
  const index = system.nodes.indexOf(id);
  const allSilences = system.silent[index];
  const blocked = system.blocked[index].filter((period) => !isMostlyCovered(period, allSilences));
  const silences = allSilences.filter((period) => !isMostlyCovered(period, blocked));
  return { silences, blocked };
}

function stoppedBars({ system, id }) {
  const bars = [];
  for (const fault of feltFaults(system)) {
    if (!fault.stops || !fault.nodes.includes(id)) continue;
    const bar = {
      from: fault.from_ms,
      to: faultEnd(fault),
      kind: "silent",
      text: `stopped: ${fault.kind}`,
    };

    // Behind a partition, a server can run for a long time before all restarted servers are ready.
    const restarted = fault.from_ms + fault.length_ms;
    if (bar.to - restarted < LONG_START_MS) {
      bars.push(bar);
    } else {
      bars.push({ ...bar, to: restarted });
      bars.push({ ...bar, from: restarted, text: "restarted, not observed yet" });
    }
  }
  return bars;
}

/** Returns the owners that a server showed, split wherever a silence or a stop begins or ends. */
function ownerBars(row, silences, stops) {
  const { system, id, nameRows } = row;
  if (!nameRows) return [];

  const edges = [...silences, ...stops].flatMap(({ from, to }) => [from, to]);
  const bars = [];
  for (const [from, to, grantIndex] of nameRows.nodes[system.nodes.indexOf(id)]) {
    for (const part of splitPeriod({ from, to }, edges)) {
      if (stops.some((stop) => containsPeriod(stop, part))) continue;
      const silence = silences.find((other) => containsPeriod(other, part));
      bars.push(ownerBar(row, part, nameRows.shown[grantIndex], silence));
    }
  }
  return bars;
}

function ownerBar({ system, id, nameRows, range }, period, [owner, token], silence) {
  const server = serverName(system, id);
  const client = clientOf(owner);
  const when = `from ${formatSeconds(period.from, 2)} to ${formatSeconds(period.to, 2)}`;
  const grant = `${owner}, token ${token}, ${when}`;
  const bar = { ...period, owner: client, title: `${server} shows ${grant}` };

  // The server has the owner in its local state, but no client can see that.
  if (silence) {
    const text = fittingText(range, period, [`${client}: stored, not served`, "not served"]);
    const title =
      `the local state of ${server} has ${grant}. ` +
      `It may be stale, but it is not served to clients: ${silence.calls}`;
    return { ...bar, kind: "unserved", text, title };
  }

  // The registration took effect, although its client never learned of that.
  const ownerRow = nameRows.owners.find((other) => other.owner === owner);
  if (ownerRow?.grants.every(({ acked }) => acked === null)) {
    const text = fittingText(range, period, [`${client}: stored, but never acknowledged`, client]);
    const title = `${bar.title}; the write was never acknowledged`;
    return { ...bar, kind: "unacknowledged", text, title };
  }
  return bar;
}

function silenceBar(row, silence, owned) {
  const { system, id, range } = row;
  const title = `${serverName(system, id)} serves no request: ${silence.calls}`;
  const bar = { ...silence, kind: "silent", text: "", title };

  // The marks of the requests would cover a label.
  if (range.detailed) return bar;

  // An owner's bar is drawn on top, so the label has room only until that bar begins.
  const texts = isElection(row, silence)
    ? ["electing a leader", "election"]
    : [silence.calls, "no service"];
  const cover = owned.find(({ from, to }) => from < silence.to && to > silence.from);
  if (cover) {
    bar.text = fittingText(range, { from: silence.from, to: cover.from }, [...texts, ""]);
  } else {
    bar.text = fittingText(range, silence, texts);
  }
  return bar;
}

/** Returns whether a server of the majority was silent because that side was electing a leader. */
function isElection({ system, id, partition }, { from, to }) {
  if (!partition || isCutOff(partition, id)) return false;

  const isDuringPartition = from < faultEnd(partition) && to > partition.from_ms;
  const hasNewLeader = system.leaders.some(
    ([leader, since]) =>
      !isCutOff(partition, leader) && from < since && since < to + LEADER_SEEN_MS,
  );
  return isDuringPartition && hasNewLeader;
}

/** Returns bars from each write that a server's reads missed until the last of those reads. */
function staleBars({ id, nameRows, range }) {
  const periods = (nameRows?.stale ?? []).filter(([node]) => node === id);
  return periods.map(([, from, to]) => {
    const title = `stale reads, up to ${formatDuration(to - from)} old`;
    const text = fittingText(range, { from, to }, [title, "stale reads", "stale"]);
    return { from, to, kind: "differ", text, title };
  });
}

function blockedBar({ system, id, range }, { from, to, calls }) {
  const text = range.detailed ? "" : fittingText(range, { from, to }, ["writes blocked", ""]);
  const title = `${serverName(system, id)} acknowledges no write: ${calls}`;
  return { from, to, kind: "silent", text, title };
}

function unobservedBars({ system, id }) {
  const gaps = system.unobserved[system.nodes.indexOf(id)];
  return gaps.map(([from, to]) => ({ from, to, kind: "plain", text: "not observed" }));
}

/** Returns the first of `texts` that probably fits into the bar of a period, or else the last. */
function fittingText(range, period, texts) {
  const share = overlapOf(period, range) / (range.to - range.from);
  const room = share * byId("opening").clientWidth * TRACK_SHARE;
  const fits = (text) => text.length * LABEL_CHARACTER_WIDTH + LABEL_PADDING < room;
  return texts.find(fits) ?? texts.at(-1);
}

// Arithmetic on periods

const containsPeriod = (outer, inner) => outer.from <= inner.from && inner.to <= outer.to;

/** Returns the length of the time that two periods share. It is negative if they are apart. */
const overlapOf = (one, other) => Math.min(one.to, other.to) - Math.max(one.from, other.from);

function isMostlyCovered(period, covers) {
  const length = period.to - period.from;
  return covers.some((cover) => overlapOf(period, cover) > length * SAME_OUTAGE_SHARE);
}

/** Splits a period at each of `times` that is inside it. */
function splitPeriod({ from, to }, times) {
  const inside = times.filter((time) => from < time && time < to).sort((a, b) => a - b);
  const starts = [from, ...inside];
  return starts.map((start, index) => ({ from: start, to: starts[index + 1] ?? to }));
}

/** Returns the parts of `bars` that none of `covers` overlaps. */
function uncoveredParts(bars, covers) {
  let parts = bars;
  for (const cover of covers) {
    const beforeAndAfter = parts.flatMap((part) => [
      { ...part, to: Math.min(part.to, cover.from) },
      { ...part, from: Math.max(part.from, cover.to) },
    ]);
    parts = beforeAndAfter.filter((part) => part.from < part.to);
  }
  return parts;
}
