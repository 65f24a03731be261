// What all charts share: the time axis, the crosshair, the tooltip and zooming.

import { byId, html } from "../../../web/dom.js";
import { formatSeconds } from "../../../web/format.js";
import { chartView, faultTitle, isCompact, report } from "./data.js";
import { drawAnomalies } from "./anomalies.js";

const SVG_NAMESPACE = document.querySelector("svg").namespaceURI;

const charts = [];
export const scaled = (height) => (isCompact ? Math.round(height * 0.62) : height);

/** Returns the margins. They are the same for all charts, so that the axes line up. */
const margins = () => ({ left: window.innerWidth < 720 ? 66 : 84, right: 10 });

export function addSvg(parent, tag, attributes, text) {
  const created = document.createElementNS(SVG_NAMESPACE, tag);
  for (const [key, value] of Object.entries(attributes || {})) created.setAttribute(key, value);
  if (text !== undefined) created.textContent = text;
  parent.append(created);
  return created;
}

/** Returns about `wanted` steps of 1, 2 or 5 times a power of ten. */
function axisTicks(from, to, wanted) {
  const raw = (to - from) / Math.max(1, wanted);
  const power = 10 ** Math.floor(Math.log10(raw));
  const step = [1, 2, 5, 10].map((n) => n * power).find((n) => n >= raw);
  const list = [];
  for (let t = Math.ceil(from / step) * step; t <= to + 1e-9; t += step) list.push(Math.round(t * 1000) / 1000);
  return list;
}

/**
 * Adds a chart to a panel. `paint(chart)` draws it. `describe(t, y, chart)` returns the lines of
 * the tooltip. `chart` has the whole `svg`, the clipped plot `area`, its `background`, `x(t)`,
 * `width`, `left` and `plotHeight`.
 */
export function addChart(panel, system, note, height, paint, describe, label, title = system.name) {
  const plot = html("div", { class: "plot" });
  const heading = html("div", { class: "row-title" }, title, note ? html("small", {}, note) : null);
  const row = html("div", { class: "row", "data-system": system.name }, heading, plot);
  panel.querySelector(".rows").append(row);
  const created = { plot, row, system, height, paint, describe, label, panel: panel.id };
  charts.push(created);
  return created;
}

/** Returns a rectangle as part of a path, so that all marks of a kind are one element. */
export const rectPath = (x, y, width, height) =>
  `M${x.toFixed(1)} ${y.toFixed(1)}h${width.toFixed(1)}v${height.toFixed(1)}h${(-width).toFixed(1)}z`;

export function drawCharts() {
  // Charts in a closed section have no width.
  if (!byId("panels").clientWidth) return;
  const { left, right } = margins();
  for (const chart of charts) {
    chart.plot.replaceChildren();
    chart.row.hidden = chart.isShared ? false : chartView.hidden.has(chart.system.name);
    if (chart.row.hidden) continue;
    const fullWidth = chart.plot.clientWidth;
    const width = Math.max(60, fullWidth - left - right);
    const height = typeof chart.height === "function" ? chart.height() : chart.height;
    const svg = addSvg(chart.plot, "svg", {
      width: fullWidth,
      height: height + 24,
      viewBox: `0 0 ${fullWidth} ${height + 24}`,
      role: "img",
      "aria-label": chart.label(),
    });
    const x = (t) => ((t - chartView.from) / (chartView.to - chartView.from)) * width;
    for (const t of axisTicks(chartView.from, chartView.to, width / 90)) {
      addSvg(svg, "line", { class: "grid", x1: left + x(t), x2: left + x(t), y1: 0, y2: height });
      addSvg(svg, "text", { class: "tick", x: left + x(t), y: height + 16, "text-anchor": "middle" }, `${t / 1000} s`);
    }
    const background = addSvg(svg, "g", {});
    const area = addSvg(svg, "svg", { x: left, y: 0, width, height });
    Object.assign(chart, { x, width, left, plotHeight: height, area, background, svg });
    drawFaultBands(chart);
    chart.paint(chart);
    chart.crosshair = addSvg(area, "line", { class: "crosshair", y1: 0, y2: height, visibility: "hidden" });
    chart.dragBox = addSvg(area, "rect", { class: "drag", y: 0, height, visibility: "hidden" });
  }
  byId("range").textContent =
    chartView.from === 0 && chartView.to === report.end
      ? ""
      : `${formatSeconds(chartView.from)} to ${formatSeconds(chartView.to)}`;
}

/** Draws the faults and the machine's stalls behind a chart. */
function drawFaultBands(chart) {
  for (const fault of chart.system.faults) {
    if (fault.state === "skipped") continue;
    const from = chart.x(fault.from_ms);
    const to = chart.x(fault.to_ms ?? report.end);
    addSvg(chart.area, "rect", {
      class: "band",
      x: from,
      y: 0,
      width: Math.max(1, to - from),
      height: chart.plotHeight,
    });
    if (fault.stops)
      addSvg(chart.area, "rect", {
        class: "band-stop",
        x: from,
        y: 0,
        width: Math.max(1, to - from),
        height: chart.plotHeight,
      });
    for (const x of [from, to])
      addSvg(chart.area, "line", { class: "band-edge", x1: x, x2: x, y1: 0, y2: chart.plotHeight });
  }
  const stall = ([from, to]) => rectPath(chart.x(from), 0, chart.x(to) - chart.x(from), chart.plotHeight);
  // The stalls of one system's run say nothing about the others.
  if (!chart.isShared) addSvg(chart.area, "path", { class: "stall", d: chart.system.stalls.map(stall).join("") });
}

/** Shortens a text to the given width, or returns nothing if hardly anything fits. */
export function truncate(text, width, charWidth = 6.9) {
  const room = Math.floor(width / charWidth);
  if (text.length <= room) return text;
  return room >= 3 ? `${text.slice(0, room - 1)}…` : "";
}

// The crosshair, the tooltip and zooming

let pointerTime = null;

function showTooltip(chart, t, y, at) {
  pointerTime = t;
  for (const other of charts.filter((chart) => !chart.row.hidden)) {
    const x = other.x(t);
    other.crosshair.setAttribute("x1", x);
    other.crosshair.setAttribute("x2", x);
    other.crosshair.setAttribute("visibility", "visible");
  }
  const tooltip = byId("tooltip");
  const faults = chart.system.faults.filter(
    (fault) => fault.state !== "skipped" && fault.from_ms <= t && t <= (fault.to_ms ?? report.end),
  );
  const lines = chart.describe(t, y, chart);
  tooltip.replaceChildren(html("b", {}, `${formatSeconds(t, 2)} · ${chart.system.name}`));
  for (const line of [...lines, ...faults.map((fault) => `fault: ${faultTitle(chart.system, fault)}`)])
    tooltip.append(html("div", {}, line));
  tooltip.hidden = false;
  const size = tooltip.getBoundingClientRect();
  tooltip.style.left = `${Math.max(8, at.x + 18 + size.width > window.innerWidth ? at.x - 18 - size.width : at.x + 18)}px`;
  tooltip.style.top = `${Math.max(8, Math.min(at.y + 14, window.innerHeight - size.height - 8))}px`;
}

export function hideTooltip() {
  pointerTime = null;
  byId("tooltip").hidden = true;
  for (const chart of charts) chart.crosshair?.setAttribute("visibility", "hidden");
}

export function showRange(from, to) {
  const spanMin = Math.min(200, report.end);
  const span = Math.max(spanMin, Math.min(report.end, to - from));
  chartView.from = Math.max(0, Math.min(from, report.end - span));
  chartView.to = chartView.from + span;
  hideTooltip();
  drawCharts();
  if (byId("filter-time").checked) drawAnomalies();
}

export function zoom(factor, around = (chartView.from + chartView.to) / 2) {
  showRange(around - (around - chartView.from) * factor, around + (chartView.to - around) * factor);
}

export function setUpPointer() {
  let drag = null;
  const pointerOf = (event) => {
    const plot = event.target.closest && event.target.closest(".plot");
    const chart = charts.find((chart) => chart.plot === plot && !chart.row.hidden);
    if (!chart) return null;
    const bounds = plot.getBoundingClientRect();
    const inside = Math.max(0, Math.min(chart.width, event.clientX - bounds.left - chart.left));
    return {
      chart,
      t: chartView.from + (inside / chart.width) * (chartView.to - chartView.from),
      y: event.clientY - bounds.top,
      at: { x: event.clientX, y: event.clientY },
    };
  };
  const panels = byId("panels");
  panels.addEventListener("pointermove", (event) => {
    const pointer = pointerOf(event);
    if (!pointer) return drag ? undefined : hideTooltip();
    showTooltip(pointer.chart, pointer.t, pointer.y, pointer.at);
    if (!drag) return;
    const [a, b] = [drag.t, pointer.t].sort((m, n) => m - n);
    for (const chart of charts.filter((chart) => !chart.row.hidden)) {
      chart.dragBox.setAttribute("x", chart.x(a));
      chart.dragBox.setAttribute("width", chart.x(b) - chart.x(a));
      chart.dragBox.setAttribute("visibility", "visible");
    }
  });
  panels.addEventListener("pointerleave", hideTooltip);
  panels.addEventListener("pointerdown", (event) => {
    if (event.button === 0 && event.pointerType === "mouse") drag = pointerOf(event);
  });
  window.addEventListener("pointerup", (event) => {
    const pointer = drag && pointerOf(event);
    const dragStart = drag;
    drag = null;
    for (const chart of charts) chart.dragBox?.setAttribute("visibility", "hidden");
    if (pointer && Math.abs(pointer.at.x - dragStart.at.x) > 8)
      showRange(Math.min(dragStart.t, pointer.t), Math.max(dragStart.t, pointer.t));
  });
  panels.addEventListener("dblclick", () => showRange(0, report.end));
  panels.addEventListener("keydown", (event) => {
    if (event.target !== panels) return;
    const step = (chartView.to - chartView.from) / 100;
    const visible = charts.filter((chart) => !chart.row.hidden);
    const first = visible[0];
    const moves = { ArrowLeft: -step, ArrowRight: step, Home: -report.end, End: report.end };
    if (event.key in moves) {
      const t = Math.max(
        chartView.from,
        Math.min(chartView.to, (pointerTime ?? (chartView.from + chartView.to) / 2) + moves[event.key]),
      );
      const bounds = first.plot.getBoundingClientRect();
      showTooltip(first, t, 30, { x: bounds.left + first.left + first.x(t), y: Math.max(60, bounds.top + 20) });
    } else if (event.key === "+" || event.key === "=") zoom(0.5, pointerTime ?? undefined);
    else if (event.key === "-") zoom(2, pointerTime ?? undefined);
    else if (event.key === "0") showRange(0, report.end);
    else if (event.key === "Escape") hideTooltip();
    else return;
    event.preventDefault();
  });
}
