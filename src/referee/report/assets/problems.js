// The section at the very top, which appears only if a system violated a guarantee that it claims.
//
// `report/diagnosis.rs` has reduced the violations of each system to a few *problems*, the most
// fundamental one first. The first problem is shown in full: the numbered requests of its shortest
// counterexample, and a timeline with the same numbers. The other problems are folded.

import { byId, html } from "../../../web/dom.js";
import { formatSeconds, plural } from "../../../web/format.js";
import { createTimeline } from "../../../web/timeline.js";
import { report } from "./data.js";
import { timelineData } from "./server_rows.js";

/** Minimum time shown around a counterexample. */
const MARGIN_MIN_MS = 20;
/** The same if the servers' views are drawn, which are sampled only a few times a second. */
const MARGIN_WITH_VIEWS_MS = 700;
/** Minimum distance between the numbers of two requests at one server, in pixels. */
const NUMBER_DISTANCE = 28;

export function showProblems() {
  const violators = report.systems.filter((system) => system.problems.length);
  if (!violators.length) return;

  const sentences = violators.map((system) => system.problems[0].sentence);
  document.title = `Quorate: ${sentences[0]}`;
  byId("problems").hidden = false;
  byId("problems").append(
    html("h1", {}, ...sentences.map((sentence) => html("span", {}, `${sentence} `))),
  );

  for (const system of violators) {
    const subject = violators.length > 1 ? `${system.name}: shortest` : "Shortest";
    showProblemsOf(system, `${subject} counterexample to “${system.problems[0].title}”`);
  }
}

function showProblemsOf(system, heading) {
  const [first, ...others] = system.problems;
  const picture = html("div", { class: "picture" });
  const article = html(
    "article",
    {},
    html("h2", {}, heading),
    ...problemParts(system, first, picture),
  );
  for (const problem of others) {
    const summary = html("summary", {}, `Also, ${problem.sentence}`);
    article.append(
      html("details", { class: "independent" }, summary, ...problemParts(system, problem)),
    );
  }
  byId("problems").append(article);

  // The timeline depends on the picture's width, which is known only now that it is on the page.
  const currentData = () => counterexampleTimeline(system, picture.clientWidth);
  const timeline = createTimeline(picture, currentData());
  window.addEventListener("resize", () => timeline.update(currentData()));
}

function problemParts(system, problem, picture = null) {
  return [
    requestList(problem.counterexample),
    html("p", {}, problem.counterexample.explanation),
    picture,
    foldedConsequences(system, problem),
  ];
}

function requestList({ requests, omitted }) {
  const list = html("ol", { class: "requests" }, ...requests.map(requestItem));
  if (omitted) {
    list.prepend(
      html("li", { class: "aside" }, `(${plural(omitted, "earlier request")} not shown)`),
    );
  }
  return list;
}

/** Returns the line of a request. The *culprit* is the request whose response cannot be right. */
function requestItem({ from_ms, to_ms, server, text, is_culprit }, index) {
  return html(
    "li",
    { class: is_culprit ? "wrong" : null },
    html("b", { class: "number" }, String(index + 1)),
    html("span", { class: "when" }, `${formatSeconds(from_ms, 3)} to ${formatSeconds(to_ms, 3)}`),
    html("span", {}, server),
    html("span", { class: "what" }, is_culprit ? `${text} ✗` : text),
  );
}

function foldedConsequences(system, { consequences }) {
  if (!consequences.length) return null;

  const guarantees = system.promises.filter(({ id }) => consequences.includes(id));
  const count = plural(guarantees.length, "other guarantee");
  const summary = `This also explains violations of ${count}`;
  const items = guarantees.map(({ title, detail }) => html("li", {}, `${title}: ${detail}`));
  return html(
    "details",
    { class: "consequences" },
    html("summary", {}, summary),
    html("ul", {}, ...items),
  );
}

/** Returns the timeline around a system's first counterexample, with its requests numbered. */
function counterexampleTimeline(system, width) {
  const { from_ms, to_ms, requests } = system.problems[0].counterexample;
  const nameRows = system.counterexample_rows;

  const first = Math.min(from_ms, ...requests.map((request) => request.from_ms));
  const last = Math.max(to_ms, ...requests.map((request) => request.to_ms));
  const margin = Math.max((last - first) / 3, nameRows ? MARGIN_WITH_VIEWS_MS : MARGIN_MIN_MS);
  const range = { from: Math.max(0, first - margin), to: last + margin };
  const data = timelineData(system, nameRows, range);

  const distanceMs = ((range.to - range.from) * NUMBER_DISTANCE) / width;
  for (const [index, request] of requests.entries()) {
    const row = data.rows.find(({ name }) => name === request.server);
    if (!row) continue;

    const kind = request.is_culprit ? "wrong" : "";
    const title = request.text;
    row.bars.push({ from: request.from_ms, to: request.to_ms, kind: `request ${kind}`, title });

    // A number moves to the right if it would cover an earlier one.
    const at = Math.max(request.from_ms, ...row.marks.map((mark) => mark.at + distanceMs));
    row.marks.push({ at, sign: String(index + 1), kind: `number ${kind}`, title });
  }

  const notes = [{ from: from_ms, to: to_ms, kind: "violation", text: "counterexample" }];
  return { ...data, notes, label: `The counterexample of ${system.name}, server by server` };
}
