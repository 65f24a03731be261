// Table of promises and figures, and a paragraph on each system.

import { byId, html } from "../../../web/dom.js";
import { plural } from "../../../web/format.js";
import { isCompact, isTeachingModel, report } from "./data.js";
import { filterAnomalies } from "./anomalies.js";

const MARKS = { holds: "✓", violated: "✗", unknown: "?" };
const VERDICT_TEXTS = { holds: "kept", violated: "broken", unknown: "cannot tell" };

/** Shows how many promises each system kept. This is visible while the section is closed. */
export function showKeptCounts() {
  const kept = (name, verdict, text) =>
    html(
      "span",
      { class: `kept ${verdict}`, "data-system": name, "data-verdict": verdict },
      html("b", {}, name),
      ` ${text}`,
    );
  byId("kept").append(
    ...report.systems.map((system) => kept(system.name, system.verdict, system.kept)),
    ...report.skipped.map((system) => kept(system.system, "skipped", "not run")),
  );
  if (isCompact) document.documentElement.classList.add("compact");
}

export function showSystemCards() {
  report.systems.forEach((system, at) => {
    const title = html("h3", {}, system.name, html("small", {}, `${MARKS[system.verdict]} ${system.headline}`));
    const kind = isTeachingModel(system) ? "A teaching model" : "A third-party system";
    const note = system.decides
      ? null
      : html("p", { class: "note" }, `${kind}: its verdict is shown and decides nothing.`);
    const found = system.anomalies.list.length;
    const more = found ? html("button", { type: "button" }, `${plural(found, "anomaly", "anomalies")} below`) : null;
    more?.addEventListener("click", () => filterAnomalies(system.name, ""));
    byId("verdicts").append(
      html(
        "article",
        { class: `card ${system.verdict}`, id: `card-${at}` },
        title,
        html("p", {}, system.summary),
        note,
        more,
      ),
    );
  });
  for (const skipped of report.skipped) {
    byId("verdicts").append(
      html(
        "article",
        { class: "card grey" },
        html("h3", {}, skipped.system, html("small", {}, "– not run")),
        html("p", {}, skipped.why),
      ),
    );
  }
}

/** Describes in words whether a promise was kept. */
function describePromise({ promised, tested, verdict }) {
  if (promised) return tested ? VERDICT_TEXTS[verdict] : "promised, not tested in this run";
  return { holds: "holds, not promised", violated: "does not hold, not promised", unknown: "not promised" }[verdict];
}

/** Shows the details that do not fit into a cell. */
function showDetail(title, system, promise) {
  const panel = byId("detail");
  const lines = promise.evidence.map((line) => html("li", {}, line));
  const anomaliesButton = html("button", { type: "button" }, `Anomalies of ${system.name}`);
  anomaliesButton.addEventListener("click", () => filterAnomalies(system.name, ""));
  const close = html("button", { type: "button" }, "Close");
  close.addEventListener("click", () => {
    panel.hidden = true;
  });
  panel.replaceChildren(
    html("h3", {}, `${system.name}: ${title}`),
    html("p", {}, html("b", {}, describePromise(promise)), `: ${promise.detail}`),
    lines.length ? html("ul", {}, ...lines) : "",
    system.anomalies.list.length ? anomaliesButton : "",
    close,
  );
  panel.hidden = false;
  panel.scrollIntoView({ block: "nearest" });
}

function promiseCell(title, system, promise) {
  if (!promise)
    return html("td", { class: "grey" }, html("span", { class: "aside" }, isCompact ? "" : "not applicable"));
  const isJudged = promise.promised && promise.tested;
  const className = isJudged ? promise.verdict : "plain";
  const sign = isJudged
    ? MARKS[promise.verdict]
    : promise.promised
      ? "–"
      : { holds: "○", violated: "●", unknown: "–" }[promise.verdict];
  const label = describePromise(promise);
  const attributes = {
    "data-system": system.name,
    "data-promise": promise.id,
    "data-verdict": promise.verdict,
    "data-promised": String(promise.promised),
  };
  if (isCompact) {
    const button = html(
      "button",
      {
        type: "button",
        class: `mark ${className}`,
        title: promise.detail,
        "aria-label": `${system.name}: ${title}: ${label}`,
      },
      sign,
    );
    button.addEventListener("click", () => showDetail(title, system, promise));
    return html("td", attributes, button);
  }
  const mark = html("span", { class: `mark ${className}`, role: "img", "aria-label": label }, sign);
  const plain = isJudged ? null : html("span", { class: "aside" }, ` (${label})`);
  const shown = promise.evidence.length
    ? html(
        "details",
        {},
        html("summary", {}, `evidence (${promise.evidence.length})`),
        ...promise.evidence.map((line) => html("div", {}, line)),
      )
    : null;
  return html("td", attributes, mark, ` ${promise.detail}`, plain, shown);
}

export function showPromiseTable() {
  const skippedCells = () => report.skipped.map(() => html("td", { class: "grey skipped" }));
  // Names break at their hyphens, not inside a word.
  const breakable = (name) => name.split(/(?<=-)/).flatMap((part, at) => (at ? [html("wbr"), part] : [part]));
  const title = (name) => html("th", { scope: "col" }, html("span", {}, ...breakable(name)));
  const head = html(
    "tr",
    {},
    html("th", { scope: "col" }, "Promise"),
    ...report.systems.map((system) => title(system.name)),
    ...report.skipped.map((system) =>
      html(
        "th",
        { scope: "col", class: "aside skipped", title: system.why },
        html("span", {}, ...breakable(system.system)),
      ),
    ),
  );
  const promises = report.rows.map(([id, title]) =>
    html(
      "tr",
      {},
      html("th", { scope: "row" }, title),
      ...report.systems.map((system) =>
        promiseCell(
          title,
          system,
          system.promises.find((p) => p.id === id),
        ),
      ),
      ...skippedCells(),
    ),
  );
  const figures = report.figures.map(({ title, values }) =>
    html(
      "tr",
      {},
      html("th", { scope: "row" }, title),
      ...values.map((value) => (value === null ? html("td", { class: "grey" }) : html("td", {}, value))),
      ...skippedCells(),
    ),
  );
  byId("promises").style.setProperty("--systems", report.systems.length);
  byId("promises").append(
    html("thead", {}, head),
    html("tbody", {}, ...promises),
    html("tbody", { class: "figures" }, ...figures),
  );
}
