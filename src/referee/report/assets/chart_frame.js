// The frame that all charts of the section "Second by second" share.
//
// A *panel* is one subject, such as latency, and usually has one chart for each system. All charts
// show the time range in `chartView`, and are redrawn from scratch when it changes. The frame draws
// the time axis and the faults in the background, and then lets the chart paint its own data.

import { byId, html } from "../../../web/dom.js";
import { formatSeconds } from "../../../web/format.js";
import { chartView, faultEnd, feltFaults, isCompact, report } from "./data.js";

/** Taken from an element, because the page must contain no URL. */
const SVG_NAMESPACE = document.querySelector("svg").namespaceURI;

// Sizes in pixels. The margins are the same for all charts, so that their axes line up.
const NARROW_WINDOW = 720;
const LEFT_MARGIN = 84;
const LEFT_MARGIN_NARROW = 66;
const RIGHT_MARGIN = 10;
const AXIS_HEIGHT = 24;
const PLOT_WIDTH_MIN = 60;
const TICK_DISTANCE_MIN = 90;

export const charts = [];
export const visibleCharts = () => charts.filter((chart) => !chart.row.hidden);

/** Returns the height of a chart, which is lower if there are many systems. */
export const scaledHeight = (height) => (isCompact ? Math.round(height * 0.62) : height);

/**
 * Adds a chart to the panel with the id `panelId`. The chart has these fields:
 *
 *   system           the system whose data it shows
 *   isShared         true if it also stands for other systems, and so cannot be hidden
 *   title, note      its heading; the default title is the name of the system
 *   height           the height of its plot, in pixels
 *   paint(chart)     draws the data
 *   describe(time)   returns the lines of the tooltip
 *   label()          returns the description for screen readers
 *
 * Before each call of `paint`, the frame sets these fields:
 *
 *   svg, background  the whole picture with its margins, and a layer of it behind the plot
 *   area             the plot, which clips its content
 *   left, width      the position of the plot within `svg`, in pixels
 *   x(time)          converts a time to a position within `area`
 */
export function addChart(panelId, chart) {
  const { system, title = system.name, note } = chart;
  const heading = html("div", { class: "row-title" }, title, note ? html("small", {}, note) : null);
  const plot = html("div", { class: "plot" });
  const row = html("div", { class: "row", "data-system": system.name }, heading, plot);
  byId(panelId).querySelector(".rows").append(row);
  charts.push({ ...chart, plot, row });
}

export function drawCharts() {
  // Charts in a closed section have no width.
  if (!byId("panels").clientWidth) return;

  for (const chart of charts) {
    chart.plot.replaceChildren();
    chart.row.hidden = !chart.isShared && chartView.hidden.has(chart.system.name);
    if (!chart.row.hidden) drawChart(chart);
  }

  const { from, to } = chartView;
  const isWholeRun = from === 0 && to === report.end;
  byId("range").textContent = isWholeRun ? "" : `${formatSeconds(from)} to ${formatSeconds(to)}`;
}

/** Draws the layers of a chart, from the back to the front. */
function drawChart(chart) {
  const { height } = chart;
  const fullWidth = chart.plot.clientWidth;
  const fullHeight = height + AXIS_HEIGHT;
  chart.left = window.innerWidth < NARROW_WINDOW ? LEFT_MARGIN_NARROW : LEFT_MARGIN;
  chart.width = Math.max(PLOT_WIDTH_MIN, fullWidth - chart.left - RIGHT_MARGIN);
  chart.x = (time) => ((time - chartView.from) / (chartView.to - chartView.from)) * chart.width;

  chart.svg = addSvg(chart.plot, "svg", {
    width: fullWidth,
    height: fullHeight,
    viewBox: `0 0 ${fullWidth} ${fullHeight}`,
    role: "img",
    "aria-label": chart.label(),
  });
  drawTimeAxis(chart);
  chart.background = addSvg(chart.svg, "g", {});
  chart.area = addSvg(chart.svg, "svg", { x: chart.left, y: 0, width: chart.width, height });

  drawFaultBands(chart);
  // The stalls of one system's run say nothing about the others.
  if (!chart.isShared) drawStalls(chart);
  chart.paint(chart);

  // `chart_pointer.js` moves and shows these two.
  const visibility = "hidden";
  chart.crosshair = addSvg(chart.area, "line", {
    class: "crosshair",
    y1: 0,
    y2: height,
    visibility,
  });
  chart.dragBox = addSvg(chart.area, "rect", { class: "drag", y: 0, height, visibility });
}

function drawTimeAxis(chart) {
  for (const time of axisTicks(chartView, chart.width / TICK_DISTANCE_MIN)) {
    const x = chart.left + chart.x(time);
    addSvg(chart.svg, "line", { class: "grid", x1: x, x2: x, y1: 0, y2: chart.height });
    const attributes = { class: "tick", x, y: chart.height + 16, "text-anchor": "middle" };
    addSvg(chart.svg, "text", attributes, `${time / 1000} s`);
  }
}

/** Returns times that make at most `stepsMax` steps, each of 1, 2 or 5 times a power of ten. */
function axisTicks({ from, to }, stepsMax) {
  const stepMin = (to - from) / Math.max(1, stepsMax);
  const power = 10 ** Math.floor(Math.log10(stepMin));
  const step = [1, 2, 5, 10].map((factor) => factor * power).find((size) => size >= stepMin);

  // The tolerance and the rounding absorb the errors of floating-point addition.
  const ticks = [];
  for (let time = Math.ceil(from / step) * step; time <= to + 1e-9; time += step) {
    ticks.push(Math.round(time * 1000) / 1000);
  }
  return ticks;
}

function drawFaultBands(chart) {
  for (const fault of feltFaults(chart.system)) {
    const left = chart.x(fault.from_ms);
    const right = chart.x(faultEnd(fault));
    const box = { x: left, y: 0, width: Math.max(1, right - left), height: chart.height };
    addSvg(chart.area, "rect", { class: "band", ...box });
    if (fault.stops) addSvg(chart.area, "rect", { class: "band-stop", ...box });
    for (const x of [left, right]) {
      addSvg(chart.area, "line", { class: "band-edge", x1: x, x2: x, y1: 0, y2: chart.height });
    }
  }
}

/** Draws the periods in which the test machine itself was frozen. */
function drawStalls(chart) {
  const paths = chart.system.stalls.map(([from, to]) =>
    periodPath(chart, { from, to }, 0, chart.height),
  );
  addSvg(chart.area, "path", { class: "stall", d: paths.join("") });
}

// Helpers for painting

export function addSvg(parent, tag, attributes, text) {
  const element = document.createElementNS(SVG_NAMESPACE, tag);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  if (text !== undefined) element.textContent = text;
  parent.append(element);
  return element;
}

/** Draws a horizontal line behind the plot, with a label in the left margin if one is given. */
export function drawGridLine(chart, y, label) {
  const { left, width } = chart;
  addSvg(chart.background, "line", { class: "grid", x1: left, x2: left + width, y1: y, y2: y });
  if (label) {
    addSvg(
      chart.svg,
      "text",
      { class: "tick", x: left - 8, y: y + 4, "text-anchor": "end" },
      label,
    );
  }
}

/** Returns a rectangle as part of a path, so that all marks of a kind can be one element. */
export function rectPath(x, y, width, height) {
  const corner = `M${x.toFixed(1)} ${y.toFixed(1)}`;
  return `${corner}h${width.toFixed(1)}v${height.toFixed(1)}h${(-width).toFixed(1)}z`;
}

/** Returns the `rectPath` that spans a period. */
export function periodPath(chart, { from, to }, y, height) {
  return rectPath(chart.x(from), y, chart.x(to) - chart.x(from), height);
}

/** Shortens a text to `width` pixels, or returns "" if hardly anything fits. */
export function truncate(text, width, characterWidth = 6.9) {
  const room = Math.floor(width / characterWidth);
  if (text.length <= room) return text;
  return room >= 3 ? `${text.slice(0, room - 1)}…` : "";
}
