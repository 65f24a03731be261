// Starts the page: draws every section, and connects the controls.

import { byId, html } from "../../../web/dom.js";
import { chartView, report } from "./data.js";
import { setUpNames, showSummary } from "./first_screen.js";
import { showProblems } from "./problems.js";
import { copyButton, setUpAnomalies } from "./anomalies.js";
import { showFigureTable, showClaims, showPromiseTable, showSystemCards } from "./verdicts.js";
import { drawCharts, hideTooltip, setUpPointer, showRange, zoom } from "./chart_frame.js";
import {
  addAvailabilityCharts,
  addDivergenceCharts,
  addFaultCharts,
  addLatencyCharts,
  addLeaderCharts,
} from "./charts.js";
import { addGroupCharts } from "./group_chart.js";

function showFacts() {
  byId("meta").textContent = [
    report.started_at.replace(/\.\d+/, "").replace("T", " ").replace("Z", " UTC"),
    `seed ${report.seed}`,
    `Quorate ${report.version}`,
  ].join("  ·  ");
  byId("command").textContent = report.command;
  byId("command").after(copyButton(report.command));
  const block = (title, list) => {
    const rows = list.map(({ what, value }) =>
      html("tr", {}, html("th", { scope: "row" }, what), html("td", {}, value)),
    );
    if (rows.length)
      byId("facts").append(html("div", {}, html("h3", {}, title), html("table", {}, html("tbody", {}, ...rows))));
  };
  block("All systems", report.facts);
  for (const system of report.systems) block(system.name, system.facts);
  block(
    "Not run",
    report.skipped.map(({ system, why }) => ({ what: system, value: why })),
  );
}

/** Draws the buttons that show and hide the charts of a system. One system always stays visible. */
function drawSystemChips() {
  if (report.systems.length < 2) return;
  byId("systems").replaceChildren(
    ...report.systems.map((system) => {
      const shown = !chartView.hidden.has(system.name);
      const chip = html(
        "button",
        { type: "button", class: "chip", "aria-pressed": String(shown) },
        `${shown ? "✓ " : ""}${system.name}`,
      );
      chip.addEventListener("click", () => {
        if (!chartView.hidden.delete(system.name) && chartView.hidden.size + 1 < report.systems.length)
          chartView.hidden.add(system.name);
        const at = report.systems.indexOf(system);
        drawSystemChips();
        byId("systems").children[at].focus();
        hideTooltip();
        drawCharts();
      });
      return chip;
    }),
  );
}

function setUpControls() {
  byId("zoom-in").addEventListener("click", () => zoom(0.5));
  byId("zoom-out").addEventListener("click", () => zoom(2));
  byId("zoom-all").addEventListener("click", () => showRange(0, report.end));
  const system = matchMedia("(prefers-color-scheme: dark)");
  const isDark = () =>
    document.documentElement.dataset.theme ? document.documentElement.dataset.theme === "dark" : system.matches;
  const labelThemeButton = () => {
    byId("theme").textContent = isDark() ? "Light" : "Dark";
    byId("theme").setAttribute("aria-label", `Change to ${isDark() ? "light" : "dark"} colours`);
  };
  byId("theme").addEventListener("click", () => {
    document.documentElement.dataset.theme = isDark() ? "light" : "dark";
    labelThemeButton();
  });
  system.addEventListener("change", labelThemeButton);
  drawSystemChips();
  labelThemeButton();
}

showSummary();
showProblems();
setUpNames();
showClaims();
showPromiseTable();
showSystemCards();
showFigureTable();
setUpControls();
addFaultCharts();
addLeaderCharts();
addGroupCharts();
addAvailabilityCharts();
addLatencyCharts();
addDivergenceCharts();
setUpPointer();
setUpAnomalies();
showFacts();
byId("d-time").addEventListener("toggle", drawCharts);
let resizeFrame = null;
window.addEventListener("resize", () => {
  cancelAnimationFrame(resizeFrame);
  resizeFrame = requestAnimationFrame(drawCharts);
});
// Closed sections are printed too, except the anomalies.
window.addEventListener("beforeprint", () => {
  for (const folded of document.querySelectorAll("details.part:not(#d-anomalies)")) folded.open = true;
  drawCharts();
});
