// The holders, waiters and workers in the description of a lock, a semaphore or a pool.

import { byId, html, setChildren } from "../../web/dom.js";
import { formatSeconds } from "../../web/format.js";

/** Returns an element that shows a time in the user's zone. */
export const timeElement = (text) => html("time", { datetime: text, title: text }, new Date(text).toLocaleString());

/** Says whether a lease still counts. `lease` is an item of a list, or a participant's details. */
export function leaseState({ yielded, lingers_ms: lingersMs }) {
  if (lingersMs !== undefined) return `ended, lingers for ${formatSeconds(lingersMs, 0)}`;
  return yielded ? "asked to yield" : "live";
}

function leaseText({ lease, lease_details: details, lingering }) {
  if (!details) return lingering ? `${lease}: ended, lingers` : lease;
  const creator = details.credential ? ` of ${details.credential}` : "";
  const left = details.expires_in_ms === null ? "" : `, expires in ${formatSeconds(details.expires_in_ms, 0)}`;
  return `${lease}${creator}: ${leaseState(details)}${left}`;
}

/** Draws one row for each participant. The waiters are in the order of their queues. */
export function drawParticipants({ holders = [], waiters = [], workers = [] }) {
  const row = (role) => (participant) => {
    const cells = [
      participant.lingering ? "lingers" : role,
      participant.name ?? participant.group,
      participant.owner,
      participant.token,
      formatSeconds(participant.elapsed_ms, 0),
      participant.changed_at ? timeElement(participant.changed_at) : "unknown",
      leaseText(participant),
      participant.meta_omitted ? "too large to show" : JSON.stringify(participant.meta),
    ];
    return html("tr", {}, ...cells.map((cell) => html("td", {}, cell)));
  };
  const rows = [...holders.map(row("holds")), ...waiters.map(row("waits")), ...workers.map(row("worker"))];
  byId("participant-table").hidden = !rows.length;
  setChildren(byId("participants"), ...rows);
}
