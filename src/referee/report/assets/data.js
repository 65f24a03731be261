// The page's data, the state that several sections share, and helpers that read the data.
//
// `report/page.rs` defines the data. It has one `system` for each run, and all times are in
// milliseconds since that run began. Some fields have older names: a "promise" is a guarantee, a
// "call" is a request, and the "cut" of a fault lists the links that its partition cut.

import { byId } from "../../../web/dom.js";

export const report = JSON.parse(byId("data").textContent);

/** The time range that the charts show, and the names of the systems that they hide. */
export const chartView = { from: 0, to: report.end, hidden: new Set() };

/** With more systems than this side by side, everything is smaller. */
const ROOMY_SYSTEMS_MAX = 4;
export const isCompact = report.systems.length + report.skipped.length > ROOMY_SYSTEMS_MAX;

/** The label of each request outcome, by its name in the report's data. */
export const OUTCOME_LABELS = {
  answered: "served",
  refused: "rejected",
  unknown: "unknown",
  no_answer: "no response",
};

export const isTeachingModel = (system) => system.facts.some((fact) => fact.kind === "model");

// Servers

export const serverName = (system, id) =>
  system.server_names[system.nodes.indexOf(id)] ?? "a server";

/** Returns a server's name for lists and narrow columns: `1`, or `n0`. */
export const shortServerName = (system, id) => serverName(system, id).replace(/^server /, "");

export function serverList(system, ids) {
  if (ids.length === 1) return serverName(system, ids[0]);
  return `servers ${ids.map((id) => shortServerName(system, id)).join(", ")}`;
}

// Faults

/** Returns the faults that took effect, or may have. */
export const feltFaults = (system) => system.faults.filter((fault) => fault.state !== "skipped");

export const partitionsOf = (system) => feltFaults(system).filter((fault) => fault.cut.length);

export const faultEnd = (fault) => fault.to_ms ?? report.end;

export const isActiveAt = (fault, time) => fault.from_ms <= time && time <= faultEnd(fault);

/** Returns the sides of a partition, such as `1 2 | 3 4 5`, or "" if all servers stay connected. */
export function sidesOf(system, fault) {
  const describeSide = (side) => side.map((id) => shortServerName(system, id)).join(" ");
  return fault.sides.map(describeSide).join(" | ");
}

/** Returns a remark such as " (skipped)", or "" if the fault is known to have taken effect. */
export const stateRemark = (fault) => (fault.state === "installed" ? "" : ` (${fault.state})`);

export function faultTitle(system, fault) {
  const servers = fault.nodes.length ? ` ${serverList(system, fault.nodes)}` : "";
  return `${fault.kind}${servers}${stateRemark(fault)}`;
}
