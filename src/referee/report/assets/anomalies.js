// The section "Violations": a list with filters, in which a row expands to the requests behind it.
//
// An *anomaly* is a violation of any guarantee. It is `broken` if the system claims that guarantee,
// and otherwise shows behaviour that the system allows by design. The page holds only the first few
// anomalies of each guarantee (`report/anomalies.rs`), but it knows how many there were.

import { byId, html } from "../../../web/dom.js";
import { formatSeconds } from "../../../web/format.js";
import { chartView, report, shortServerName } from "./data.js";
import { actionButton, copyButton, tableHead } from "./widgets.js";
import { selection } from "./selection.js";
import { chooseName, chooseTime } from "./ownership.js";
import { eventToEdn } from "./edn.js";

/** The time that the timeline shows before and after an anomaly. */
const ANOMALY_MARGIN_MS = 2000;
const ANOMALY_COLUMNS = ["Guarantee", "System", "Name or group", "When", "What happened"];

/** The listed anomalies of all systems, each with its `system`. */
const ANOMALIES = report.systems.flatMap((system) =>
  system.anomalies.list.map((anomaly) => ({ system, ...anomaly })),
);

export const isClaimed = (guarantee) => guarantee.promised;

/** Counts the anomalies, including unlisted ones, of the guarantees that `isWanted` selects. */
export function countAnomalies(systems, isWanted = () => true) {
  const guarantees = systems.flatMap((system) => system.promises).filter(isWanted);
  return guarantees.reduce((sum, guarantee) => sum + guarantee.violations, 0);
}

export function setUpAnomalies() {
  const broken = countAnomalies(report.systems, isClaimed);
  const hasAllowed = countAnomalies(report.systems) > broken;
  const remark = hasAllowed ? "; also lists behaviour that a system allows by design" : "";
  byId("anomalies-found").textContent = `${broken || "none"} found${remark}`;

  addFilterOptions(byId("filter-system"), "all systems", (anomaly) => anomaly.system.name);
  addFilterOptions(byId("filter-kind"), "all guarantees", (anomaly) => anomaly.kind);
  for (const id of ["filter-system", "filter-kind", "filter-broken", "filter-time"]) {
    byId(id).addEventListener("change", drawAnomalies);
  }
  byId("filter-name").addEventListener("input", drawAnomalies);

  drawAnomalies();
}

/** Adds an option that selects everything, and one for each value that an anomaly has. */
function addFilterOptions(select, labelOfAll, valueOf) {
  select.append(html("option", { value: "" }, labelOfAll));
  for (const value of new Set(ANOMALIES.map(valueOf))) {
    select.append(html("option", { value }, value));
  }
}

/** Opens the list with the anomalies of one system, and of one guarantee unless `title` is "". */
export function filterAnomalies(systemName, title) {
  byId("filter-system").value = systemName;
  byId("filter-kind").value = title;
  byId("filter-name").value = "";
  byId("filter-broken").checked = false;
  byId("filter-time").checked = false;
  drawAnomalies();

  byId("d-anomalies").open = true;
  byId("d-anomalies").scrollIntoView({ block: "start" });
}

export function drawAnomalies() {
  const filter = {
    system: byId("filter-system").value,
    kind: byId("filter-kind").value,
    name: byId("filter-name").value,
    onlyBroken: byId("filter-broken").checked,
    onlyChartRange: byId("filter-time").checked,
  };
  const shown = ANOMALIES.filter((anomaly) => passesFilter(anomaly, filter));

  const body = html("tbody", {}, ...shown.flatMap(anomalyRows));
  byId("anomalies").replaceChildren(tableHead(ANOMALY_COLUMNS), body);
  byId("anomaly-count").textContent = describeCount(shown.length, filter);
}

/** Returns whether an anomaly has a time. One without a time has 0 as its end. */
const hasTime = (anomaly) => anomaly.to > 0;

function passesFilter(anomaly, filter) {
  if (filter.system && anomaly.system.name !== filter.system) return false;
  if (filter.kind && anomaly.kind !== filter.kind) return false;
  if (filter.onlyBroken && !anomaly.broken) return false;

  const isOutsideCharts = anomaly.from > chartView.to || anomaly.to < chartView.from;
  if (filter.onlyChartRange && hasTime(anomaly) && isOutsideCharts) return false;
  return anomaly.key.includes(filter.name);
}

/** Says how many of all anomalies are shown, as in "the first 20 of 135". */
function describeCount(shown, filter) {
  // The names and times of unlisted anomalies are unknown, so the total ignores those two filters.
  const systems = report.systems.filter(({ name }) => !filter.system || name === filter.system);
  const total = countAnomalies(systems, (guarantee) => {
    if (filter.kind && guarantee.title !== filter.kind) return false;
    return !filter.onlyBroken || isClaimed(guarantee);
  });

  if (shown === total) return `all ${total}`;
  if (filter.name || filter.onlyChartRange) return `${shown} of ${total}`;
  if (filter.kind && filter.system) return `the first ${shown} of ${total}`;
  return `the first few for each guarantee: ${shown} of ${total}`;
}

/** Returns an anomaly's row, and a hidden row that a click on the first fills with the details. */
function anomalyRows(anomaly) {
  const { system, kind, number, key, broken, text } = anomaly;
  const title = number === null ? kind : `${kind} #${number}`;
  const label = broken ? `✗ ${title}` : `${title} (not claimed)`;
  const button = html("button", { type: "button", class: "open", "aria-expanded": "false" }, label);
  const cells = [button, system.name, key, describeWhen(anomaly), text];
  const row = html(
    "tr",
    {
      class: broken ? "case bad" : "case",
      "data-kind": kind,
      "data-system": system.name,
      "data-key": key,
    },
    ...cells.map((content) => html("td", {}, content)),
  );

  const detailsCell = html("td", { colspan: ANOMALY_COLUMNS.length });
  const detailsRow = html("tr", { class: "below", hidden: "" }, detailsCell);
  row.addEventListener("click", () => {
    if (!detailsCell.children.length) detailsCell.append(anomalyDetails(anomaly));
    detailsRow.hidden = !detailsRow.hidden;
    button.setAttribute("aria-expanded", String(!detailsRow.hidden));
  });
  return [row, detailsRow];
}

function describeWhen(anomaly) {
  if (!hasTime(anomaly)) return "";
  const from = formatSeconds(anomaly.from, 2);
  return anomaly.to > anomaly.from ? `${from} to ${formatSeconds(anomaly.to, 2)}` : from;
}

function anomalyDetails(anomaly) {
  const { system, key, why: rule, cut: isTruncated, check: command } = anomaly;
  const details = html("div", { class: "anomaly-details" });
  details.append(html("p", {}, html("b", {}, "Guarantee: "), rule));

  if (report.names.some(([name]) => name === key)) {
    const button = actionButton("Show in the timeline", () => showInTimeline(anomaly));
    details.append(html("p", {}, button));
  }

  // An anomaly refers to its requests by their indexes in a list that the whole system shares.
  const calls = anomaly.calls.map((index) => ({
    ...system.anomalies.calls[index],
    isCulprit: index === anomaly.culprit,
  }));
  if (calls.length) details.append(callTable(system, calls), foldedEdn(calls));
  if (isTruncated) {
    const history = `${system.name}/history.ndjson`;
    const remark = `Not all requests are shown here; the rest are in ${history}.`;
    details.append(html("p", { class: "aside" }, remark));
  }

  details.append(
    html("p", {}, "To repeat the check, run this command in the directory of the run:"),
    html("div", { class: "command" }, html("code", {}, command), copyButton(command)),
  );
  return details;
}

function showInTimeline(anomaly) {
  selection.detailed = true;
  byId("detailed").checked = true;
  chooseName(anomaly.key);
  if (hasTime(anomaly)) {
    chooseTime({ from: anomaly.from - ANOMALY_MARGIN_MS, to: anomaly.to + ANOMALY_MARGIN_MS });
  }
  byId("ownership").scrollIntoView({ block: "start" });
}

/** Returns a table with a row for each request. A request with an unknown outcome has no `to`. */
function callTable(system, calls) {
  const first = Math.min(...calls.map((call) => call.from));
  const last = Math.max(...calls.map((call) => call.to ?? call.from));
  const rows = calls.map((call) =>
    html(
      "tr",
      { class: call.isCulprit ? "culprit" : null },
      html("td", {}, String(call.process)),
      html("td", {}, call.node === null ? "" : shortServerName(system, call.node)),
      html("td", {}, formatSeconds(call.from, 3)),
      html("td", {}, call.to === null ? "unknown" : formatSeconds(call.to, 3)),
      html("td", { class: "gantt" }, callBar(call, first, last)),
      html("td", {}, call.isCulprit ? `▸ ${call.text}` : call.text),
    ),
  );

  const head = tableHead(["Client", "Server", "From", "To", "When", "Request"]);
  const table = html("table", { class: "calls" }, head, html("tbody", {}, ...rows));
  return html("div", { class: "scroll" }, table);
}

/** Returns a bar for the time in which a request ran, in a cell that spans `first` to `last`. */
function callBar({ from, to }, first, last) {
  const span = Math.max(1, last - first);
  const left = ((from - first) / span) * 100;
  const width = (((to ?? last) - from) / span) * 100;
  return html("span", {
    class: to === null ? "run open" : "run",
    style: `left:${left.toFixed(2)}%;width:${Math.max(0, width).toFixed(2)}%`,
  });
}

function foldedEdn(calls) {
  const events = calls.flatMap((call) => call.events).sort((a, b) => a.index - b.index);
  const text = events.map(eventToEdn).join("\n");
  const summary = html("summary", {}, "These requests in Jepsen's EDN format");
  return html("details", {}, summary, html("pre", { class: "edn" }, text), copyButton(text));
}
