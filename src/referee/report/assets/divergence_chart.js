// The panel "Disagreement": how many distinct *views* (local states) the servers had over time.
//
// One view means that all servers agree. `system.divergence` has a step `[time, views, keys]` for
// each change, where `keys` counts the names and groups on which the views differ. Sizes are in
// pixels.

import { byId } from "../../../web/dom.js";
import { formatDuration, plural } from "../../../web/format.js";
import { report } from "./data.js";
import { addChart, addSvg, drawGridLine, scaledHeight } from "./chart_frame.js";

const DIVERGENCE_HEIGHT = scaledHeight(96);
/** The top of the scale, at which every server has a view of its own. */
const VIEWS_MAX = Math.max(2, ...report.systems.map((system) => system.nodes.length));
/** The room that the label of one convergence needs. */
const CONVERGENCE_LABEL_WIDTH = 60;

export function addDivergenceCharts() {
  const systems = report.systems.filter((system) => system.has_views);
  if (!systems.length) {
    byId("p-divergence").append("These systems do not expose the local state of a single server.");
  }

  for (const system of systems) {
    const most = Math.max(1, ...system.divergence.map(([, views]) => views));
    addChart("p-divergence", {
      system,
      height: DIVERGENCE_HEIGHT,
      paint: paintDivergence,
      describe: (time) => describeDivergence(system, time),
      label: () =>
        `Different views among the servers of ${system.name}, over time; at most ${most}`,
    });
  }
}

function yOfViews(views) {
  return 18 + (DIVERGENCE_HEIGHT - 26) * (1 - (views - 1) / (VIEWS_MAX - 1));
}

function paintDivergence(chart) {
  for (let views = 1; views <= VIEWS_MAX; views += 1) {
    const hasLabel = views === 1 || views === VIEWS_MAX;
    drawGridLine(chart, yOfViews(views), hasLabel ? plural(views, "view") : null);
  }

  if (!chart.system.divergence.length) return;
  paintViewSteps(chart);
  paintConvergences(chart);
}

/** Draws a line that keeps its height until the next step, and fills the area below it. */
function paintViewSteps(chart) {
  const points = chart.system.divergence.map(([time, views]) => ({
    x: chart.x(time),
    y: yOfViews(views),
  }));
  const [first, ...others] = points;

  let line = `M${first.x} ${first.y}`;
  let previous = first;
  for (const point of others) {
    line += `L${point.x} ${previous.y}L${point.x} ${point.y}`;
    previous = point;
  }

  const bottom = yOfViews(1);
  const outline = `${line}L${points.at(-1).x} ${bottom}L${first.x} ${bottom}Z`;
  addSvg(chart.area, "path", { class: "views-area", d: outline });
  addSvg(chart.area, "path", { class: "views", d: line });
}

/** Draws a diamond where the servers agreed again after a fault, with the time that it took. */
function paintConvergences(chart) {
  const y = yOfViews(1) - 6;
  let previousLabelEnd = -Infinity;
  for (const [healed, agreedAfter] of chart.system.heals) {
    if (agreedAfter === null) continue;
    const x = chart.x(healed + agreedAfter);
    addSvg(chart.area, "path", { class: "agreed", d: `M${x} ${y}l6 6l-6 6l-6 -6Z` });

    if (x < previousLabelEnd) continue;
    addSvg(chart.area, "text", { class: "agreed-text", x: x + 9, y }, formatDuration(agreedAfter));
    previousLabelEnd = x + CONVERGENCE_LABEL_WIDTH;
  }
}

function describeDivergence(system, time) {
  const step = system.divergence.findLast(([from]) => from <= time);
  if (!step) return [];

  const [, views, keys] = step;
  if (views === 1) return ["all servers agree"];
  const differing = plural(keys, "name or group", "names or groups");
  return [`${views} different views; they differ on ${differing}`];
}
