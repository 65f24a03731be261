// The section "Who owns the name": a timeline for each system, all for the same name and time.
//
// Choosing a name zooms in on the partition in which it was first requested, because that is where
// the systems differ. `server_rows.js` builds the rows of the servers. This file adds the rows of
// the clients, the notes above the rows, and the controls.

import { byId, html } from "../../../web/dom.js";
import { formatDuration } from "../../../web/format.js";
import { createTimeline } from "../../../web/timeline.js";
import { faultEnd, feltFaults, isActiveAt, isTeachingModel, partitionsOf, report } from "./data.js";
import { clientOf, nameRowsOf, ownersOf, selection } from "./selection.js";
import { timelineData } from "./server_rows.js";

const WHOLE_RUN = { from: 0, to: report.end };
/** The time shown before and after a partition, as shares of its length. */
const SHARE_BEFORE = 0.25;
const SHARE_AFTER = 0.8;
/** Requests that fail because of a fault may have been sent this long before it. */
const EARLY_MS = 200;
/** The words for each value of a system's `linearizability`. */
const VERDICTS = {
  holds: "✓ linearizable",
  violated: "✗ not linearizable",
  "not-claimed": "not linearizable, as expected",
};

/** The timeline of each system that has been drawn. */
const timelines = new Map();

export function setUpOwnership() {
  const contested = report.names.filter(([, isContested]) => isContested);
  const others = report.names.filter(([, isContested]) => !isContested);
  addNameOptions("two owners, or a conflict record", contested);
  addNameOptions("others", others);

  byId("name").addEventListener("change", () => chooseName(byId("name").value));
  byId("all-time").addEventListener("change", () => {
    chooseTime(byId("all-time").checked ? WHOLE_RUN : rangeAroundPartition());
  });
  byId("detailed").addEventListener("change", () => {
    selection.detailed = byId("detailed").checked;
    drawTimelines();
  });
  window.addEventListener("resize", drawTimelines);

  // Runs with only groups still get timelines, which show the partitions and outages.
  for (const control of document.querySelectorAll(".of-names")) {
    control.hidden = !report.names.length;
  }
  if (report.names.length) {
    const [firstName] = report.names[0];
    chooseName(firstName);
  } else if (report.groups.length) {
    chooseName(null);
  } else {
    byId("ownership").hidden = true;
  }
}

function addNameOptions(label, names) {
  if (!names.length) return;
  const options = names.map(([name]) => html("option", { value: name }, name));
  byId("name").append(html("optgroup", { label }, ...options));
}

export function chooseName(name) {
  selection.name = name;
  byId("name").value = name;
  chooseTime(rangeAroundPartition());
}

export function chooseTime({ from, to }) {
  selection.from = Math.max(0, from);
  selection.to = Math.min(report.end, to);
  byId("all-time").checked = selection.from === 0 && selection.to === report.end;
  drawTimelines();
}

/** Returns a range around the partition of the chosen name, or else the whole run. */
function rangeAroundPartition() {
  const partition = report.systems.map(partitionOfName).find(Boolean);
  if (!partition) return WHOLE_RUN;

  const began = partition.from_ms;
  const healed = faultEnd(partition);
  let from = began - (healed - began) * SHARE_BEFORE;
  let to = healed + (healed - began) * SHARE_AFTER;

  // The effects of the neighbouring faults would seem to belong to this partition.
  for (const fault of report.systems.flatMap(feltFaults)) {
    if (fault.id === partition.id) continue;
    const firstEffect = fault.from_ms - EARLY_MS;
    if (faultEnd(fault) < began) from = Math.max(from, faultEnd(fault));
    if (firstEffect > healed) to = Math.min(to, firstEffect);
  }

  // The range must not hide that the name had two owners.
  const twoOwners = report.systems.flatMap((system) => nameRowsOf(system)?.two_owners ?? []);
  const showsTwoOwners = twoOwners.some(([begins, ends]) => begins < to && ends > from);
  if (twoOwners.length && !showsTwoOwners) return WHOLE_RUN;
  return { from, to };
}

/** Returns the partition with the first write to the chosen name. Without a name, the first one. */
function partitionOfName(system) {
  if (!selection.name) return partitionsOf(system)[0];

  const firstWrite = nameRowsOf(system)?.calls.find(([, , , isRead]) => !isRead);
  if (!firstWrite) return undefined;
  const [time] = firstWrite;
  return partitionsOf(system).find((fault) => isActiveAt(fault, time));
}

function drawTimelines() {
  byId("calls-shown").textContent = samplingRemark();
  byId("owners-key").hidden = !selection.detailed;

  // All timelines get the same list, so that a client has the same colour in each.
  const clients = [...new Set(report.systems.flatMap(ownersOf).map(clientOf))].sort();
  for (const system of report.systems) {
    const data = { ...ownershipData(system), owners: clients };
    if (timelines.has(system)) {
      timelines.get(system).update(data);
    } else {
      timelines.set(system, createTimeline(addTimelineContainer(system), data));
    }
  }
}

/** Returns a remark if any system has more requests for the name than the page holds, or "". */
function samplingRemark() {
  const shares = [];
  for (const system of report.systems) {
    const nameRows = nameRowsOf(system);
    if (nameRows && nameRows.calls.length < nameRows.calls_made) {
      shares.push(`${system.name}: ${nameRows.calls.length} of ${nameRows.calls_made}`);
    }
  }
  return shares.length ? `(not all requests are drawn; ${shares.join(", ")})` : "";
}

function addTimelineContainer(system) {
  const about = isTeachingModel(system) ? `teaching model · ${system.about}` : system.about;
  const heading = html("h3", {}, system.name, " ", html("small", {}, about));
  if (system.linearizability) {
    const attributes = { class: `verdict ${system.linearizability}` };
    heading.firstChild.after(" ", html("span", attributes, VERDICTS[system.linearizability]));
  }
  const container = html("div", { class: "picture" });
  byId("owners").append(html("article", { "data-system": system.name }, heading, container));
  return container;
}

function ownershipData(system) {
  const nameRows = nameRowsOf(system);
  const data = timelineData(system, nameRows, selection);
  if (!nameRows) {
    const notes = selection.name ? [noDataNote(system)] : [];
    return { ...data, label: `The servers of ${system.name} over time`, notes };
  }

  // Without views of the servers, only the clients know who owns the name.
  if (selection.detailed || !system.has_views) data.rows.push(...clientRows(nameRows));

  const twoOwnersMs = nameRows.two_owners.reduce((sum, [from, to]) => sum + to - from, 0);
  const result = twoOwnersMs ? `two owners for ${formatDuration(twoOwnersMs)}` : "never two owners";
  const label = `Who owns ${nameRows.name} on ${system.name}: ${result}`;
  return { ...data, label, notes: ownershipNotes(nameRows, partitionOfName(system)) };
}

function noDataNote(system) {
  const hasNames = system.promises.some((promise) => promise.id === "one-owner");
  const text = hasNames ? "No data for this name." : "This system has no names.";
  return { from: selection.from, to: selection.to, kind: "", text };
}

/** Returns when each client definitely or possibly held the name, as far as it knew. */
function clientRows(nameRows) {
  const rows = [];
  for (const { owner, grants } of nameRows.owners) {
    const wasGranted = grants.some(({ acked }) => acked !== null);
    if (!wasGranted && !selection.detailed) continue;
    const bars = grants.flatMap((grant) => grantBars(owner, grant));
    rows.push({ name: owner, side: "clients", bars, marks: grantMarks(grants) });
  }
  return rows;
}

/** Returns up to three bars: the request, the certain ownership, and the uncertain end. */
function grantBars(owner, { asked, acked, until, maybe, token }) {
  const phases = [
    {
      from: asked,
      to: acked ?? maybe,
      kind: "uncertain",
      title: `${owner} has requested the name`,
    },
    {
      from: acked ?? until,
      to: until,
      title: `${owner} was granted the name, fencing token ${token}`,
    },
    { from: until, to: maybe ?? until, kind: "uncertain", title: "it may still own the name" },
  ];
  return phases
    .filter(({ from, to }) => to > from)
    .map((bar) => ({ ...bar, owner: clientOf(owner) }));
}

function grantMarks(grants) {
  const expiries = grants
    .filter(({ due }) => due !== null)
    .map(({ due }) => ({
      at: due,
      sign: "┳",
      title: "its lease expires, unless it is kept alive",
    }));
  const losses = grants
    .filter(({ end }) => end === "lost" || end === "gone")
    .map(({ until }) => ({ at: until, sign: "✗", title: "it loses the name" }));
  return [...expiries, ...losses];
}

/** Returns the notes that say how the contest for a name went. */
function ownershipNotes(nameRows, partition) {
  const notes = [];
  if (partition && nameRows.calls.length && !isOwnedBefore(nameRows, faultEnd(partition))) {
    notes.push({
      from: partition.from_ms,
      to: faultEnd(partition),
      kind: "",
      text: "nobody gets it",
    });
  }

  for (const [from, to, number] of nameRows.two_owners) {
    const reference = selection.detailed ? ` (#${number})` : "";
    const text = `two owners, ${formatDuration(to - from)}${reference}`;
    notes.push({ from, to, kind: "two-owners", text });
  }

  // A name can have several conflicts. Only a winner that lost none of them keeps the name.
  const losers = nameRows.resolutions.map(({ loser }) => loser);
  const final = nameRows.resolutions.find(({ winner }) => !losers.includes(winner));
  if (final) {
    const text = `${clientOf(final.winner)} keeps it`;
    notes.push({ from: final.at, to: report.end, kind: "resolved", text });
  }
  return notes;
}

function isOwnedBefore(nameRows, time) {
  const wasShown = nameRows.nodes.flat().some(([from]) => from < time);
  const grants = nameRows.owners.flatMap((row) => row.grants);
  return wasShown || grants.some(({ acked }) => acked !== null && acked < time);
}
