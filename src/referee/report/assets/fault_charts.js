// The panels "Faults" and "Leader". Both draw periods as boxes, and put overlapping ones into
// separate rows. Sizes are in pixels.

import { byId } from "../../../web/dom.js";
import { formatDuration, formatSeconds, plural } from "../../../web/format.js";
import {
  faultEnd,
  faultTitle,
  isActiveAt,
  report,
  serverList,
  serverName,
  sidesOf,
  stateRemark,
} from "./data.js";
import { addChart, addSvg, truncate } from "./chart_frame.js";

const FAULT_ROW_HEIGHT = 44;
const LEADER_ROW_HEIGHT = 22;
/** The precision with which the start times of two systems' faults are compared. */
const SAME_START_MS = 500;

export function addFaultCharts() {
  for (const systems of groupByFaults()) {
    const [system] = systems;
    const periods = system.faults.map((fault) => ({ from: fault.from_ms, to: faultEnd(fault) }));
    const { rows, rowCount } = assignRows(periods);
    addChart("p-faults", {
      system,
      isShared: systems.length > 1,
      title: faultChartTitle(systems),
      note: plural(system.nodes.length, "server"),
      height: Math.max(1, rowCount) * FAULT_ROW_HEIGHT + 4,
      paint: (chart) =>
        system.faults.forEach((fault, index) => paintFault(chart, fault, rows[index])),
      describe: (time) => describeFaults(system, time),
      label: () => faultChartLabel(system),
    });
  }
}

/** Groups the systems that experienced the same faults, so that they can share one chart. */
function groupByFaults() {
  const groups = new Map();
  for (const system of report.systems) {
    const faults = system.faults.map(({ kind, state, cut, nodes, leader, from_ms }) => {
      const roughStart = Math.round(from_ms / SAME_START_MS);
      return { kind, state, cut, nodes, leader, roughStart };
    });
    const key = JSON.stringify([system.server_names, faults]);
    if (!groups.has(key)) groups.set(key, []);
    groups.get(key).push(system);
  }
  return groups.values();
}

/** Puts each period into the first row that is free at its start. Returns the row of each. */
function assignRows(periods) {
  const rowEnds = [];
  const rows = [];
  for (const { from, to } of periods) {
    const freeRow = rowEnds.findIndex((end) => end <= from);
    const row = freeRow < 0 ? rowEnds.length : freeRow;
    rowEnds[row] = to;
    rows.push(row);
  }
  return { rows, rowCount: rowEnds.length };
}

function faultChartTitle(systems) {
  if (systems.length > 1 && systems.length === report.systems.length) return "all systems";
  return systems.map((system) => system.name).join(", ");
}

function faultChartLabel(system) {
  const faults = system.faults.map(
    (fault) => `${faultTitle(system, fault)} from ${formatSeconds(fault.from_ms)}`,
  );
  return `Faults of ${system.name}: ${faults.join("; ") || "none"}`;
}

function paintFault(chart, fault, row) {
  const left = chart.x(fault.from_ms);
  const right = chart.x(faultEnd(fault));
  const y = 4 + row * FAULT_ROW_HEIGHT;
  const style = faultStyle(fault);
  const group = addSvg(chart.area, "g", { class: `fault ${style}` });

  const box = { x: left, y, width: Math.max(2, right - left), height: 38, rx: 5 };
  addSvg(group, "rect", box);
  if (style === "stop") addSvg(group, "rect", { class: "hatch", ...box });

  // The text stays visible if the fault began before the visible range.
  const x = Math.max(0, left) + 7;
  const room = right - x - 5;
  const title = truncate(fault.kind + stateRemark(fault), room, 6.6);
  const subtitle = truncate(faultSubtitle(chart.system, fault), room, 6);
  addSvg(group, "text", { x, y: y + 16 }, title);
  addSvg(group, "text", { x, y: y + 31, class: "small" }, subtitle);
}

function faultStyle(fault) {
  if (fault.state !== "installed") return fault.state;
  return fault.stops ? "stop" : "cut";
}

function faultSubtitle(system, fault) {
  if (fault.nodes.length) return serverList(system, fault.nodes);
  return sidesOf(system, fault) || fault.detail;
}

function describeFaults(system, time) {
  const lines = [];
  for (const fault of system.faults) {
    if (!isActiveAt(fault, time)) continue;

    const sides = sidesOf(system, fault);
    if (sides) {
      lines.push(`sides: ${sides}`);
    } else if (fault.cut.length) {
      lines.push(`${fault.cut.length} links cut`);
    }
    if (fault.leader !== null) {
      lines.push(`${serverName(system, fault.leader)} was the leader before the fault`);
    }
    if (fault.detail) lines.push(fault.detail);
  }
  return lines;
}

/** Adds the leaders. There can be two, if the old leader has not noticed the new one yet. */
export function addLeaderCharts() {
  const systems = report.systems.filter((system) => system.leaders.length);
  if (!systems.length) byId("p-leaders").remove();

  for (const system of systems) {
    const leaders = system.leaders.map(([id, from, to]) => ({
      server: serverName(system, id),
      from,
      to,
    }));
    const { rows, rowCount } = assignRows(leaders);
    const overlap = longestOverlap(leaders);
    const starts = leaders.map(({ server, from }) => `${server} from ${formatSeconds(from)}`);
    addChart("p-leaders", {
      system,
      note: overlap ? `two leaders for up to ${formatDuration(overlap)}` : null,
      height: rowCount * LEADER_ROW_HEIGHT + 4,
      paint: (chart) => leaders.forEach((leader, index) => paintLeader(chart, leader, rows[index])),
      describe: (time) => describeLeaders(leaders, time),
      label: () => `Leaders of ${system.name}: ${starts.join("; ")}`,
    });
  }
}

/** Returns the longest time that two periods share. They must be sorted by their start. */
function longestOverlap(periods) {
  let longest = 0;
  for (const [index, earlier] of periods.entries()) {
    for (const later of periods.slice(index + 1)) {
      longest = Math.max(longest, Math.min(earlier.to, later.to) - later.from);
    }
  }
  return longest;
}

function paintLeader(chart, { server, from, to }, row) {
  const left = chart.x(from);
  const right = chart.x(to);
  const top = row * LEADER_ROW_HEIGHT;
  const width = Math.max(2, right - left);
  addSvg(chart.area, "rect", { class: "leader", x: left, y: top + 3, width, height: 18, rx: 4 });

  const x = Math.max(0, left) + 6;
  const text = truncate(server, Math.min(right, chart.width) - x);
  addSvg(chart.area, "text", { class: "leader-text", x, y: top + 16 }, text);
}

function describeLeaders(leaders, time) {
  const current = leaders.filter(({ from, to }) => from <= time && time <= to);
  return current.map(({ server }) => `${server} reports itself as the leader`);
}
