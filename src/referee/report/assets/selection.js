// The reader's choices for the ownership timelines, and the data of the chosen name.

import { report } from "./data.js";

/**
 * The name whose owners are shown (null if the runs have no names), the time range, and whether
 * requests and clients are shown too.
 */
export const selection = { name: null, from: 0, to: report.end, detailed: false };

/** Returns a system's `NameRows` (`report/name_rows.rs`) for the chosen name, if it has any. */
export const nameRowsOf = (system) => system.names.find((rows) => rows.name === selection.name);

export const ownersOf = (system) => nameRowsOf(system)?.owners.map((row) => row.owner) ?? [];

/**
 * Returns the client behind an owner. If `bob` gets no response, it retries as `bob-2`, and both
 * should have one colour. `worker-7` stays as it is, because no owner is called `worker`.
 */
export function clientOf(owner) {
  const withoutNumber = owner.replace(/-\d+$/, "");
  const isRetry = report.systems.some((system) => ownersOf(system).includes(withoutNumber));
  return isRetry ? withoutNumber : owner;
}
