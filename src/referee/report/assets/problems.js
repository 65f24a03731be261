// What went wrong in each system that violated a guarantee, with the shortest counterexample.

import { byId, html } from "../../../web/dom.js";
import { formatSeconds, plural } from "../../../web/format.js";
import { createTimeline } from "../../../web/timeline.js";
import { report } from "./data.js";
import { timelineData } from "./first_screen.js";

/** Minimum time shown around a counterexample, in milliseconds. */
const MARGIN_MIN_MS = 20;
/** The same if the servers' views are drawn, which are sampled only a few times a second. */
const MARGIN_WITH_VIEWS_MS = 700;
/** Minimum distance between the numbers of two requests at one server, in pixels. */
const NUMBER_DISTANCE = 28;

function requestList({ requests, omitted }) {
  const items = requests.map((request, at) =>
    html(
      "li",
      { class: request.is_culprit ? "wrong" : null },
      html("b", { class: "number" }, String(at + 1)),
      html("span", { class: "when" }, `${formatSeconds(request.from_ms, 3)} to ${formatSeconds(request.to_ms, 3)}`),
      html("span", {}, request.server),
      html("span", { class: "what" }, request.is_culprit ? `${request.text} ✗` : request.text),
    ),
  );
  const more = omitted ? html("li", { class: "aside" }, `(${plural(omitted, "earlier request")} not shown)`) : null;
  return html("ol", { class: "requests" }, more, ...items);
}

/** Returns the timeline around a system's first counterexample, with its requests numbered. */
function markedTimeline(system, width) {
  const { from_ms, to_ms, requests } = system.problems[0].counterexample;
  const first = Math.min(from_ms, ...requests.map((request) => request.from_ms));
  const last = Math.max(to_ms, ...requests.map((request) => request.to_ms));
  const nameRows = system.counterexample_rows;
  const margin = Math.max((last - first) / 3, nameRows ? MARGIN_WITH_VIEWS_MS : MARGIN_MIN_MS);
  const range = { from: Math.max(0, first - margin), to: last + margin };
  const data = timelineData(system, nameRows, range);

  const distance = ((range.to - range.from) * NUMBER_DISTANCE) / width;
  for (const [nth, request] of requests.entries()) {
    const row = data.rows.find(({ name }) => name === request.server);
    if (!row) continue;
    const kind = request.is_culprit ? "wrong" : "";
    const at = Math.max(request.from_ms, ...row.marks.map((mark) => mark.at + distance));
    row.bars.push({ from: request.from_ms, to: request.to_ms, kind: `request ${kind}`, title: request.text });
    row.marks.push({ at, sign: String(nth + 1), kind: `number ${kind}`, title: request.text });
  }
  const notes = [{ from: from_ms, to: to_ms, kind: "violation", text: "counterexample" }];
  return { ...data, notes, label: `The counterexample of ${system.name}, server by server` };
}

function foldedConsequences(system, { consequences }) {
  if (!consequences.length) return null;
  const promises = system.promises.filter(({ id }) => consequences.includes(id));
  return html(
    "details",
    { class: "consequences" },
    html("summary", {}, `This also explains violations of ${plural(promises.length, "other guarantee")}`),
    html("ul", {}, ...promises.map(({ title, detail }) => html("li", {}, `${title}: ${detail}`))),
  );
}

function problemParts(system, problem, picture) {
  return [
    requestList(problem.counterexample),
    html("p", {}, problem.counterexample.explanation),
    picture,
    foldedConsequences(system, problem),
  ];
}

export function showProblems() {
  const violators = report.systems.filter((system) => system.problems.length);
  if (!violators.length) return;
  const sentences = violators.map((system) => system.problems[0].sentence);
  document.title = `Quorate: ${sentences[0]}`;
  byId("problems").hidden = false;
  byId("problems").append(html("h1", {}, ...sentences.map((sentence) => html("span", {}, `${sentence} `))));

  for (const system of violators) {
    const [first, ...others] = system.problems;
    const picture = html("div", { class: "picture" });
    const whose = violators.length > 1 ? `${system.name}: shortest` : "Shortest";
    const independent = others.map((problem) =>
      html(
        "details",
        { class: "independent" },
        html("summary", {}, `Also, ${problem.sentence}`),
        ...problemParts(system, problem, null),
      ),
    );
    const heading = html("h2", {}, `${whose} counterexample to “${first.title}”`);
    byId("problems").append(html("article", {}, heading, ...problemParts(system, first, picture), ...independent));

    const data = () => markedTimeline(system, picture.clientWidth);
    const drawn = createTimeline(picture, data());
    window.addEventListener("resize", () => drawn.update(data()));
  }
}
