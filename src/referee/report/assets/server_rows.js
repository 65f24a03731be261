// Builds the timeline of one system: a row for each server, grouped by region or by side.
//
// A partition is easiest to see as a line between its two sides. That works only if the sides are
// the same during the whole visible range. Otherwise an extra row spells out each partition's
// sides.

import { formatSeconds } from "../../../web/format.js";
import { OUTCOME_LABELS, faultEnd, partitionsOf, serverName, sidesOf } from "./data.js";
import { isCutOff, serverBars } from "./server_bars.js";

/** The sign of a request that was not served, by its outcome. */
const FAILURE_SIGNS = { refused: "×", unknown: "◇", no_answer: "○" };

/**
 * Returns the data for `createTimeline`. It shows the owners of a name if `nameRows` is given.
 * `range` is `{ from, to, detailed }`, where `detailed` adds a mark for each request.
 */
export function timelineData(system, nameRows, range) {
  const visible = partitionsOf(system).filter(
    (fault) => fault.from_ms < range.to && faultEnd(fault) > range.from,
  );
  const partition = partitionToDrawAsLine(system, visible);

  const rows = [];
  if (visible.length && !partition) rows.push(partitionsRow(system, visible));
  for (const id of orderServers(system, partition)) {
    rows.push({
      name: serverName(system, id),
      side: placeOf(system, id, partition),
      bars: serverBars({ system, id, nameRows, partition, range }),
      marks: range.detailed && nameRows ? requestMarks(system, id, nameRows) : [],
    });
  }

  const cuts = visible.map((fault) => {
    const text = fault.is_one_way ? "one way only" : "no connection";
    return { from: fault.from_ms, to: faultEnd(fault), text: partition ? text : "" };
  });
  return { from: range.from, to: range.to, rows, cuts };
}

/** Returns the first visible partition if one line between the rows fits all of them, or null. */
function partitionToDrawAsLine(system, visible) {
  const [first, ...others] = visible;
  if (first?.sides.length !== 2) return null;
  if (others.some((other) => sidesOf(system, other) !== sidesOf(system, first))) return null;

  // If rows are grouped by region, the line is below the first region.
  const [cutOff] = first.sides;
  const region = regionOf(system, cutOff[0]);
  if (region && String(region.servers) !== String(cutOff)) return null;
  return first;
}

function partitionsRow(system, partitions) {
  const bars = partitions.map((fault) => ({
    from: fault.from_ms,
    to: faultEnd(fault),
    kind: "plain",
    text: sidesOf(system, fault) || "partial",
  }));
  return { name: "partition", side: "", bars };
}

/** Returns the ids of the servers: those that are cut off first, and then region by region. */
function orderServers(system, partition) {
  const sideRank = (id) => (isCutOff(partition, id) ? 0 : 1);
  const regionRank = (id) => system.regions.indexOf(regionOf(system, id));
  return system.nodes.toSorted(
    (a, b) => sideRank(a) - sideRank(b) || regionRank(a) - regionRank(b),
  );
}

const regionOf = (system, id) => system.regions.find(({ servers }) => servers.includes(id));

/** Returns the label under which a server's row stands: its region, or else its side. */
function placeOf(system, id, partition) {
  if (system.regions.length) return regionOf(system, id).name;
  if (!partition) return "";

  const [small, large] = partition.sides;
  if (small.length < large.length) return small.includes(id) ? "minority" : "majority";
  return small.includes(id) ? "one half" : "other half";
}

function requestMarks(system, id, nameRows) {
  const marks = [];
  for (const [at, serverIndex, outcome, isRead] of nameRows.calls) {
    if (system.nodes[serverIndex] !== id) continue;
    const servedSign = isRead ? "·" : "│";
    const request = isRead ? "read" : "write";
    marks.push({
      at,
      sign: FAILURE_SIGNS[outcome] ?? servedSign,
      title: `${request} at ${formatSeconds(at, 2)}: ${OUTCOME_LABELS[outcome]}`,
    });
  }
  return marks;
}
