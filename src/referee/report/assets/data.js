// The page's data, which `report/page.rs` defines, and the state that several sections share.

import { byId } from "../../../web/dom.js";

export const report = JSON.parse(byId("data").textContent);

/** What the charts show: a time range in milliseconds, and the names of the hidden systems. */
export const chartView = { from: 0, to: report.end, hidden: new Set() };

/** With more systems than this side by side, everything is smaller. */
const ROOMY_SYSTEMS_MAX = 4;
export const isCompact = report.systems.length + report.skipped.length > ROOMY_SYSTEMS_MAX;

export const isTeachingModel = (system) => system.facts.some((fact) => fact.what === "teaching model");

/** Returns whether a cut leaves a node without a majority. */
export function isMinority(fault, nodes, of) {
  const blocked = (peer) => fault.cut.some(([a, b]) => (a === of && b === peer) || (a === peer && b === of));
  return fault.cut.length > 0 && nodes.filter((peer) => peer === of || !blocked(peer)).length * 2 <= nodes.length;
}

export function faultTitle(fault) {
  const state = fault.state === "installed" ? "" : ` (${fault.state})`;
  const nodeList = fault.nodes.length ? ` node ${fault.nodes.join(", ")}` : "";
  return `${fault.kind}${nodeList}${state}`;
}
