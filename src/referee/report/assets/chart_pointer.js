// Lets the reader explore the charts with the mouse or the keyboard.
//
// Pointing at a chart shows a tooltip for that time, and a crosshair in all charts. Dragging zooms
// in on a range. A *pointer* is `{ chart, time, x, y }`, with its position in the window in pixels.

import { byId, html } from "../../../web/dom.js";
import { formatSeconds } from "../../../web/format.js";
import { chartView, faultTitle, feltFaults, isActiveAt, report } from "./data.js";
import { drawAnomalies } from "./anomalies.js";
import { charts, drawCharts, visibleCharts } from "./chart_frame.js";

const RANGE_MIN_MS = 200;
/** Number of presses of an arrow key that cross the visible range. */
const KEY_STEPS = 100;
/** A drag of at most this many pixels is a click. */
const CLICK_DISTANCE_MAX = 8;
/** The distance of the tooltip from the pointer and from the edges of the window, in pixels. */
const TOOLTIP_GAP = { x: 18, y: 14, edge: 8 };

/** The time of the crosshair, or null while it is hidden. */
let crosshairTime = null;
/** The pointer at which the current drag began, or null. */
let dragStart = null;

export function setUpChartControls() {
  byId("zoom-in").addEventListener("click", () => zoom(0.5));
  byId("zoom-out").addEventListener("click", () => zoom(2));
  byId("zoom-all").addEventListener("click", showWholeRun);

  const panels = byId("panels");
  panels.addEventListener("pointermove", onPointerMove);
  panels.addEventListener("pointerleave", hideTooltip);
  panels.addEventListener("pointerdown", onPointerDown);
  panels.addEventListener("dblclick", showWholeRun);
  panels.addEventListener("keydown", onKeyDown);
  // A drag has to end even if the button is released outside the charts.
  window.addEventListener("pointerup", onPointerUp);
}

// The mouse

/** Returns the pointer of an event, or null if the event is not above a chart. */
function pointerOf(event) {
  const plot = event.target.closest?.(".plot");
  const chart = visibleCharts().find((other) => other.plot === plot);
  if (!chart) return null;

  const offset = event.clientX - plot.getBoundingClientRect().left - chart.left;
  const share = Math.max(0, Math.min(chart.width, offset)) / chart.width;
  const time = chartView.from + share * (chartView.to - chartView.from);
  return { chart, time, x: event.clientX, y: event.clientY };
}

function onPointerDown(event) {
  if (event.button === 0 && event.pointerType === "mouse") dragStart = pointerOf(event);
}

function onPointerMove(event) {
  const pointer = pointerOf(event);
  if (!pointer) {
    if (!dragStart) hideTooltip();
    return;
  }

  showTooltip(pointer);
  if (!dragStart) return;

  const { from, to } = rangeBetween(dragStart, pointer);
  for (const chart of visibleCharts()) {
    chart.dragBox.setAttribute("x", chart.x(from));
    chart.dragBox.setAttribute("width", chart.x(to) - chart.x(from));
    chart.dragBox.setAttribute("visibility", "visible");
  }
}

function onPointerUp(event) {
  const start = dragStart;
  dragStart = null;
  for (const chart of charts) chart.dragBox?.setAttribute("visibility", "hidden");
  if (!start) return;

  const end = pointerOf(event);
  if (end && Math.abs(end.x - start.x) > CLICK_DISTANCE_MAX) showRange(rangeBetween(start, end));
}

function rangeBetween(one, other) {
  return { from: Math.min(one.time, other.time), to: Math.max(one.time, other.time) };
}

// The keyboard

function onKeyDown(event) {
  // A control inside the panels, such as the choice of the group, needs its own keys.
  if (event.target !== byId("panels")) return;

  const step = (chartView.to - chartView.from) / KEY_STEPS;
  const time = crosshairTime ?? middleOfCharts();
  const actions = {
    ArrowLeft: () => moveCrosshair(time - step),
    ArrowRight: () => moveCrosshair(time + step),
    Home: () => moveCrosshair(chartView.from),
    End: () => moveCrosshair(chartView.to),
    "+": () => zoom(0.5, time),
    "=": () => zoom(0.5, time),
    "-": () => zoom(2, time),
    0: showWholeRun,
    Escape: hideTooltip,
  };
  if (event.key in actions) {
    actions[event.key]();
    event.preventDefault();
  }
}

/** Acts as if the mouse pointed at this time, near the top of the first chart. */
function moveCrosshair(wantedTime) {
  const time = Math.max(chartView.from, Math.min(chartView.to, wantedTime));
  const [chart] = visibleCharts();
  const bounds = chart.plot.getBoundingClientRect();
  const x = bounds.left + chart.left + chart.x(time);
  showTooltip({ chart, time, x, y: Math.max(60, bounds.top + 20) });
}

// The tooltip and the crosshair

function showTooltip(pointer) {
  const { chart, time } = pointer;
  crosshairTime = time;
  for (const other of visibleCharts()) {
    other.crosshair.setAttribute("x1", other.x(time));
    other.crosshair.setAttribute("x2", other.x(time));
    other.crosshair.setAttribute("visibility", "visible");
  }

  const { system } = chart;
  const faults = feltFaults(system).filter((fault) => isActiveAt(fault, time));
  const faultLines = faults.map((fault) => `fault: ${faultTitle(system, fault)}`);
  const tooltip = byId("tooltip");
  tooltip.replaceChildren(html("b", {}, `${formatSeconds(time, 2)} · ${system.name}`));
  for (const line of [...chart.describe(time), ...faultLines])
    tooltip.append(html("div", {}, line));
  tooltip.hidden = false;
  placeTooltip(tooltip, pointer);
}

/** Puts the tooltip below and to the right of the pointer, unless it would leave the window. */
function placeTooltip(tooltip, { x, y }) {
  const { width, height } = tooltip.getBoundingClientRect();
  const fitsRight = x + TOOLTIP_GAP.x + width <= window.innerWidth;
  const left = fitsRight ? x + TOOLTIP_GAP.x : x - TOOLTIP_GAP.x - width;
  const top = Math.min(y + TOOLTIP_GAP.y, window.innerHeight - height - TOOLTIP_GAP.edge);
  tooltip.style.left = `${Math.max(TOOLTIP_GAP.edge, left)}px`;
  tooltip.style.top = `${Math.max(TOOLTIP_GAP.edge, top)}px`;
}

export function hideTooltip() {
  crosshairTime = null;
  byId("tooltip").hidden = true;
  for (const chart of charts) chart.crosshair?.setAttribute("visibility", "hidden");
}

// Zooming

const middleOfCharts = () => (chartView.from + chartView.to) / 2;

/** Multiplies the length of the range by `factor`. The time `fixed` keeps its place on screen. */
function zoom(factor, fixed = middleOfCharts()) {
  const from = fixed - (fixed - chartView.from) * factor;
  const to = fixed + (chartView.to - fixed) * factor;
  showRange({ from, to });
}

function showWholeRun() {
  showRange({ from: 0, to: report.end });
}

/** Shows a range in all charts. A range that reaches beyond the run is shifted into it. */
function showRange({ from, to }) {
  const length = Math.min(report.end, Math.max(RANGE_MIN_MS, to - from));
  chartView.from = Math.max(0, Math.min(from, report.end - length));
  chartView.to = chartView.from + length;

  hideTooltip();
  drawCharts();
  // The list of violations can be filtered by this range.
  if (byId("filter-time").checked) drawAnomalies();
}
