// The chart of one group: how many members each server shows over time.

import { byId, html } from "../../../web/dom.js";
import { plural } from "../../../web/format.js";
import { chartView, isCompact, report, serverName } from "./data.js";
import { addChart, addSvg, drawCharts, rectPath } from "./chart_frame.js";

const ROW_HEIGHT = isCompact ? 17 : 24;
const ROW_GAP = isCompact ? 4 : 5;

const groupRowsOf = (system) => system.groups.find((group) => group.name === chartView.group);
const mostMembers = () =>
  Math.max(1, ...report.systems.flatMap((system) => (groupRowsOf(system)?.nodes ?? []).flat().map(([, , n]) => n)));

function chooseGroup(name) {
  chartView.group = name;
  byId("group").value = name;
}

export function addGroupCharts() {
  if (!report.groups.length) return byId("p-groups").remove();
  byId("group").append(...report.groups.map((name) => html("option", { value: name }, name)));
  byId("group").addEventListener("change", () => {
    chooseGroup(byId("group").value);
    drawCharts();
  });
  chooseGroup(report.groups[0]);
  for (const system of report.systems.filter((system) => system.groups.length)) {
    const rowY = (at) => 4 + at * (ROW_HEIGHT + ROW_GAP);
    const paint = (chart) => {
      const groupRows = groupRowsOf(system);
      const most = mostMembers();
      system.nodes.forEach((id, at) => {
        addSvg(
          chart.svg,
          "text",
          { x: chart.left - 8, y: rowY(at) + ROW_HEIGHT - 8 + (isCompact ? 3 : 0), "text-anchor": "end" },
          serverName(system, id),
        );
        addSvg(chart.area, "rect", {
          class: "track",
          x: 0,
          y: rowY(at),
          width: chart.width,
          height: ROW_HEIGHT,
          rx: 4,
        });
      });
      // One path for each number of members. The number is also written, not only shown by colour.
      const paths = new Map();
      const labels = [];
      groupRows?.nodes.forEach((stretches, at) =>
        stretches.forEach(([from, to, members]) => {
          const [a, b] = [Math.max(0, chart.x(from)), Math.min(chart.width, chart.x(to))];
          if (b <= a) return;
          paths.set(members, (paths.get(members) ?? "") + rectPath(a, rowY(at) + 2, b - a, ROW_HEIGHT - 4));
          if (b - a > 7 * String(members).length + 6)
            labels.push([(a + b) / 2, rowY(at) + ROW_HEIGHT / 2 + 4.2, members]);
        }),
      );
      for (const [members, d] of paths)
        addSvg(chart.area, "path", { class: "members", d, "fill-opacity": (0.06 + 0.6 * (members / most)).toFixed(3) });
      const stretch = (from, to, y, height) => rectPath(chart.x(from), y, chart.x(to) - chart.x(from), height);
      const silent = system.silent.flatMap((row, at) => row.map(({ from, to }) => stretch(from, to, rowY(at), ROW_HEIGHT)));
      addSvg(chart.area, "path", { class: "unserved", d: silent.join("") });
      const differing = (system.disagreements ?? []).filter((period) => period.group === chartView.group);
      const line = differing.map((period) => stretch(period.from_ms, period.to_ms, rowY(system.nodes.length) - 3, 3));
      addSvg(chart.area, "path", { class: system.serves_no_old_list ? "lagging" : "differ", d: line.join("") });
      for (const [x, y, members] of labels)
        addSvg(chart.area, "text", { class: "members-text", x, y, "text-anchor": "middle" }, String(members));
      if (!groupRows)
        addSvg(
          chart.area,
          "text",
          { x: 8, y: rowY(0) + ROW_HEIGHT - 8 },
          "no server showed this group here, or the page has no room for it",
        );
    };
    const describe = (t) =>
      system.nodes.map((id, at) => {
        const found = groupRowsOf(system)?.nodes[at].find(([from, to]) => from <= t && t <= to);
        const isSilent = system.silent[at].some(({ from, to }) => from <= t && t <= to);
        if (!found) return `${serverName(system, id)}: not observed`;
        return `${serverName(system, id)}: ${plural(found[2], system.is_broadcast ? "message" : "member")}${isSilent ? " in its local state, not served" : ""}`;
      });
    const label = () => {
      const last = (groupRowsOf(system)?.nodes ?? []).map((stretches) => stretches[stretches.length - 1]?.[2] ?? 0);
      return `Size of ${chartView.group} on ${system.name}: at the end ${last.length ? last.join(", ") : "none"}, server by server`;
    };
    addChart(byId("p-groups"), system, null, rowY(system.nodes.length), paint, describe, label);
  }
}
