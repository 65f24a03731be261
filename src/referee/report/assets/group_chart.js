// The panel "Size of the group": how many members each server showed in one group over time.
//
// Each server has a row of *stretches*. A stretch is `[from, to, members]`: a period in which the
// server's local copy of the group had the same size. Sizes on screen are in pixels.

import { byId, html } from "../../../web/dom.js";
import { plural } from "../../../web/format.js";
import { isCompact, report, serverName } from "./data.js";
import { addChart, addSvg, drawCharts, periodPath, rectPath } from "./chart_frame.js";

const ROW_HEIGHT = isCompact ? 17 : 24;
const ROW_GAP = isCompact ? 4 : 5;
const DIGIT_WIDTH = 7;
/** The opacity of an empty group's stretch, and the amount that the largest size adds to it. */
const OPACITY_MIN = 0.06;
const OPACITY_RANGE = 0.6;

let chosenGroup = report.groups[0];

/** Returns a system's stretches of the chosen group, server by server, or [] if it has none. */
const stretchRowsOf = (system) =>
  system.groups.find(({ name }) => name === chosenGroup)?.nodes ?? [];

const rowTop = (index) => 4 + index * (ROW_HEIGHT + ROW_GAP);

export function addGroupCharts() {
  if (!report.groups.length) {
    byId("p-groups").remove();
    return;
  }

  const select = byId("group");
  select.append(...report.groups.map((name) => html("option", { value: name }, name)));
  select.value = chosenGroup;
  select.addEventListener("change", () => {
    chosenGroup = select.value;
    drawCharts();
  });

  for (const system of report.systems.filter(({ groups }) => groups.length)) {
    addChart("p-groups", {
      system,
      height: rowTop(system.nodes.length),
      paint: paintGroup,
      describe: (time) => system.nodes.map((id) => describeGroupAt(system, id, time)),
      label: () => groupChartLabel(system),
    });
  }
}

/** Draws the layers of a chart, from the back to the front. */
function paintGroup(chart) {
  const boxes = visibleBoxes(chart);
  paintTracks(chart);
  paintBoxes(chart, boxes);
  paintSilences(chart);
  paintDisagreements(chart);
  paintSizes(chart, boxes);

  if (!stretchRowsOf(chart.system).length) {
    const text = "no server showed this group here, or the page has no room for it";
    addSvg(chart.area, "text", { x: 8, y: rowTop(0) + ROW_HEIGHT - 8 }, text);
  }
}

/** Returns the place of each visible stretch in the plot. */
function visibleBoxes(chart) {
  const boxes = [];
  for (const [index, stretches] of stretchRowsOf(chart.system).entries()) {
    for (const [from, to, members] of stretches) {
      const left = Math.max(0, chart.x(from));
      const right = Math.min(chart.width, chart.x(to));
      if (left < right) boxes.push({ left, right, top: rowTop(index), members });
    }
  }
  return boxes;
}

/** Draws the name and the empty row of each server. */
function paintTracks({ system, svg, area, left, width }) {
  for (const [index, id] of system.nodes.entries()) {
    const y = rowTop(index);
    const textY = y + ROW_HEIGHT - (isCompact ? 5 : 8);
    addSvg(svg, "text", { x: left - 8, y: textY, "text-anchor": "end" }, serverName(system, id));
    addSvg(area, "rect", { class: "track", x: 0, y, width, height: ROW_HEIGHT, rx: 4 });
  }
}

/** Draws one path for each size. The opacity has the same scale in all systems. */
function paintBoxes(chart, boxes) {
  const paths = new Map();
  for (const { left, right, top, members } of boxes) {
    const box = rectPath(left, top + 2, right - left, ROW_HEIGHT - 4);
    paths.set(members, (paths.get(members) ?? "") + box);
  }

  const allStretches = report.systems.flatMap(stretchRowsOf).flat();
  const mostMembers = Math.max(1, ...allStretches.map(([, , members]) => members));
  for (const [members, path] of paths) {
    const opacity = OPACITY_MIN + OPACITY_RANGE * (members / mostMembers);
    addSvg(chart.area, "path", { class: "members", d: path, "fill-opacity": opacity.toFixed(3) });
  }
}

/** Hatches the periods in which a server served no request, so that no client saw its copy. */
function paintSilences(chart) {
  let path = "";
  for (const [index, silences] of chart.system.silent.entries()) {
    for (const silence of silences) path += periodPath(chart, silence, rowTop(index), ROW_HEIGHT);
  }
  addSvg(chart.area, "path", { class: "unserved", d: path });
}

/** Underlines the periods in which the servers' lists differed, in grey if no client could tell. */
function paintDisagreements(chart) {
  const { disagreements, nodes, serves_no_old_list } = chart.system;
  const y = rowTop(nodes.length) - 3;
  let path = "";
  for (const { group, from_ms, to_ms } of disagreements ?? []) {
    if (group === chosenGroup) path += periodPath(chart, { from: from_ms, to: to_ms }, y, 3);
  }
  addSvg(chart.area, "path", { class: serves_no_old_list ? "lagging" : "differ", d: path });
}

/** Writes the size into each box that has room for it, so that it is not only shown by colour. */
function paintSizes(chart, boxes) {
  for (const { left, right, top, members } of boxes) {
    const text = String(members);
    if (right - left <= DIGIT_WIDTH * text.length + 6) continue;
    const x = (left + right) / 2;
    const y = top + ROW_HEIGHT / 2 + 4.2;
    addSvg(chart.area, "text", { class: "members-text", x, y, "text-anchor": "middle" }, text);
  }
}

function describeGroupAt(system, id, time) {
  const server = serverName(system, id);
  const index = system.nodes.indexOf(id);
  const stretch = stretchRowsOf(system)[index]?.find(([from, to]) => from <= time && time <= to);
  if (!stretch) return `${server}: not observed`;

  const [, , members] = stretch;
  const size = plural(members, system.is_broadcast ? "message" : "member");
  const isSilent = system.silent[index].some(({ from, to }) => from <= time && time <= to);
  return isSilent ? `${server}: ${size} in its local state, not served` : `${server}: ${size}`;
}

function groupChartLabel(system) {
  const finalSizes = stretchRowsOf(system).map((stretches) => {
    const [, , members = 0] = stretches.at(-1) ?? [];
    return members;
  });
  const sizes = finalSizes.join(", ") || "none";
  return `Size of ${chosenGroup} on ${system.name}: at the end ${sizes}, server by server`;
}
