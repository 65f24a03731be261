// Buttons and parts of tables that several sections use.

import { html } from "../../../web/dom.js";
import { report } from "./data.js";

/** Keeps units on the line of their numbers. */
export const withNoBreakUnits = (text) => text.replace(/(\d) (%|s\b|ms\b)/g, "$1\u00a0$2");

export function actionButton(label, onClick) {
  const button = html("button", { type: "button" }, label);
  button.addEventListener("click", onClick);
  return button;
}

export function copyButton(text) {
  const button = actionButton("Copy", async () => {
    try {
      await navigator.clipboard.writeText(text);
      button.textContent = "Copied";
    } catch {
      // The browser offers no clipboard, or denies access. The reader can still select the text.
    }
  });
  return button;
}

/** Returns the head of a table with these column titles. */
export function tableHead(titles) {
  const cells = titles.map((title) => html("th", { scope: "col" }, title));
  return html("thead", {}, html("tr", {}, ...cells));
}

/** Returns the head of a table that has a column of row titles, and one for each system. */
export function systemsHead() {
  const cells = report.systems.map((system) =>
    html("th", { scope: "col" }, ...breakableAtHyphens(system.name)),
  );
  return html("thead", {}, html("tr", {}, html("td"), ...cells));
}

/** Returns a name as children between which a line may break: `cp-`, `<wbr>`, `stale`. */
function breakableAtHyphens(name) {
  const [first, ...others] = name.split(/(?<=-)/);
  return [first, ...others.flatMap((part) => [html("wbr"), part])];
}

export const notMeasuredCell = () =>
  html("td", {}, html("span", { class: "aside" }, "not measured"));
