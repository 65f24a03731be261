// Charts of each system: faults, leaders, availability, latency and divergence.

import { byId } from "../../../web/dom.js";
import { formatDuration, formatSeconds, plural } from "../../../web/format.js";
import { OUTCOME_LABELS, faultTitle, isCompact, report, serverList, serverName, sidesOf } from "./data.js";
import { addChart, addSvg, rectPath, scaled, truncate } from "./chart_frame.js";

/** Groups systems with the same faults, so that one schedule has one row. */
function groupByFaults() {
  const groups = new Map();
  for (const system of report.systems) {
    const systems = JSON.stringify([
      system.server_names,
      system.faults.map((fault) => [fault.kind, fault.state, fault.cut, fault.nodes, fault.leader, Math.round(fault.from_ms / 500)]),
    ]);
    groups.set(systems, [...(groups.get(systems) || []), system]);
  }
  return [...groups.values()];
}

export function addFaultCharts() {
  for (const systems of groupByFaults()) {
    const system = systems[0];
    const title =
      systems.length === 1
        ? system.name
        : systems.length === report.systems.length
          ? "all systems"
          : systems.map((system) => system.name).join(", ");
    // Overlapping faults are drawn below each other.
    const rowEnds = [];
    const rowOf = new Map();
    for (const fault of system.faults) {
      let at = rowEnds.findIndex((until) => until <= fault.from_ms);
      if (at < 0) at = rowEnds.length;
      rowEnds[at] = fault.to_ms ?? report.end;
      rowOf.set(fault, at);
    }
    const paint = (chart) => {
      for (const fault of system.faults) {
        const [from, to] = [chart.x(fault.from_ms), chart.x(fault.to_ms ?? report.end)];
        const y = 4 + rowOf.get(fault) * 44;
        const kind = fault.state !== "installed" ? fault.state : fault.stops ? "stop" : "cut";
        const g = addSvg(chart.area, "g", { class: `fault ${kind}` });
        addSvg(g, "rect", { x: from, y, width: Math.max(2, to - from), height: 38, rx: 5 });
        if (kind === "stop")
          addSvg(g, "rect", { class: "hatch", x: from, y, width: Math.max(2, to - from), height: 38, rx: 5 });
        const left = Math.max(0, from) + 7;
        const room = to - left - 5;
        const sides = sidesOf(fault, system);
        const state = fault.state === "installed" ? "" : ` (${fault.state})`;
        const small = fault.nodes.length ? serverList(system, fault.nodes) : sides || fault.detail;
        addSvg(g, "text", { x: left, y: y + 16 }, truncate(fault.kind + state, room, 6.6));
        addSvg(g, "text", { x: left, y: y + 31, class: "small" }, truncate(small, room, 6));
      }
    };
    const describe = (t) =>
      system.faults
        .filter((fault) => fault.from_ms <= t && t <= (fault.to_ms ?? report.end))
        .flatMap((fault) => {
          const sides = sidesOf(fault, system);
          return [
            sides ? `sides: ${sides}` : null,
            fault.cut.length && !sides ? `${fault.cut.length} links cut` : null,
            fault.leader === null ? null : `${serverName(system, fault.leader)} was the leader before the fault`,
            fault.detail || null,
          ].filter(Boolean);
        });
    const label = () =>
      `Faults of ${system.name}: ${system.faults.map((fault) => `${faultTitle(system, fault)} from ${formatSeconds(fault.from_ms)}`).join("; ") || "none"}`;
    const chart = addChart(
      byId("p-faults"),
      system,
      plural(system.nodes.length, "server"),
      Math.max(1, rowEnds.length) * 44 + 4,
      paint,
      describe,
      label,
      title,
    );
    chart.isShared = systems.length > 1;
  }
}

/** Draws the leaders. There can be two, if the old leader has not noticed the new one yet. */
export function addLeaderCharts() {
  const withLeaders = report.systems.filter((system) => system.leaders.length);
  if (!withLeaders.length) return byId("p-leaders").remove();
  for (const system of withLeaders) {
    const rowEnds = [];
    const rowOf = system.leaders.map(([, from, to]) => {
      let at = rowEnds.findIndex((until) => until <= from);
      if (at < 0) at = rowEnds.length;
      rowEnds[at] = to;
      return at;
    });
    const overlaps = system.leaders.flatMap(([, , to], n) =>
      system.leaders.slice(n + 1).map(([, since, until]) => Math.min(to, until) - since),
    );
    const longest = Math.max(0, ...overlaps);
    const paint = (chart) =>
      system.leaders.forEach(([id, from, to], n) => {
        const [a, b] = [chart.x(from), chart.x(to)];
        addSvg(chart.area, "rect", {
          class: "leader",
          x: a,
          y: 3 + rowOf[n] * 22,
          width: Math.max(2, b - a),
          height: 18,
          rx: 4,
        });
        const left = Math.max(0, a) + 6;
        addSvg(
          chart.area,
          "text",
          { class: "leader-text", x: left, y: 16 + rowOf[n] * 22 },
          truncate(serverName(system, id), Math.min(b, chart.width) - left),
        );
      });
    const describe = (t) =>
      system.leaders
        .filter(([, from, to]) => from <= t && t <= to)
        .map(([id]) => `${serverName(system, id)} reports itself as the leader`);
    addChart(
      byId("p-leaders"),
      system,
      longest ? `two leaders for up to ${formatDuration(longest)}` : null,
      rowEnds.length * 22 + 4,
      paint,
      describe,
      () =>
        `Leaders of ${system.name}: ${system.leaders.map(([id, from]) => `${serverName(system, id)} from ${formatSeconds(from)}`).join("; ")}`,
    );
  }
}

const OUTCOMES = ["answered", "refused", "unknown", "no_answer"];
const outcomesInWords = (count) => OUTCOMES.map((kind) => `${count(kind)} ${OUTCOME_LABELS[kind]}`).join(", ");

export function addAvailabilityCharts() {
  const total = (counts) => OUTCOMES.reduce((sum, kind) => sum + counts[kind], 0);
  const tallest = (side) =>
    Math.max(1, ...report.systems.flatMap((system) => system.availability.map((second) => total(second[side]))));
  const [up, down] = [tallest("others"), tallest("small_side")];
  const height = scaled(132);
  for (const system of report.systems) {
    const paint = (chart) => {
      const scale = (height - 8) / (up + down);
      const base = 4 + up * scale;
      const paths = Object.fromEntries(OUTCOMES.map((kind) => [kind, ""]));
      system.availability.forEach((second, at) => {
        const [x, next] = [chart.x(at * 1000), chart.x((at + 1) * 1000)];
        if (next < 0 || x > chart.width) return;
        const gap = next - x > 4 ? 1 : 0;
        const column = (counts, sign) => {
          let y = base;
          OUTCOMES.forEach((kind) => {
            const barHeight = counts[kind] * scale;
            if (!barHeight) return;
            paths[kind] += rectPath(x + gap, sign > 0 ? y - barHeight : y, Math.max(1, next - x - 2 * gap), barHeight);
            y -= sign * barHeight;
          });
        };
        column(second.others, 1);
        column(second.small_side, -1);
      });
      for (const kind of OUTCOMES)
        if (paths[kind]) addSvg(chart.area, "path", { class: `calls-${kind}`, d: paths[kind] });
      addSvg(chart.svg, "line", { class: "base", x1: chart.left, x2: chart.left + chart.width, y1: base, y2: base });
      addSvg(chart.svg, "text", { x: chart.left - 8, y: 14, "text-anchor": "end", class: "tick" }, `${up}/s`);
      addSvg(
        chart.svg,
        "text",
        { x: chart.left - 8, y: base - 5, "text-anchor": "end", class: "legend-text" },
        "others",
      );
      addSvg(
        chart.svg,
        "text",
        { x: chart.left - 8, y: base + 13, "text-anchor": "end", class: "legend-text" },
        "minority",
      );
    };
    const describe = (t) => {
      const second = system.availability[Math.floor(t / 1000)];
      if (!second) return [];
      const line = (title, counts) => (total(counts) ? [`${title}: ${outcomesInWords((kind) => counts[kind])}`] : []);
      return [...line("minority", second.small_side), ...line("others", second.others)];
    };
    const label = () => {
      const sum = (side) => outcomesInWords((kind) => system.availability.reduce((n, one) => n + one[side][kind], 0));
      return `Availability of ${system.name}: minority ${sum("small_side")}; others ${sum("others")}`;
    };
    addChart(byId("p-availability"), system, null, height, paint, describe, label);
  }
}

export function addLatencyCharts() {
  const all = report.systems.flatMap((system) => system.latency.filter(Boolean).flat()).filter((ms) => ms > 0);
  const low = Math.floor(Math.log10(Math.min(1, ...all)));
  const high = Math.ceil(Math.log10(Math.max(10, ...all)));
  const height = scaled(110);
  const y = (ms) => 6 + (height - 12) * (1 - (Math.log10(Math.max(ms, 10 ** low)) - low) / (high - low));
  for (const system of report.systems) {
    const paint = (chart) => {
      for (let power = low; power <= high; power += 1) {
        const ms = 10 ** power;
        const hasLabel = !isCompact || (power - low) % 2 === 0;
        addSvg(chart.background, "line", {
          class: "grid",
          x1: chart.left,
          x2: chart.left + chart.width,
          y1: y(ms),
          y2: y(ms),
        });
        if (hasLabel)
          addSvg(
            chart.svg,
            "text",
            { class: "tick", x: chart.left - 8, y: y(ms) + 4, "text-anchor": "end" },
            ms < 1 ? `${ms * 1000} µs` : ms < 1000 ? `${ms} ms` : `${ms / 1000} s`,
          );
      }
      const runs = [[]];
      system.latency.forEach((pair, at) =>
        pair ? runs[runs.length - 1].push([chart.x(at * 1000 + 500), ...pair]) : runs.push([]),
      );
      for (const run of runs.filter((points) => points.length)) {
        const path = (i, points = run) =>
          points.map((p, n) => `${n ? "L" : "M"}${p[0].toFixed(1)} ${y(p[i]).toFixed(1)}`).join("");
        addSvg(chart.area, "path", {
          class: "spread",
          d: `${path(2)}${path(1, [...run].reverse()).replace("M", "L")}Z`,
        });
        addSvg(chart.area, "path", { class: "p99", d: path(2) });
        addSvg(chart.area, "path", { class: "p50", d: path(1) });
        if (run.length === 1) addSvg(chart.area, "circle", { class: "p50", cx: run[0][0], cy: y(run[0][1]), r: 3 });
        const crosses = run.map(
          ([x, , , slowest]) => `M${(x - 2.5).toFixed(1)} ${(y(slowest) - 2.5).toFixed(1)}l5 5m0 -5l-5 5`,
        );
        addSvg(chart.area, "path", { class: "slowest", d: crosses.join("") });
      }
    };
    const describe = (t) => {
      const pair = system.latency[Math.floor(t / 1000)];
      const text = (ms) => (ms < 1000 ? `${ms < 10 ? ms.toFixed(2) : ms.toFixed(0)} ms` : formatSeconds(ms, 2));
      return pair
        ? [`median ${text(pair[0])}, 99th percentile ${text(pair[1])}, slowest ${text(pair[2])}`]
        : ["no request was served"];
    };
    addChart(
      byId("p-latency"),
      system,
      null,
      height,
      paint,
      describe,
      () => `Latency of ${system.name} per second, median and 99th percentile`,
    );
  }
}

export function addDivergenceCharts() {
  const most = Math.max(2, ...report.systems.map((system) => system.nodes.length));
  const height = scaled(96);
  const y = (n) => 18 + (height - 26) * (1 - (n - 1) / (most - 1));
  const viewed = report.systems.filter((system) => system.has_views);
  if (!viewed.length) byId("p-divergence").append("These systems do not expose the local state of a single server.");
  for (const system of viewed) {
    const paint = (chart) => {
      for (let n = 1; n <= most; n += 1) {
        addSvg(chart.background, "line", {
          class: "grid",
          x1: chart.left,
          x2: chart.left + chart.width,
          y1: y(n),
          y2: y(n),
        });
        if (n === 1 || n === most)
          addSvg(
            chart.svg,
            "text",
            { class: "tick", x: chart.left - 8, y: y(n) + 4, "text-anchor": "end" },
            n === 1 ? "1 view" : `${n} views`,
          );
      }
      let path = "";
      let before = null;
      for (const [t, views] of system.divergence) {
        path +=
          before === null ? `M${chart.x(t)} ${y(views)}` : `L${chart.x(t)} ${y(before)}L${chart.x(t)} ${y(views)}`;
        before = views;
      }
      if (!path) return;
      const [first, last] = [system.divergence[0][0], system.divergence[system.divergence.length - 1][0]];
      addSvg(chart.area, "path", {
        class: "views-area",
        d: `${path}L${chart.x(last)} ${y(1)}L${chart.x(first)} ${y(1)}Z`,
      });
      addSvg(chart.area, "path", { class: "views", d: path });
      let nextLabelX = -1e9;
      for (const [at, after] of system.heals) {
        if (after === null) continue;
        const x = chart.x(at + after);
        addSvg(chart.area, "path", { class: "agreed", d: `M${x} ${y(1) - 6}l6 6l-6 6l-6 -6Z` });
        if (x < nextLabelX) continue;
        addSvg(chart.area, "text", { class: "agreed-text", x: x + 9, y: y(1) - 6 }, formatDuration(after));
        nextLabelX = x + 60;
      }
    };
    const describe = (t) => {
      const at = system.divergence.findLast(([from]) => from <= t);
      return at
        ? [
            at[1] === 1
              ? "all servers agree"
              : `${at[1]} different views; they differ on ${plural(at[2], "name or group", "names or groups")}`,
          ]
        : [];
    };
    addChart(
      byId("p-divergence"),
      system,
      null,
      height,
      paint,
      describe,
      () =>
        `Different views among the servers of ${system.name}, over time; at most ${Math.max(1, ...system.divergence.map((d) => d[1]))}`,
    );
  }
}
