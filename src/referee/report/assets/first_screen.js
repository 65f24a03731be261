// The first screen: a summary, who owned one name in every system, and three figures.

import { byId, html } from "../../../web/dom.js";
import { formatDuration, formatSeconds } from "../../../web/format.js";
import { createTimeline } from "../../../web/timeline.js";
import { isMinority, isTeachingModel, report } from "./data.js";

/** Calls of this kind and above are writes. See `NameRows::calls` in `report/rows.rs`. */
const FIRST_WRITE_KIND = 3;
/** The name whose owners are shown, the time range, and whether details are shown. */
export const selection = { name: null, from: 0, to: report.end, detailed: false };
const nameRowsOf = (system) => system.names.find((nameRows) => nameRows.name === selection.name);
const ownersOf = (system) => nameRowsOf(system)?.owners.map((row) => row.owner) ?? [];
/** Returns the client's name: without an answer, `bob` asks again as `bob-2`. */
const clientOf = (owner) => {
  const first = owner.replace(/-\d+$/, "");
  return report.systems.some((system) => ownersOf(system).includes(first)) ? first : owner;
};
/** Keeps units on the line of their numbers. */
const withNoBreakUnits = (text) => text.replace(/(\d) (%|s\b|ms\b)/g, "$1\u00a0$2");

export function showSummary() {
  const { faults, systems } = report.opening;
  byId("opening").replaceChildren(
    faults,
    ...systems.flatMap(([names, result]) => [" ", html("b", {}, names), ` ${withNoBreakUnits(result)}.`]),
  );
  document.title = `Quorate: ${faults}`;
  const head = html(
    "tr",
    {},
    html("td"),
    ...report.first_figures.map(({ title }) => html("th", { scope: "col" }, title)),
  );
  const rows = report.systems.map((system, at) =>
    html(
      "tr",
      {},
      html("th", { scope: "row" }, system.name),
      ...report.first_figures.map(({ values }) => html("td", {}, withNoBreakUnits(values[at] ?? "–"))),
    ),
  );
  byId("first-figures").append(html("thead", {}, head), html("tbody", {}, ...rows));
}

/** Returns the cut in which the chosen name was first requested. */
function cutOf(system) {
  const first = nameRowsOf(system)?.calls.find(([, , kind]) => kind >= FIRST_WRITE_KIND)?.[0];
  return system.faults.find(
    (fault) => fault.cut.length && fault.from_ms <= first && first <= (fault.to_ms ?? report.end),
  );
}

/** Returns a range around that cut, up to the next fault. Without a cut, returns the whole run. */
function rangeAroundCut() {
  const system = report.systems.find(cutOf);
  if (!system) return [0, report.end];
  const { from_ms: from, to_ms: to } = cutOf(system);
  const healed = to ?? report.end;
  const next = system.faults.map((fault) => fault.from_ms).filter((other) => other > healed);
  return [from - (healed - from) / 4, Math.min(healed + (healed - from) * 0.8, ...next)];
}

function serverRows(system, nameRows, cut) {
  const rows = system.nodes.map((id, at) => {
    const off = system.faults.filter((fault) => fault.state !== "skipped" && fault.nodes.includes(id));
    const onLargeSide = cut && !isMinority(cut, system.nodes, id);
    // The large side can have a leader, and refuses calls until it has elected one.
    const elects = (from) =>
      onLargeSide &&
      system.leaders.length &&
      !system.leaders.some(
        ([leader, since, until]) => !isMinority(cut, system.nodes, leader) && since <= from && from <= until,
      );
    const bars = [
      ...off.map((fault) => ({ from: fault.from_ms, to: fault.to_ms ?? report.end, kind: "silent", text: fault.kind })),
      ...system.silent[at].map(([from, to]) => ({
        from,
        to,
        kind: "silent",
        text: elects(from) ? "no leader yet" : "refuses",
      })),
      ...(nameRows?.nodes[at] ?? []).map(([from, to, which]) => {
        const [owner, token] = nameRows.shown[which];
        return {
          from,
          to,
          owner: clientOf(owner),
          title: `server ${id} shows ${owner}, token ${token}, from ${formatSeconds(from, 2)} to ${formatSeconds(to, 2)}`,
        };
      }),
    ];
    const marks = selection.detailed && nameRows ? nameRows.calls.filter(([, row]) => row === at).map(callMark) : [];
    return { name: `server ${id}`, side: cut ? (onLargeSide ? "large side" : "small side") : "", bars, marks };
  });
  // The smaller side comes first.
  return rows.sort((a, b) => b.side.localeCompare(a.side));
}

function callMark([at, , kind]) {
  const outcome = ["answered", "refused", "unknown"][kind % 3];
  return {
    at,
    sign: outcome === "answered" ? (kind < FIRST_WRITE_KIND ? "·" : "│") : outcome === "refused" ? "×" : "◇",
    title: `${kind < FIRST_WRITE_KIND ? "read" : "write"}, ${outcome}, at ${formatSeconds(at, 2)}`,
  };
}

/** Returns when each client could know that it holds the name: certainly, or perhaps. */
function clientRows(nameRows) {
  return nameRows.owners.map(({ owner, grants }) => {
    const bars = grants.flatMap(({ asked, acked, until, maybe, token }) => [
      {
        from: asked,
        to: acked ?? maybe,
        owner: clientOf(owner),
        kind: "uncertain",
        title: `${owner} has asked for it`,
      },
      { from: acked ?? until, to: until, owner: clientOf(owner), title: `${owner} was granted it, token ${token}` },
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
      .map((grant) => ({ at: grant.due, sign: "┳", title: "its lease runs out, unless it is kept alive" }));
    const ends = grants
      .filter((grant) => ["lost", "gone"].includes(grant.end))
      .map((grant) => ({ at: grant.until, sign: "✗", title: grant.end }));
    return { name: owner, side: "clients", bars: bars.filter((bar) => bar.to > bar.from), marks: [...due, ...ends] };
  });
}

function notesOf(nameRows, cut) {
  const healed = cut?.to_ms ?? report.end;
  const isOwned =
    nameRows.nodes.some((row) => row.some(([from]) => from < healed)) ||
    nameRows.owners.some(({ grants }) => grants.some(({ acked }) => acked !== null && acked < healed));
  const nobody = cut && !isOwned ? [{ from: cut.from_ms, to: healed, kind: "", text: "nobody gets it" }] : [];
  const twoOwners = nameRows.two_owners.map(([from, to, number]) => ({
    from,
    to,
    kind: "two-owners",
    text: `two owners, ${formatDuration(to - from)}${selection.detailed ? ` (#${number})` : ""}`,
  }));
  const resolved = nameRows.resolutions.map(({ at, winner }) => ({
    from: at,
    to: report.end,
    kind: "resolved",
    text: `${clientOf(winner)} keeps it`,
  }));
  // A name with several losers needs the note only once.
  return [...nobody, ...twoOwners, ...resolved.slice(0, 1)];
}

function timelineData(system, owners) {
  const nameRows = nameRowsOf(system);
  const first = report.systems.map(cutOf).find(Boolean);
  const cut = first && system.faults.find((fault) => fault.id === first.id);
  const twoOwnersMs = nameRows?.two_owners.reduce((sum, [from, to]) => sum + to - from, 0);
  const description = !nameRows
    ? `${system.name} has no data for this name`
    : `Who owns ${nameRows.name} on ${system.name}: ${twoOwnersMs ? `two owners at once for ${formatDuration(twoOwnersMs)}` : "never two owners at once"}`;
  return {
    from: selection.from,
    to: selection.to,
    label: description,
    owners,
    rows: [...serverRows(system, nameRows, cut), ...(selection.detailed && nameRows ? clientRows(nameRows) : [])],
    cuts: system.faults
      .filter((fault) => fault.cut.length && fault.state !== "skipped")
      .map((fault) => ({
        from: fault.from_ms,
        to: fault.to_ms ?? report.end,
        text: fault === cut ? "no connection" : "",
      })),
    notes: nameRows
      ? notesOf(nameRows, cut)
      : [{ from: selection.from, to: selection.to, kind: "", text: "No data for this name." }],
  };
}

const timelines = new Map();

function drawTimelines() {
  const owners = [...new Set(report.systems.flatMap(ownersOf).map(clientOf))].sort();
  for (const system of report.systems) {
    const data = timelineData(system, owners);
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
      "two owners",
      report.names.filter(([, isContested]) => isContested),
    ),
    group(
      "others",
      report.names.filter(([, isContested]) => !isContested),
    ),
  );
  byId("name").addEventListener("change", () => chooseName(byId("name").value));
  byId("detailed").addEventListener("change", () => {
    selection.detailed = byId("detailed").checked;
    drawTimelines();
  });
  byId("all-time").addEventListener("change", () =>
    chooseTime(...(byId("all-time").checked ? [0, report.end] : rangeAroundCut())),
  );
  if (report.names.length) chooseName(report.names[0][0]);
  else byId("ownership").remove();
}
