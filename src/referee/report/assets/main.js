// Starts the page: draws every section, and connects the controls that belong to none of them.

import { byId, html } from "../../../web/dom.js";
import { chartView, report } from "./data.js";
import { copyButton } from "./widgets.js";
import { showSummary } from "./summary.js";
import { setUpOwnership } from "./ownership.js";
import { showProblems } from "./problems.js";
import { setUpAnomalies } from "./anomalies.js";
import { showClaims, showFigureTable, showGuaranteeTable, showSystemCards } from "./verdicts.js";
import { drawCharts } from "./chart_frame.js";
import { hideTooltip, setUpChartControls } from "./chart_pointer.js";
import { addFaultCharts, addLeaderCharts } from "./fault_charts.js";
import { addGroupCharts } from "./group_chart.js";
import { addAvailabilityCharts, addLatencyCharts } from "./request_charts.js";
import { addDivergenceCharts } from "./divergence_chart.js";

function main() {
  // A problem replaces the document title that the summary has set.
  showSummary();
  showProblems();
  setUpOwnership();
  showClaims();

  showGuaranteeTable();
  showSystemCards();
  showFigureTable();
  setUpCharts();
  setUpAnomalies();
  showRunFacts();

  setUpThemeButton();
  window.addEventListener("beforeprint", openSectionsForPrinting);
}

function setUpCharts() {
  addFaultCharts();
  addLeaderCharts();
  addGroupCharts();
  addAvailabilityCharts();
  addLatencyCharts();
  addDivergenceCharts();
  setUpChartControls();
  drawSystemChips();

  // Charts need their width, so they are first drawn when their section is opened.
  byId("d-time").addEventListener("toggle", drawCharts);
  let pendingFrame = null;
  window.addEventListener("resize", () => {
    cancelAnimationFrame(pendingFrame);
    pendingFrame = requestAnimationFrame(drawCharts);
  });
}

/** Draws the buttons that show and hide the charts of each system. */
function drawSystemChips() {
  if (report.systems.length < 2) return;

  const chips = report.systems.map(({ name }, index) => {
    const isShown = !chartView.hidden.has(name);
    const attributes = { type: "button", class: "chip", "aria-pressed": String(isShown) };
    const chip = html("button", attributes, isShown ? `✓ ${name}` : name);
    chip.addEventListener("click", () => toggleSystem(name, index));
    return chip;
  });
  byId("systems").replaceChildren(...chips);
}

function toggleSystem(name, index) {
  // One system always stays visible.
  const shown = report.systems.length - chartView.hidden.size;
  if (chartView.hidden.has(name)) {
    chartView.hidden.delete(name);
  } else if (shown > 1) {
    chartView.hidden.add(name);
  }

  // Redrawing replaces the chip that had the focus.
  drawSystemChips();
  byId("systems").children[index].focus();

  hideTooltip();
  drawCharts();
}

/** Fills the section "This run": how to repeat the run, and the facts that it recorded. */
function showRunFacts() {
  // "2027-01-04T02:26:37.123Z" becomes "2027-01-04 02:26:37 UTC".
  const started = report.started_at.replace(/\.\d+/, "").replace("T", " ").replace("Z", " UTC");
  const meta = [started, `seed ${report.seed}`, `Quorate ${report.version}`];
  byId("meta").textContent = meta.join("  ·  ");

  byId("command").textContent = report.command;
  byId("command").after(copyButton(report.command));

  addFactTable("All systems", report.facts);
  for (const system of report.systems) addFactTable(system.name, system.facts);
  const skipped = report.skipped.map(({ system, why }) => ({ what: system, value: why }));
  addFactTable("Not run", skipped);
}

function addFactTable(title, facts) {
  if (!facts.length) return;
  const rows = facts.map(({ what, value }) =>
    html("tr", {}, html("th", { scope: "row" }, what), html("td", {}, value)),
  );
  const table = html("table", {}, html("tbody", {}, ...rows));
  byId("facts").append(html("div", {}, html("h3", {}, title), table));
}

const prefersDark = matchMedia("(prefers-color-scheme: dark)");

/** Returns the theme that the reader has chosen with the button, or else that of the browser. */
function isDarkTheme() {
  const { theme } = document.documentElement.dataset;
  return theme ? theme === "dark" : prefersDark.matches;
}

function setUpThemeButton() {
  byId("theme").addEventListener("click", () => {
    document.documentElement.dataset.theme = isDarkTheme() ? "light" : "dark";
    labelThemeButton();
  });
  prefersDark.addEventListener("change", labelThemeButton);
  labelThemeButton();
}

function labelThemeButton() {
  const otherTheme = isDarkTheme() ? "Light" : "Dark";
  byId("theme").textContent = otherTheme;
  byId("theme").setAttribute("aria-label", `Change to ${otherTheme.toLowerCase()} colours`);
}

/** Opens every section except the list of violations. */
function openSectionsForPrinting() {
  for (const section of document.querySelectorAll("details.part:not(#d-anomalies)")) {
    section.open = true;
  }
  drawCharts();
}

main();
