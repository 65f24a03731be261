// The table of guarantees with its legend, each system's verdict, and the table of figures.

import { byId, html } from "../../../web/dom.js";
import { plural } from "../../../web/format.js";
import { isCompact, isTeachingModel, report } from "./data.js";
import { figureCell, systemHeads } from "./first_screen.js";
import { anomalyCount, filterAnomalies } from "./anomalies.js";

/** The symbol and label for each state of a guarantee, in the order of the legend. */
const STATES = {
  holds: ["✓", "held"],
  violated: ["✗", "violated"],
  unknown: ["?", "unknown: too little evidence"],
  untested: ["–", "not tested in this run"],
  "unpromised-violated": ["○", "violated, not claimed"],
  "unpromised-holds": ["✓", "not claimed, but held here"],
};

function stateOf({ promised, tested, verdict }) {
  if (!tested || (!promised && verdict === "unknown")) return "untested";
  return promised ? verdict : `unpromised-${verdict}`;
}

const markOf = (state) => html("span", { class: `mark ${state}`, "aria-hidden": "true" }, STATES[state][0]);

/** Shows on the first screen what each system claims, and whether that held. */
export function showClaims() {
  const paragraph = ({ name, verdict, claims, kept }) =>
    html(
      "p",
      { "data-system": name, "data-verdict": verdict },
      html("b", {}, name),
      ` ${claims} `,
      kept && html("span", { class: `kept ${verdict}` }, `These claims: ${kept}`),
    );
  const skipped = report.skipped.map(({ system }) => ({ name: system, verdict: "skipped", claims: "was not run.", kept: "" }));
  byId("kept").append(...[...report.systems, ...skipped].map(paragraph));
  if (isCompact) document.documentElement.classList.add("compact");
}

export function showSystemCards() {
  for (const system of report.systems) {
    const kind = isTeachingModel(system) ? "A teaching model" : "Not one of Quorate’s modes";
    const notes = [...system.notes, ...(system.decides ? [] : [`${kind}: its verdict does not affect the exit code.`])];
    const found = anomalyCount(system);
    const broken = anomalyCount(system, (promise) => promise.promised);
    const counts = broken ? `Show ${plural(broken, "violation")}` : "Show what it allows by design";
    const more = found ? html("button", { type: "button" }, counts) : null;
    more?.addEventListener("click", () => filterAnomalies(system.name, ""));
    const title = html("h3", {}, system.name, html("small", {}, system.headline));
    const paragraphs = notes.map((note) => html("p", {}, note));
    byId("verdicts").append(html("article", { class: `card ${system.verdict}` }, title, ...paragraphs, more));
  }
  for (const { system, why } of report.skipped) {
    const title = html("h3", {}, system, html("small", {}, "not run"));
    byId("verdicts").append(html("article", { class: "card" }, title, html("p", {}, why)));
  }
}

/** Shows a guarantee's rule, and its result in this run. */
function showDetail(system, promise, button) {
  const panel = byId("detail");
  const choose = (chosen) => {
    for (const other of byId("promises").querySelectorAll("button")) other.ariaPressed = String(other === chosen);
    panel.hidden = !chosen;
  };
  const action = (text, act) => {
    const created = html("button", { type: "button" }, text);
    created.addEventListener("click", act);
    return created;
  };
  const { title, rule, detail, evidence, violations } = promise;
  const state = stateOf(promise);
  const words = state === "untested" && !promise.promised ? "not claimed, and not decided" : STATES[state][1];
  const heading = evidence.length < violations ? `The first ${evidence.length} of ${violations}:` : "";
  const close = action("Close", () => {
    choose(null);
    button.focus();
  });
  panel.replaceChildren(
    html("h3", {}, `${system.name}: ${title}`),
    html("p", { class: "rule" }, rule),
    html("p", {}, markOf(state), " ", html("b", {}, words), `: ${detail}`),
    html("p", {}, violations ? action("Show the requests", () => filterAnomalies(system.name, title)) : null, close),
    heading && html("p", {}, heading),
    html("ol", {}, ...evidence.map((line) => html("li", {}, line))),
  );
  choose(button);
  panel.scrollTop = 0;
}

function promiseCell(system, promise) {
  if (!promise) return html("td");
  const { id, title, verdict, cases, violations, detail } = promise;
  const state = stateOf(promise);
  const judged = violations ? `${violations} in ${cases}` : cases ? String(cases) : "";
  const count = promise.promised ? judged : violations ? STATES[state][1] : "not claimed";
  const label = `${system.name}: ${title}: ${STATES[state][1]}; ${detail}`;
  const attributes = { type: "button", title: detail, "aria-label": label, "aria-pressed": "false" };
  const button = html("button", attributes, markOf(state), html("span", { class: "count" }, count));
  button.addEventListener("click", () => showDetail(system, promise, button));
  return html("td", { "data-system": system.name, "data-promise": id, "data-verdict": verdict }, button);
}

export function showPromiseTable() {
  const rows = report.rows.map(([id, title]) => {
    const promises = report.systems.map((system) => system.promises.find((promise) => promise.id === id));
    const cells = report.systems.map((system, at) => promiseCell(system, promises[at]));
    return html("tr", {}, html("th", { scope: "row", title: promises.find(Boolean).rule }, title), ...cells);
  });
  document.documentElement.style.setProperty("--systems", report.systems.length);
  byId("promises").append(systemHeads(), html("tbody", {}, ...rows));
  byId("legend").append(
    ...Object.entries(STATES).map(([state, [, words]]) => html("span", {}, markOf(state), ` ${words}`)),
    html(
      "p",
      {},
      html("span", { class: "count" }, "Numbers count the cases checked; “3 in 40” means 3 violations in 40 cases. "),
      "An empty cell means that the guarantee does not apply. Click a mark for its rule and evidence.",
    ),
  );
}

export function showFigureTable() {
  const rows = [...report.place_figures, ...report.figures].map(({ title, rule, values }) =>
    html(
      "tr",
      {},
      html("th", { scope: "row" }, title, html("small", {}, rule)),
      ...values.map((value) => figureCell(value)),
    ),
  );
  byId("figures").append(systemHeads(), html("tbody", {}, ...rows));
  byId("definitions").append(...report.overview.flatMap(({ title, rule }) => [html("dt", {}, title), html("dd", {}, rule)]));
}
