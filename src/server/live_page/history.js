// The description of one name in cp: who holds it, who has held it, and why that ended.

import { byId, html } from "../../web/dom.js";
import { plural } from "../../web/format.js";
import { nthOwnerColour } from "../../web/timeline.js";
import { call } from "./api.js";
import { reachableServers, reachesMajority } from "./cluster.js";
import { drawParticipants, timeElement } from "./participants.js";

/** Shorter than the timeout of `call`, so that a server without a leader can say so. */
const HISTORY_TIMEOUT_MS = 1_000;
const HOW_ENDED = {
  unregistered: "it was deleted",
  lease_revoked: "its lease was revoked",
  lease_expired: "its lease was not renewed",
  replaced: "it was taken over",
};

/** The name whose history is shown. It is empty until the user has chosen one. */
let historyName = "";
/** The grants in the table, as JSON. Redrawing the same rows would undo a selection of text. */
let drawnGrants = "";

/** Describes the end of a grant in the words of `quorate history` (`src/cli/names/history.rs`). */
function describeEnd({ cause, reason, credential }) {
  const by = credential ? ` by ${credential}` : "";
  // A holder that has missed its deadline may still revoke its lease itself.
  if (cause === "expiry") return `expiry: ${HOW_ENDED.lease_expired}`;
  if (cause === "release") return reason === "replaced" ? `release${by}: handed over` : `release${by}`;
  return `${cause}${by}: ${HOW_ENDED[reason] ?? reason}`;
}

/** Returns a link that shows the history of a name, and moves the focus there. */
export function historyLink(name) {
  const link = html("a", { href: "#history", class: "open" }, name);
  link.addEventListener("click", () => chooseHistory(name));
  return link;
}

function chooseHistory(name) {
  historyName = name;
  byId("history-name").value = name;
  drawParticipants({});
  drawGrants([], name && `Loading ${name}…`);
  drawHistory();
}

/** Reloads the history. The read is linearizable, because a minority may not know the holder. */
export async function drawHistory() {
  const name = historyName;
  const reachable = reachableServers();
  const server = reachable.find(reachesMajority) ?? reachable[0];
  if (!name) return;

  const fail = (reason) => {
    drawParticipants({});
    drawGrants([], `${name} cannot be described: ${reason}`);
  };
  // The browser would remove these from the path, and request another route.
  if (name === "." || name === "..") return fail("that is not a valid name.");
  if (!server) return fail("no server responds.");

  const path = `/v1/cp/names/${encodeURIComponent(name)}/description?timeout_ms=${HISTORY_TIMEOUT_MS}`;
  const { ok, body } = await call(server.url, "GET", path);
  // The user may have chosen another name meanwhile.
  if (name !== historyName) return;
  if (!ok) return fail(body.detail ?? body.title);

  // Only the grants of names are in the history, and one that lingers has already ended.
  const current = body.holders
    .filter((holder) => holder.name && !holder.lingering)
    .map((holder) => ({ name: holder.name, owner: holder.owner, token: holder.token, registered_at: holder.since }));
  drawParticipants(body);
  drawGrants([...body.history, ...current], summarize(body));
}

function summarize({ name, holders, waiter_count: waiters, history, truncated, unreadable }) {
  const [first] = holders;
  let state = `has ${plural(holders.length, "holder")}`;
  if (!first) state = "is free";
  else if (holders.length === 1 && first.name === name)
    state = first.lingering ? `lingers after ${first.owner}` : `is held by ${first.owner}`;

  return [
    `${name} ${state}.`,
    waiters && `It has ${plural(waiters, "waiter")}.`,
    !history.length && "No grant of it with a lease is known to have ended.",
    truncated && "Each list ends after 1,000 items.",
    unreadable && `Your access token may not read ${unreadable.join(", ")}.`,
  ]
    .filter(Boolean)
    .join(" ");
}

/** Draws one row for each grant, oldest first. Only the current grant has no `ended_at`. */
function drawGrants(grants, summary) {
  // A screen reader announces each assignment, even of the same text.
  if (byId("history-summary").textContent !== summary) byId("history-summary").textContent = summary;
  byId("history-table").hidden = !grants.length;

  const json = JSON.stringify(grants);
  if (json !== drawnGrants) byId("grants").replaceChildren(...grants.map(grantRow));
  drawnGrants = json;
  placeGrantBars(grants);
}

function grantRow(grant) {
  const cells = [
    grant.name === historyName ? grant.owner : `${grant.owner} (${grant.name})`,
    grant.token,
    timeElement(grant.registered_at),
    grant.ended_at ? timeElement(grant.ended_at) : "now",
    grant.ended_at ? describeEnd(grant) : "still held",
    // The bar only repeats the two times, so it has no text.
    html("div", { class: "grant-bar" }),
  ];
  return html("tr", { "data-cause": grant.cause }, ...cells.map((cell) => html("td", {}, cell)));
}

/** Places the bars on one axis, from the first grant to the last end, or to the present. */
function placeGrantBars(grants) {
  // The times come from several clocks, so a grant may seem to end before it began.
  const spans = grants.map(({ registered_at, ended_at }) => {
    const from = Date.parse(registered_at);
    return { from, to: Math.max(from, ended_at ? Date.parse(ended_at) : Date.now()) };
  });
  const first = Math.min(...spans.map(({ from }) => from));
  const length = Math.max(1, ...spans.map(({ to }) => to - first));
  const owners = [...new Set(grants.map(({ owner }) => owner))];

  for (const [at, { style }] of byId("grants").querySelectorAll(".grant-bar").entries()) {
    const { from, to } = spans[at];
    style.marginLeft = `${((from - first) / length) * 100}%`;
    style.width = `${((to - from) / length) * 100}%`;
    style.setProperty("--owner", nthOwnerColour(owners.indexOf(grants[at].owner)));
  }
}

export function setUpHistory() {
  byId("history-form").addEventListener("submit", (event) => {
    event.preventDefault();
    chooseHistory(byId("history-name").value);
  });
}
