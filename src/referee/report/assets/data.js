// The page's data, which `report/page.rs` defines, and the state that several sections share.

import { byId } from "../../../web/dom.js";

export const report = JSON.parse(byId("data").textContent);

/** What the charts show: a time range in milliseconds, and the names of the hidden systems. */
export const chartView = { from: 0, to: report.end, hidden: new Set() };

/** With more systems than this side by side, everything is smaller. */
const ROOMY_SYSTEMS_MAX = 4;
export const isCompact = report.systems.length + report.skipped.length > ROOMY_SYSTEMS_MAX;

/** The label of each request outcome, by its name in the report's data. */
export const OUTCOME_LABELS = { answered: "served", refused: "rejected", unknown: "unknown", no_answer: "no response" };

export const isTeachingModel = (system) => system.facts.some((fact) => fact.kind === "model");

export const faultEnd = (fault) => fault.to_ms ?? report.end;
export const feltFaults = (system) => system.faults.filter((fault) => fault.state !== "skipped");

export const serverName = (system, id) => system.server_names[system.nodes.indexOf(id)] ?? "a server";
/** Returns a server's name for lists and narrow columns: `1`, or `n0`. */
const shortServerName = (system, id) => serverName(system, id).replace(/^server /, "");

export function serverList(system, ids) {
  if (ids.length === 1) return serverName(system, ids[0]);
  return `servers ${ids.map((id) => shortServerName(system, id)).join(", ")}`;
}

/** Returns the sides of a partition, such as `1 2 | 3 4 5`, or nothing if they overlap. */
export const sidesOf = (fault, system) =>
  fault.sides.map((side) => side.map((id) => shortServerName(system, id)).join(" ")).join(" | ");

export function faultTitle(system, fault) {
  const state = fault.state === "installed" ? "" : ` (${fault.state})`;
  const nodeList = fault.nodes.length ? ` ${serverList(system, fault.nodes)}` : "";
  return `${fault.kind}${nodeList}${state}`;
}
