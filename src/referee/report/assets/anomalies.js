// The list of anomalies. Each one expands to the operations that prove it.

import { byId, html } from "../../../web/dom.js";
import { formatSeconds } from "../../../web/format.js";
import { chartView, report, shortServerName } from "./data.js";
import { chooseName, chooseTime, selection } from "./first_screen.js";

const ANOMALIES = report.systems.flatMap((system) => system.anomalies.list.map((anomaly) => ({ system, ...anomaly })));
/** Counts a system's anomalies, including unlisted ones, for the guarantees that `isWanted` selects. */
export const anomalyCount = (system, isWanted = () => true) =>
  system.promises.filter(isWanted).reduce((sum, promise) => sum + promise.violations, 0);
const kindOf = (a) => (a.number === null ? a.kind : `${a.kind} #${a.number}`);

/** Writes a JSON value in EDN. Keys become keywords where possible, and otherwise stay strings. */
function toEdn(value) {
  if (value === null) return "nil";
  if (Array.isArray(value)) return `[${value.map(toEdn).join(" ")}]`;
  if (typeof value !== "object") return JSON.stringify(value);
  const key = (text) =>
    /^[A-Za-z][A-Za-z0-9_-]*$/.test(text) ? `:${text.replaceAll("_", "-")}` : JSON.stringify(text);
  return `{${Object.entries(value)
    .map(([name, inner]) => `${key(name)} ${toEdn(inner)}`)
    .join(", ")}}`;
}

/** Writes an event as Jepsen's history does, with its kind, function and process as keywords. */
function ednEvent(event) {
  const isKeyword = (name) => ["type", "f"].includes(name) || (name === "process" && typeof event.process === "string");
  return `{${Object.entries(event)
    .map(([name, value]) => `:${name.replaceAll("_", "-")} ${isKeyword(name) ? `:${value}` : toEdn(value)}`)
    .join(", ")}}`;
}

export function copyButton(text, label = "Copy") {
  const button = html("button", { type: "button" }, label);
  button.addEventListener("click", () =>
    navigator.clipboard?.writeText(text).then(
      () => {
        button.textContent = "Copied";
      },
      () => {},
    ),
  );
  return button;
}

/** Draws one row for each request, with a bar for the time in which it ran. */
function callTable(anomaly) {
  const calls = anomaly.calls.map((at) => ({ at, ...anomaly.system.anomalies.calls[at] }));
  const ends = calls.map((call) => call.to ?? call.from);
  const [first, last] = [Math.min(...calls.map((call) => call.from)), Math.max(...ends)];
  const span = Math.max(1, last - first);
  const row = (call) => {
    const left = ((call.from - first) / span) * 100;
    const width = (((call.to ?? last) - call.from) / span) * 100;
    const bar = html("span", {
      class: call.to === null ? "run open" : "run",
      style: `left:${left.toFixed(2)}%;width:${Math.max(0, width).toFixed(2)}%`,
    });
    const culprit = call.at === anomaly.culprit;
    return html(
      "tr",
      culprit ? { class: "culprit" } : {},
      html("td", {}, String(call.process)),
      html("td", {}, call.node === null ? "" : shortServerName(anomaly.system, call.node)),
      html("td", {}, formatSeconds(call.from, 3)),
      html("td", {}, call.to === null ? "unknown" : formatSeconds(call.to, 3)),
      html("td", { class: "gantt" }, bar),
      html("td", {}, culprit ? `▸ ${call.text}` : call.text),
    );
  };
  const head = html(
    "tr",
    {},
    ...["Client", "Server", "From", "To", "When", "Request"].map((text) => html("th", { scope: "col" }, text)),
  );
  return html(
    "div",
    { class: "scroll" },
    html("table", { class: "calls" }, html("thead", {}, head), html("tbody", {}, ...calls.map(row))),
  );
}

function anomalyDetails(anomaly) {
  const parts = [html("p", {}, html("b", {}, "Guarantee: "), anomaly.why)];
  const known = report.names.some(([name]) => name === anomaly.key);
  if (known) {
    const showButton = html("button", { type: "button" }, "Show in the timeline");
    showButton.addEventListener("click", () => {
      selection.detailed = byId("detailed").checked = true;
      chooseName(anomaly.key);
      if (anomaly.to > 0) chooseTime(anomaly.from - 2000, anomaly.to + 2000);
      byId("ownership").scrollIntoView({ block: "start" });
    });
    parts.push(html("p", {}, showButton));
  }
  if (anomaly.calls.length) {
    const events = anomaly.calls
      .flatMap((at) => anomaly.system.anomalies.calls[at].events)
      .sort((a, b) => a.index - b.index);
    const text = events.map(ednEvent).join("\n");
    parts.push(
      callTable(anomaly),
      html(
        "details",
        {},
        html("summary", {}, "These requests in Jepsen's EDN format"),
        html("pre", { class: "edn" }, text),
        copyButton(text),
      ),
    );
  }
  if (anomaly.cut)
    parts.push(
      html(
        "p",
        { class: "aside" },
        `Not all requests are shown here; the rest are in ${anomaly.system.name}/history.ndjson.`,
      ),
    );
  const command = anomaly.check;
  const intro = "To repeat the check, run this command in the directory of the run:";
  parts.push(html("p", {}, intro), html("div", { class: "command" }, html("code", {}, command), copyButton(command)));
  return html("div", { class: "anomaly-details" }, ...parts);
}

function anomalyRows(a) {
  const when =
    a.to === 0
      ? ""
      : a.to > a.from
        ? `${formatSeconds(a.from, 2)} to ${formatSeconds(a.to, 2)}`
        : formatSeconds(a.from, 2);
  const button = html(
    "button",
    { type: "button", class: "open", "aria-expanded": "false" },
    a.broken ? `✗ ${kindOf(a)}` : `${kindOf(a)} (not claimed)`,
  );
  const row = html(
    "tr",
    { class: a.broken ? "case bad" : "case", "data-kind": a.kind, "data-system": a.system.name, "data-key": a.key },
    html("td", {}, button),
    html("td", {}, a.system.name),
    html("td", {}, a.key),
    html("td", {}, when),
    html("td", {}, a.text),
  );
  const cell = html("td", { colspan: 5 });
  const detailsRow = html("tr", { class: "below", hidden: "" }, cell);
  row.addEventListener("click", () => {
    if (!cell.children.length) cell.append(anomalyDetails(a));
    detailsRow.hidden = !detailsRow.hidden;
    button.setAttribute("aria-expanded", String(!detailsRow.hidden));
  });
  return [row, detailsRow];
}

export function drawAnomalies() {
  const [system, kind, name] = [byId("filter-system").value, byId("filter-kind").value, byId("filter-name").value];
  const isInRange = (a) => a.to === 0 || (a.from <= chartView.to && a.to >= chartView.from);
  const list = ANOMALIES.filter(
    (a) =>
      (!system || a.system.name === system) &&
      (!kind || a.kind === kind) &&
      a.key.includes(name) &&
      (!byId("filter-broken").checked || a.broken) &&
      (!byId("filter-time").checked || isInRange(a)),
  );
  const head = html(
    "tr",
    {},
    ...["Guarantee", "System", "Name or group", "When", "What happened"].map((text) => html("th", { scope: "col" }, text)),
  );
  byId("anomalies").replaceChildren(html("thead", {}, head), html("tbody", {}, ...list.flatMap(anomalyRows)));
  const isWanted = (promise) => (!kind || promise.title === kind) && (!byId("filter-broken").checked || promise.promised);
  const found = report.systems
    .filter((other) => !system || other.name === system)
    .reduce((sum, other) => sum + anomalyCount(other, isWanted), 0);
  const shown = name || byId("filter-time").checked ? "" : kind && system ? "the first " : "the first few for each guarantee: ";
  byId("anomaly-count").textContent = list.length === found ? `all ${found}` : `${shown}${list.length} of ${found}`;
}

export function filterAnomalies(system, kind) {
  [byId("filter-system").value, byId("filter-kind").value, byId("filter-name").value] = [system, kind, ""];
  [byId("filter-broken").checked, byId("filter-time").checked] = [false, false];
  drawAnomalies();
  byId("d-anomalies").open = true;
  byId("d-anomalies").scrollIntoView({ block: "start" });
}

export function setUpAnomalies() {
  const count = (isWanted) => report.systems.reduce((sum, system) => sum + anomalyCount(system, isWanted), 0);
  const broken = count((promise) => promise.promised);
  const allowed = count() > broken ? "; also lists behaviour that a system allows by design" : "";
  byId("anomalies-found").textContent = `${broken || "none"} found${allowed}`;
  const addOptions = (select, values, allLabel) =>
    select.append(html("option", { value: "" }, allLabel), ...values.map((value) => html("option", { value }, value)));
  addOptions(byId("filter-system"), [...new Set(ANOMALIES.map((a) => a.system.name))], "all systems");
  addOptions(byId("filter-kind"), [...new Set(ANOMALIES.map((a) => a.kind))], "all guarantees");
  for (const id of ["filter-system", "filter-kind", "filter-broken", "filter-time"])
    byId(id).addEventListener("change", drawAnomalies);
  byId("filter-name").addEventListener("input", drawAnomalies);
  drawAnomalies();
}
