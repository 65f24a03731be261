// The panels "Availability" and "Latency", which have one value for each second of a run.
//
// All charts of a panel have the same vertical scale, so that the systems can be compared. Sizes
// are in pixels.

import { formatSeconds } from "../../../web/format.js";
import { OUTCOME_LABELS, isCompact, report } from "./data.js";
import { addChart, addSvg, drawGridLine, rectPath, scaledHeight } from "./chart_frame.js";

const SECOND_MS = 1000;
/** The outcomes of a request, in the order in which they are stacked. */
const OUTCOMES = Object.keys(OUTCOME_LABELS);

// Availability

/**
 * Adds a chart of stacked columns for each system. Each second has counts by outcome for the
 * `small_side` of a partition, which are drawn below a baseline, and for the `others`, above it.
 */
export function addAvailabilityCharts() {
  const seconds = report.systems.flatMap((system) => system.availability);
  const mostAbove = Math.max(1, ...seconds.map((second) => totalRequests(second.others)));
  const mostBelow = Math.max(1, ...seconds.map((second) => totalRequests(second.small_side)));

  const height = scaledHeight(132);
  const requestHeight = (height - 8) / (mostAbove + mostBelow);
  const scale = { mostAbove, requestHeight, baseline: 4 + mostAbove * requestHeight };
  for (const system of report.systems) {
    addChart("p-availability", {
      system,
      height,
      paint: (chart) => {
        paintColumns(chart, scale);
        paintBaseline(chart, scale);
      },
      describe: (time) => describeAvailability(system, time),
      label: () => availabilityLabel(system),
    });
  }
}

const totalRequests = (counts) => OUTCOMES.reduce((sum, outcome) => sum + counts[outcome], 0);

function paintColumns(chart, { requestHeight, baseline }) {
  const paths = Object.fromEntries(OUTCOMES.map((outcome) => [outcome, ""]));
  for (const [index, second] of chart.system.availability.entries()) {
    const left = chart.x(index * SECOND_MS);
    const right = chart.x((index + 1) * SECOND_MS);
    if (right < 0 || left > chart.width) continue;

    // Narrow columns have no room for a gap between them.
    const gap = right - left > 4 ? 1 : 0;
    const x = left + gap;
    const width = Math.max(1, right - left - 2 * gap);

    // The column grows from the baseline in both directions.
    let top = baseline;
    let bottom = baseline;
    for (const outcome of OUTCOMES) {
      const above = second.others[outcome] * requestHeight;
      const below = second.small_side[outcome] * requestHeight;
      if (above) paths[outcome] += rectPath(x, top - above, width, above);
      if (below) paths[outcome] += rectPath(x, bottom, width, below);
      top -= above;
      bottom += below;
    }
  }

  for (const [outcome, path] of Object.entries(paths)) {
    if (path) addSvg(chart.area, "path", { class: `calls-${outcome}`, d: path });
  }
}

function paintBaseline({ svg, left, width }, { mostAbove, baseline }) {
  addSvg(svg, "line", { class: "base", x1: left, x2: left + width, y1: baseline, y2: baseline });

  const inMargin = (y) => ({ x: left - 8, y, "text-anchor": "end" });
  addSvg(svg, "text", { ...inMargin(14), class: "tick" }, `${mostAbove}/s`);
  addSvg(svg, "text", { ...inMargin(baseline - 5), class: "legend-text" }, "others");
  addSvg(svg, "text", { ...inMargin(baseline + 13), class: "legend-text" }, "minority");
}

function describeAvailability(system, time) {
  const second = system.availability[Math.floor(time / SECOND_MS)];
  if (!second) return [];

  const { small_side: minority, others } = second;
  const lines = [];
  if (totalRequests(minority)) lines.push(`minority: ${describeOutcomes([minority])}`);
  if (totalRequests(others)) lines.push(`others: ${describeOutcomes([others])}`);
  return lines;
}

function availabilityLabel({ name, availability }) {
  const minority = describeOutcomes(availability.map((second) => second.small_side));
  const others = describeOutcomes(availability.map((second) => second.others));
  return `Availability of ${name}: minority ${minority}; others ${others}`;
}

/** Sums the counts of some seconds, as in "90 served, 7 rejected, 0 unknown, 0 no response". */
function describeOutcomes(seconds) {
  const sums = OUTCOMES.map((outcome) => {
    const sum = seconds.reduce((total, counts) => total + counts[outcome], 0);
    return `${sum} ${OUTCOME_LABELS[outcome]}`;
  });
  return sums.join(", ");
}

// Latency

/**
 * Adds a chart with a logarithmic scale for each system. Each second has `[p50, p99, slowest]` in
 * milliseconds, or null if no request was served.
 */
export function addLatencyCharts() {
  const seconds = report.systems.flatMap((system) => system.latency).filter(Boolean);
  const latencies = seconds.flat().filter((ms) => ms > 0);

  // The scale runs between two powers of ten, and includes at least 1 ms to 10 ms.
  const lowPower = Math.floor(Math.log10(Math.min(1, ...latencies)));
  const highPower = Math.ceil(Math.log10(Math.max(10, ...latencies)));
  const height = scaledHeight(110);
  const yOf = (ms) => {
    const power = Math.log10(Math.max(ms, 10 ** lowPower));
    return 6 + (height - 12) * (1 - (power - lowPower) / (highPower - lowPower));
  };

  for (const system of report.systems) {
    addChart("p-latency", {
      system,
      height,
      paint: (chart) => {
        paintLatencyGrid(chart, lowPower, highPower, yOf);
        for (const points of latencySegments(chart, yOf)) paintLatencySegment(chart, points);
      },
      describe: (time) => describeLatency(system, time),
      label: () => `Latency of ${system.name} per second, median and 99th percentile`,
    });
  }
}

function paintLatencyGrid(chart, lowPower, highPower, yOf) {
  for (let power = lowPower; power <= highPower; power += 1) {
    const ms = 10 ** power;
    const hasLabel = !isCompact || (power - lowPower) % 2 === 0;
    drawGridLine(chart, yOf(ms), hasLabel ? formatPowerOfTen(ms) : null);
  }
}

function formatPowerOfTen(ms) {
  if (ms < 1) return `${ms * 1000} µs`;
  return ms < SECOND_MS ? `${ms} ms` : `${ms / SECOND_MS} s`;
}

/**
 * Returns the points of each segment of the lines, as positions in the plot. A second in which no
 * request was served ends a segment, so that no line crosses an outage.
 */
function latencySegments(chart, yOf) {
  const segments = [[]];
  for (const [index, second] of chart.system.latency.entries()) {
    if (second) {
      const [p50, p99, slowest] = second.map(yOf);
      segments.at(-1).push({ x: chart.x((index + 0.5) * SECOND_MS), p50, p99, slowest });
    } else {
      segments.push([]);
    }
  }
  return segments.filter((points) => points.length);
}

function paintLatencySegment({ area }, points) {
  const p50Line = points.map(({ x, p50 }) => svgPoint(x, p50));
  const p99Line = points.map(({ x, p99 }) => svgPoint(x, p99));
  const outline = [...p99Line, ...p50Line.toReversed()];
  addSvg(area, "path", { class: "spread", d: `M${outline.join("L")}Z` });
  addSvg(area, "path", { class: "p99", d: `M${p99Line.join("L")}` });
  addSvg(area, "path", { class: "p50", d: `M${p50Line.join("L")}` });

  // A line through a single point would be invisible.
  if (points.length === 1) {
    addSvg(area, "circle", { class: "p50", cx: points[0].x, cy: points[0].p50, r: 3 });
  }

  const crosses = points.map(
    ({ x, slowest }) => `M${svgPoint(x - 2.5, slowest - 2.5)}l5 5m0 -5l-5 5`,
  );
  addSvg(area, "path", { class: "slowest", d: crosses.join("") });
}

const svgPoint = (x, y) => `${x.toFixed(1)} ${y.toFixed(1)}`;

function describeLatency(system, time) {
  const second = system.latency[Math.floor(time / SECOND_MS)];
  if (!second) return ["no request was served"];

  const [p50, p99, slowest] = second.map(formatLatency);
  return [`median ${p50}, 99th percentile ${p99}, slowest ${slowest}`];
}

function formatLatency(ms) {
  if (ms < 10) return `${ms.toFixed(2)} ms`;
  return ms < SECOND_MS ? `${ms.toFixed(0)} ms` : formatSeconds(ms, 2);
}
