// The verdicts: each system's claims beside the overview, and the sections "Guarantees" and
// "Figures".
//
// The referee checks every guarantee that applies to a system, even one that the system does not
// claim. Only claimed guarantees decide the verdict, so the table marks the others differently.

import { byId, html } from "../../../web/dom.js";
import { plural } from "../../../web/format.js";
import { isCompact, isTeachingModel, report } from "./data.js";
import { actionButton, notMeasuredCell, systemsHead, withNoBreakUnits } from "./widgets.js";
import { countAnomalies, filterAnomalies, isClaimed } from "./anomalies.js";

/** The states of a guarantee, in the order of the legend. Each key is also a CSS class. */
const STATES = {
  holds: { symbol: "✓", label: "held" },
  violated: { symbol: "✗", label: "violated" },
  unknown: { symbol: "?", label: "unknown: too little evidence" },
  untested: { symbol: "–", label: "not tested in this run" },
  "unpromised-violated": { symbol: "○", label: "violated, not claimed" },
  "unpromised-holds": { symbol: "✓", label: "not claimed, but held here" },
};

function stateOf(guarantee) {
  if (!guarantee.tested) return "untested";
  if (isClaimed(guarantee)) return guarantee.verdict;
  return guarantee.verdict === "unknown" ? "untested" : `unpromised-${guarantee.verdict}`;
}

function stateMark(state) {
  return html("span", { class: `mark ${state}`, "aria-hidden": "true" }, STATES[state].symbol);
}

/** Shows beside the overview table what each system claims, and whether that held. */
export function showClaims() {
  for (const { name, verdict, claims, kept } of report.systems) {
    const counts = html("span", { class: `kept ${verdict}` }, `These claims: ${kept}`);
    byId("kept").append(claimsParagraph(name, verdict, ` ${claims} `, counts));
  }
  for (const { system } of report.skipped) {
    byId("kept").append(claimsParagraph(system, "skipped", " was not run. "));
  }
  if (isCompact) document.documentElement.classList.add("compact");
}

function claimsParagraph(name, verdict, ...content) {
  const attributes = { "data-system": name, "data-verdict": verdict };
  return html("p", attributes, html("b", {}, name), ...content);
}

/** Shows the table with a row for each guarantee and a column for each system, and its legend. */
export function showGuaranteeTable() {
  const rows = report.rows.map(([id, title]) => guaranteeRow(id, title));
  document.documentElement.style.setProperty("--systems", report.systems.length);
  byId("promises").append(systemsHead(), html("tbody", {}, ...rows));

  for (const [state, { label }] of Object.entries(STATES)) {
    byId("legend").append(html("span", {}, stateMark(state), ` ${label}`));
  }
  const numbers = "Numbers count the cases checked; “3 in 40” means 3 violations in 40 cases. ";
  const cells =
    "An empty cell means that the guarantee does not apply. " +
    "Click a mark for its rule and evidence.";
  byId("legend").append(html("p", {}, html("span", { class: "count" }, numbers), cells));
}

function guaranteeRow(id, title) {
  const inEachSystem = report.systems.map((system) =>
    system.promises.find((guarantee) => guarantee.id === id),
  );
  const { rule } = inEachSystem.find(Boolean);
  const cells = report.systems.map((system, index) => guaranteeCell(system, inEachSystem[index]));
  return html("tr", {}, html("th", { scope: "row", title: rule }, title), ...cells);
}

function guaranteeCell(system, guarantee) {
  if (!guarantee) return html("td");

  const { id, title, verdict, detail } = guarantee;
  const state = stateOf(guarantee);
  const label = `${system.name}: ${title}: ${STATES[state].label}; ${detail}`;
  const button = html(
    "button",
    { type: "button", title: detail, "aria-label": label, "aria-pressed": "false" },
    stateMark(state),
    html("span", { class: "count" }, textBesideMark(guarantee)),
  );
  button.addEventListener("click", () => showGuaranteeDetail(system, guarantee, button));

  const attributes = { "data-system": system.name, "data-promise": id, "data-verdict": verdict };
  return html("td", attributes, button);
}

function textBesideMark(guarantee) {
  const { cases, violations } = guarantee;
  if (!isClaimed(guarantee)) return violations ? STATES[stateOf(guarantee)].label : "not claimed";
  if (violations) return `${violations} in ${cases}`;
  return cases ? String(cases) : "";
}

/** Shows a guarantee's rule and its result in this run, after a click on its `button`. */
function showGuaranteeDetail(system, guarantee, button) {
  const { title, rule, detail, evidence, violations } = guarantee;
  const state = stateOf(guarantee);
  const isUndecided = state === "untested" && !isClaimed(guarantee);
  const result = isUndecided ? "not claimed, and not decided" : STATES[state].label;

  const showRequests = actionButton("Show the requests", () => filterAnomalies(system.name, title));
  const close = actionButton("Close", () => {
    selectGuaranteeButton(null);
    button.focus();
  });

  const panel = byId("detail");
  panel.replaceChildren(
    html("h3", {}, `${system.name}: ${title}`),
    html("p", { class: "rule" }, rule),
    html("p", {}, stateMark(state), " ", html("b", {}, result), `: ${detail}`),
    html("p", {}, violations ? showRequests : null, close),
  );
  if (evidence.length < violations) {
    panel.append(html("p", {}, `The first ${evidence.length} of ${violations}:`));
  }
  panel.append(html("ol", {}, ...evidence.map((line) => html("li", {}, line))));

  selectGuaranteeButton(button);
  panel.scrollTop = 0;
}

/** Marks one button of the table as pressed, and shows the panel. With null, hides the panel. */
function selectGuaranteeButton(selected) {
  for (const button of byId("promises").querySelectorAll("button")) {
    button.ariaPressed = String(button === selected);
  }
  byId("detail").hidden = !selected;
}

/** Shows a card for each system, with its verdict and the notes about its run. */
export function showSystemCards() {
  byId("verdicts").append(...report.systems.map(systemCard));
  for (const { system, why } of report.skipped) {
    const heading = html("h3", {}, system, html("small", {}, "not run"));
    byId("verdicts").append(html("article", { class: "card" }, heading, html("p", {}, why)));
  }
}

function systemCard(system) {
  const heading = html("h3", {}, system.name, html("small", {}, system.headline));
  const notes = system.notes.map((note) => html("p", {}, note));
  const card = html("article", { class: `card ${system.verdict}` }, heading, ...notes);

  if (!system.decides) {
    const kind = isTeachingModel(system) ? "A teaching model" : "Not one of Quorate’s modes";
    card.append(html("p", {}, `${kind}: it affects the exit code only by violating a claim.`));
  }

  if (countAnomalies([system])) {
    const broken = countAnomalies([system], isClaimed);
    const label = broken ? `Show ${plural(broken, "violation")}` : "Show what it allows by design";
    card.append(actionButton(label, () => filterAnomalies(system.name, "")));
  }
  return card;
}

/** Shows the further figures, and the definitions of those in the overview. */
export function showFigureTable() {
  const rows = [...report.place_figures, ...report.figures].map(({ title, rule, values }) => {
    const heading = html("th", { scope: "row" }, title, html("small", {}, rule));
    return html("tr", {}, heading, ...values.map(figureCell));
  });
  byId("figures").append(systemsHead(), html("tbody", {}, ...rows));

  for (const { title, rule } of report.overview) {
    byId("definitions").append(html("dt", {}, title), html("dd", {}, rule));
  }
}

function figureCell(measured) {
  if (!measured) return notMeasuredCell();
  const note = html("small", {}, withNoBreakUnits(measured.note));
  return html("td", {}, withNoBreakUnits(measured.value), note);
}
