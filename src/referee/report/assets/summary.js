// The opening summary above the timelines, and the table of what applications noticed below them.
// `report/opening.rs` and `report/overview.rs` have worded both.

import { byId, html } from "../../../web/dom.js";
import { report } from "./data.js";
import { notMeasuredCell, systemsHead, withNoBreakUnits } from "./widgets.js";

export function showSummary() {
  const { faults, systems } = report.opening;
  document.title = `Quorate: ${faults}`;
  byId("opening").replaceChildren(withNoBreakUnits(faults), ...systems.map(behaviourSentence));

  byId("impact").append(systemsHead(), html("tbody", {}, ...report.overview.map(overviewRow)));
  byId("impact-caption").textContent = withNoBreakUnits(report.caption);

  byId("advice").textContent = report.advice;
  byId("caveat").textContent = report.caveat;
}

function behaviourSentence([names, behaviour]) {
  return html("span", {}, " ", html("b", {}, names), ` ${withNoBreakUnits(behaviour)}.`);
}

function overviewRow({ topic, title, rule, cells }, index) {
  // Only the first row of a topic names it.
  const beginsTopic = topic !== report.overview[index - 1]?.topic;
  const topicLabel = html("b", {}, beginsTopic ? topic : "");
  const heading = html("th", { scope: "row", title: rule }, topicLabel, title);
  return html("tr", { class: beginsTopic ? "topic" : "" }, heading, ...cells.map(overviewCell));
}

function overviewCell(cell) {
  if (!cell) return notMeasuredCell();

  const element = html("td", { class: cell.rating }, html("span", {}, withNoBreakUnits(cell.text)));
  if (cell.mark) element.append(" ", html("small", {}, `(${cell.mark})`));
  return element;
}
