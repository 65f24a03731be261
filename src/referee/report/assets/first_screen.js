// The first screen: a summary, what an application would have noticed, and the owners of one name
// in each system.

import { byId, html } from "../../../web/dom.js";
import { formatDuration, formatSeconds } from "../../../web/format.js";
import { createTimeline } from "../../../web/timeline.js";
import { OUTCOME_LABELS, faultEnd, feltFaults, isTeachingModel, report, serverName, sidesOf } from "./data.js";

/** Requests that fail because of a fault may have been sent this long before it. */
const EARLY_MS = 200;
/** A shorter start is drawn as a part of the fault that stopped the server. */
const LONG_START_MS = 2000;
const CALL_SIGNS = { refused: "×", unknown: "◇", no_answer: "○" };
/** The name whose owners are shown, the time range, and whether details are shown. */
export const selection = { name: null, from: 0, to: report.end, detailed: false };
const nameRowsOf = (system) => system.names.find((nameRows) => nameRows.name === selection.name);
const ownersOf = (system) => nameRowsOf(system)?.owners.map((row) => row.owner) ?? [];
/** Returns the client's name. If `bob` gets no response, it retries as `bob-2`. */
const clientOf = (owner) => {
  const first = owner.replace(/-\d+$/, "");
  return report.systems.some((system) => ownersOf(system).includes(first)) ? first : owner;
};
/** Keeps units on the line of their numbers. */
const withNoBreakUnits = (text) => text.replace(/(\d) (%|s\b|ms\b)/g, "$1\u00a0$2");

/** Returns the cell of a figure: its value, and a note below it. */
export function figureCell(measured) {
  if (!measured) return html("td", {}, html("span", { class: "aside" }, "not measured"));
  return html("td", {}, withNoBreakUnits(measured.value), html("small", {}, withNoBreakUnits(measured.note)));
}

export function showSummary() {
  const { faults, systems } = report.opening;
  byId("opening").replaceChildren(
    faults,
    ...systems.map(([names, result]) => html("span", {}, " ", html("b", {}, names), ` ${withNoBreakUnits(result)}.`)),
  );
  byId("advice").textContent = report.advice;
  byId("caveat").textContent = report.caveat;
  document.title = `Quorate: ${faults}`;
  byId("impact").append(systemHeads(), html("tbody", {}, ...report.overview.map(overviewRow)));
  byId("impact-caption").textContent = withNoBreakUnits(report.caption);
}

/** Returns a row of the systems' names, which break at their hyphens and not inside a word. */
export function systemHeads() {
  const breakable = (name) => name.split(/(?<=-)/).flatMap((part, at) => (at ? [html("wbr"), part] : [part]));
  const heads = report.systems.map((system) => html("th", { scope: "col" }, ...breakable(system.name)));
  return html("thead", {}, html("tr", {}, html("td"), ...heads));
}

function overviewCell(cell) {
  if (!cell) return figureCell(null);
  const mark = cell.mark ? [" ", html("small", {}, `(${cell.mark})`)] : [];
  return html("td", { class: cell.rating }, html("span", {}, withNoBreakUnits(cell.text)), ...mark);
}

function overviewRow({ topic, title, rule, cells }, at) {
  const beginsTopic = topic !== report.overview[at - 1]?.topic;
  return html(
    "tr",
    { class: beginsTopic ? "topic" : "" },
    html("th", { scope: "row", title: rule }, html("b", {}, beginsTopic ? topic : ""), title),
    ...cells.map(overviewCell),
  );
}

const cutsOf = (system) => feltFaults(system).filter((fault) => fault.cut.length);

/** Returns the partition in which the chosen name was first requested, or else the first. */
function firstCutOf(system) {
  if (!selection.name) return cutsOf(system)[0];
  const first = nameRowsOf(system)?.calls.find(([, , , isRead]) => !isRead)?.[0];
  return cutsOf(system).find((fault) => fault.from_ms <= first && first <= faultEnd(fault));
}

/**
 * Returns a range around that partition, between the other faults. Returns the whole run if there
 * is no such partition, or if the name had two owners only at other times.
 */
function rangeAroundCut() {
  const system = report.systems.find(firstCutOf);
  if (!system) return [0, report.end];
  const cut = firstCutOf(system);
  const [from, healed] = [cut.from_ms, faultEnd(cut)];
  const others = report.systems.flatMap(feltFaults).filter((fault) => fault.id !== cut.id);
  const before = others.map(faultEnd).filter((other) => other < from);
  const next = others.map((fault) => fault.from_ms - EARLY_MS).filter((other) => other > healed);
  const since = Math.max(from - (healed - from) / 4, ...before);
  const until = Math.min(healed + (healed - from) * 0.8, ...next);
  const twoOwners = report.systems.flatMap((other) => nameRowsOf(other)?.two_owners ?? []);
  const showsThem = !twoOwners.length || twoOwners.some(([begins, ends]) => begins < until && ends > since);
  return showsThem ? [since, until] : [0, report.end];
}

const visibleCuts = (system, range) =>
  cutsOf(system).filter((fault) => fault.from_ms < range.to && faultEnd(fault) > range.from);

const regionOf = (system, id) => system.regions.find(({ servers }) => servers.includes(id));

/**
 * Returns a visible partition whose first side the rows can show above a line. All visible ones
 * must have the same sides. In a cluster with regions, that side must be one region.
 */
function cutWithSides(system, range) {
  const [cut, ...others] = visibleCuts(system, range);
  if (cut?.sides.length !== 2 || others.some((other) => sidesOf(other, system) !== sidesOf(cut, system))) return null;
  const region = regionOf(system, cut.sides[0][0]);
  return !region || String(region.servers) === String(cut.sides[0]) ? cut : null;
}

/** Returns the label under which a server's row stands: its region, or else its side. */
function placeOf(system, id, cut) {
  if (system.regions.length) return regionOf(system, id).name;
  if (!cut) return "";
  const [small, large] = cut.sides;
  const labels = small.length < large.length ? ["minority", "majority"] : ["one half", "other half"];
  return labels[small.includes(id) ? 0 : 1];
}

/** Returns the first text for which a bar has room, roughly, or else the last. */
function fittingText(range, from, to, ...texts) {
  const share = (Math.min(to, range.to) - Math.max(from, range.from)) / (range.to - range.from);
  return texts.find((text) => text.length * 7.5 + 10 < share * byId("opening").clientWidth * 0.8) ?? texts.at(-1);
}

/** Returns the bars of what a server showed, split where it served nothing or was stopped. */
function ownerBars(server, shown, nameRows, silences, stops, range) {
  return shown.flatMap(([from, to, which]) => {
    const [owner, token] = nameRows.shown[which];
    const grants = nameRows.owners.find((row) => row.owner === owner)?.grants;
    const isUnacknowledged = grants?.every(({ acked }) => acked === null);
    const inside = [...silences, ...stops].flatMap((bar) => [bar.from, bar.to]).filter((at) => from < at && at < to);
    const edges = [from, ...inside.sort((a, b) => a - b), to];
    return edges.slice(1).flatMap((until, at) => {
      const since = edges[at];
      if (stops.some((stop) => stop.from <= since && until <= stop.to)) return [];
      const when = `${owner}, token ${token}, from ${formatSeconds(since, 2)} to ${formatSeconds(until, 2)}`;
      const bar = { from: since, to: until, owner: clientOf(owner), title: `${server} shows ${when}` };
      const silence = silences.find((other) => other.from <= since && until <= other.to);
      if (!silence && isUnacknowledged) {
        const text = fittingText(range, since, until, `${bar.owner}: stored, but never acknowledged`, bar.owner);
        return { ...bar, kind: "unacknowledged", text, title: `${bar.title}; the write was never acknowledged` };
      }
      if (!silence) return bar;
      const title = `the local state of ${server} has ${when}. It may be stale, but it is not served to clients: ${silence.calls}`;
      const text = fittingText(range, since, until, `${bar.owner}: stored, not served`, "not served");
      return { ...bar, kind: "unserved", text, title };
    });
  });
}

/** Returns the parts of `bars` that none of `covers` overlaps. */
function uncoveredParts(bars, covers) {
  const around = (bar, cover) => [
    { ...bar, to: Math.min(bar.to, cover.from) },
    { ...bar, from: Math.max(bar.from, cover.to) },
  ];
  const subtract = (parts, cover) => parts.flatMap((bar) => around(bar, cover)).filter((bar) => bar.from < bar.to);
  return covers.reduce(subtract, bars);
}

/**
 * Returns the times in which a server served nothing, and those in which only its writes failed.
 * If one contains the other, only one is kept, because gaps between reads would fragment the bar.
 */
function outagesOf(system, at) {
  const coversMost = (cover, { from, to }) => Math.min(to, cover.to) - Math.max(from, cover.from) > (to - from) * 0.7;
  const blocked = system.blocked[at].filter((period) => !system.silent[at].some((other) => coversMost(other, period)));
  const silences = system.silent[at].filter((period) => !blocked.some((other) => coversMost(other, period)));
  return { silences, blocked };
}

/** Returns bars for the times in which a server served reads, but acknowledged no write. */
function blockedBars(server, periods, covers, range) {
  return uncoveredParts(periods, covers).map(({ from, to, calls }) => {
    const text = range.detailed ? "" : fittingText(range, from, to, "writes blocked", "");
    return { from, to, kind: "silent", text, title: `${server} acknowledges no write: ${calls}` };
  });
}

/** Returns bars from each write that a server's reads missed until the last of those reads. */
function staleBars(id, nameRows, range) {
  const periods = (nameRows?.stale ?? []).filter(([node]) => node === id);
  return periods.map(([, from, to]) => {
    const title = `stale reads, up to ${formatDuration(to - from)} old`;
    return { from, to, kind: "differ", text: fittingText(range, from, to, title, "stale reads", "stale"), title };
  });
}

function serverRows(system, nameRows, cut, range) {
  const isSmall = (id) => Boolean(cut?.sides[0].includes(id));
  const regionRank = (id) => system.regions.indexOf(regionOf(system, id));
  // The side that is cut off comes first.
  const ordered = system.nodes.toSorted((a, b) => isSmall(b) - isSmall(a) || regionRank(a) - regionRank(b));
  return ordered.map((id) => {
    const at = system.nodes.indexOf(id);
    const server = serverName(system, id);
    // The majority serves nothing until it has elected a leader.
    const elects = ({ from, to }) =>
      cut &&
      !isSmall(id) &&
      from < faultEnd(cut) &&
      to > cut.from_ms &&
      system.leaders.some(([leader, since]) => !isSmall(leader) && from < since && since < to + 1000);
    const stopped = feltFaults(system)
      .filter((fault) => fault.stops && fault.nodes.includes(id))
      .flatMap(stoppedBars);
    const { silences, blocked } = outagesOf(system, at);
    const owned = ownerBars(server, nameRows?.nodes[at] ?? [], nameRows, silences, stopped, range);
    const silent = silences.map((silence) => {
      const words = elects(silence) ? ["electing a leader", "election"] : [silence.calls, "no service"];
      // An owner's bar or the request marks may cover this bar.
      const covered = owned.find((bar) => bar.from < silence.to && bar.to > silence.from);
      const text = covered
        ? fittingText(range, silence.from, covered.from, ...words, "")
        : fittingText(range, silence.from, silence.to, ...words);
      const title = `${server} serves no request: ${silence.calls}`;
      return { ...silence, kind: "silent", text: range.detailed ? "" : text, title };
    });
    const stale = staleBars(id, nameRows, range);
    const others = [...uncoveredParts([...silent, ...owned, ...stopped], stale), ...stale];
    const gaps = system.unobserved[at].map(([from, to]) => ({ from, to, kind: "plain", text: "not observed" }));
    const known = [...blockedBars(server, blocked, others, range), ...others];
    const bars = [...uncoveredParts(gaps, known), ...known];
    const marks = range.detailed && nameRows ? nameRows.calls.filter(([, row]) => row === at).map(callMark) : [];
    return { name: server, side: placeOf(system, id, cut), bars, marks };
  });
}

/** Behind a partition, a server can run for a long time before all restarted servers are ready. */
function stoppedBars(fault) {
  const stopped = { from: fault.from_ms, to: faultEnd(fault), kind: "silent", text: `stopped: ${fault.kind}` };
  const restarted = fault.from_ms + fault.length_ms;
  if (stopped.to - restarted < LONG_START_MS) return [stopped];
  return [
    { ...stopped, to: restarted },
    { ...stopped, from: restarted, text: "restarted, not observed yet" },
  ];
}

function callMark([at, , outcome, isRead]) {
  return {
    at,
    sign: CALL_SIGNS[outcome] ?? (isRead ? "·" : "│"),
    title: `${isRead ? "read" : "write"} at ${formatSeconds(at, 2)}: ${OUTCOME_LABELS[outcome]}`,
  };
}

/** Returns a row with the sides of each visible partition, if the server rows cannot show them. */
function partitionRows(system, cut, range) {
  const barOf = (fault) => ({ from: fault.from_ms, to: faultEnd(fault), kind: "plain", text: sidesOf(fault, system) || "partial" });
  const bars = cut ? [] : visibleCuts(system, range).map(barOf);
  return bars.length ? [{ name: "partition", side: "", bars }] : [];
}

/** Returns when each client definitely or possibly held the name, as far as it knew. */
function clientRows(nameRows) {
  const isShown = ({ grants }) => selection.detailed || grants.some(({ acked }) => acked !== null);
  return nameRows.owners.filter(isShown).map(({ owner, grants }) => {
    const bars = grants.flatMap(({ asked, acked, until, maybe, token }) => [
      {
        from: asked,
        to: acked ?? maybe,
        owner: clientOf(owner),
        kind: "uncertain",
        title: `${owner} has requested the name`,
      },
      { from: acked ?? until, to: until, owner: clientOf(owner), title: `${owner} was granted the name, fencing token ${token}` },
      {
        from: until,
        to: maybe ?? until,
        owner: clientOf(owner),
        kind: "uncertain",
        title: "it may still own the name",
      },
    ]);
    const due = grants
      .filter((grant) => grant.due !== null)
      .map((grant) => ({ at: grant.due, sign: "┳", title: "its lease expires, unless it is kept alive" }));
    const ends = grants
      .filter((grant) => ["lost", "gone"].includes(grant.end))
      .map((grant) => ({ at: grant.until, sign: "✗", title: "it loses the name" }));
    return { name: owner, side: "clients", bars: bars.filter((bar) => bar.to > bar.from), marks: [...due, ...ends] };
  });
}

function notesOf(nameRows, cut) {
  const healed = cut ? faultEnd(cut) : report.end;
  const isOwned =
    nameRows.nodes.some((row) => row.some(([from]) => from < healed)) ||
    nameRows.owners.some(({ grants }) => grants.some(({ acked }) => acked !== null && acked < healed));
  const nobody = cut && nameRows.calls.length && !isOwned ? [{ from: cut.from_ms, to: healed, kind: "", text: "nobody gets it" }] : [];
  const twoOwners = nameRows.two_owners.map(([from, to, number]) => ({
    from,
    to,
    kind: "two-owners",
    text: `two owners, ${formatDuration(to - from)}${selection.detailed ? ` (#${number})` : ""}`,
  }));
  const hasLost = (owner) => nameRows.resolutions.some(({ loser }) => loser === owner);
  const resolved = nameRows.resolutions.filter(({ winner }) => !hasLost(winner)).map(({ at, winner }) => ({
    from: at,
    to: report.end,
    kind: "resolved",
    text: `${clientOf(winner)} keeps it`,
  }));
  // A name with several losers needs the note only once.
  return [...nobody, ...twoOwners, ...resolved.slice(0, 1)];
}

/** Returns a timeline of a system's servers and partitions, with a name's owners if it has rows. */
export function timelineData(system, nameRows, range) {
  const cut = cutWithSides(system, range);
  return {
    from: range.from,
    to: range.to,
    rows: [...partitionRows(system, cut, range), ...serverRows(system, nameRows, cut, range)],
    cuts: visibleCuts(system, range).map((fault) => ({
      from: fault.from_ms,
      to: faultEnd(fault),
      text: !cut ? "" : fault.is_one_way ? "one way only" : "no connection",
    })),
  };
}

function ownershipTimeline(system, owners) {
  const nameRows = nameRowsOf(system);
  const data = timelineData(system, nameRows, selection);
  const twoOwnersMs = nameRows?.two_owners.reduce((sum, [from, to]) => sum + to - from, 0);
  const description = !nameRows
    ? `The servers of ${system.name} over time`
    : `Who owns ${nameRows.name} on ${system.name}: ${twoOwnersMs ? `two owners for ${formatDuration(twoOwnersMs)}` : "never two owners"}`;
  const hasNames = system.promises.some((promise) => promise.id === "one-owner");
  const noData = { from: selection.from, to: selection.to, kind: "", text: hasNames ? "No data for this name." : "This system has no names." };
  return {
    ...data,
    label: description,
    owners,
    rows: [
      ...data.rows,
      // Without views, only the clients know who owns the name.
      ...((selection.detailed || !system.has_views) && nameRows ? clientRows(nameRows) : []),
    ],
    notes: nameRows ? notesOf(nameRows, firstCutOf(system)) : selection.name ? [noData] : [],
  };
}

const timelines = new Map();

function drawTimelines() {
  const sampled = report.systems.filter((system) => nameRowsOf(system)?.calls_made > nameRowsOf(system)?.calls.length);
  const share = (system) => `${system.name}: ${nameRowsOf(system).calls.length} of ${nameRowsOf(system).calls_made}`;
  byId("calls-shown").textContent = sampled.length ? `(not all requests are drawn; ${sampled.map(share).join(", ")})` : "";
  byId("owners-key").hidden = !selection.detailed;
  const owners = [...new Set(report.systems.flatMap(ownersOf).map(clientOf))].sort();
  for (const system of report.systems) {
    const data = ownershipTimeline(system, owners);
    if (timelines.has(system)) timelines.get(system).update(data);
    else
      timelines.set(
        system,
        createTimeline(byId("owners").appendChild(systemArticle(system)).querySelector(".picture"), data),
      );
  }
}

function systemArticle(system) {
  const description = `${isTeachingModel(system) ? "teaching model · " : ""}${system.about}`;
  return html(
    "article",
    { "data-system": system.name },
    html("h3", {}, system.name, html("small", {}, description)),
    html("div", { class: "picture" }),
  );
}

export function chooseName(name) {
  selection.name = name;
  byId("name").value = name;
  chooseTime(...rangeAroundCut());
}

export function chooseTime(from, to) {
  Object.assign(selection, { from: Math.max(0, from), to: Math.min(report.end, to) });
  byId("all-time").checked = selection.from === 0 && selection.to === report.end;
  drawTimelines();
}

export function setUpNames() {
  const group = (label, list) =>
    list.length ? html("optgroup", { label }, ...list.map(([name]) => html("option", { value: name }, name))) : "";
  byId("name").append(
    group(
      "two owners, or a conflict record",
      report.names.filter(([, isContested]) => isContested),
    ),
    group(
      "others",
      report.names.filter(([, isContested]) => !isContested),
    ),
  );
  window.addEventListener("resize", drawTimelines);
  byId("name").addEventListener("change", () => chooseName(byId("name").value));
  byId("detailed").addEventListener("change", () => {
    selection.detailed = byId("detailed").checked;
    drawTimelines();
  });
  byId("all-time").addEventListener("change", () =>
    chooseTime(...(byId("all-time").checked ? [0, report.end] : rangeAroundCut())),
  );
  for (const control of document.querySelectorAll(".of-names")) control.hidden = !report.names.length;
  if (report.names.length || report.groups.length) chooseName(report.names[0]?.[0] ?? null);
  else byId("ownership").hidden = true;
}
