// The table of servers, and warnings for the operator.

import { byId, html, setChildren } from "../../web/dom.js";
import {
  reachableServers,
  canCut,
  isOutOfSight,
  isSure,
  isUp,
  leaderId,
  serverIds,
  servers,
  stateOf,
  stateSeenByPeers,
} from "./cluster.js";

/** A slower disk noticeably slows down cp. */
const SLOW_DISK_MS = 50;
const FREE_DISK_MIN = 0.05;
const BEHIND_MAX = 10_000;

/** Whether the Content-Security-Policy has blocked a server that joined after the page loaded. */
let isPageStale = false;
document.addEventListener("securitypolicyviolation", () => {
  isPageStale = true;
});

/** Formats a number for the user's locale, or returns a dash if there is none. */
export const formatNumber = (value) => value?.toLocaleString() ?? "–";
const formatMillis = (value) =>
  value ? `${value.toLocaleString(undefined, { maximumSignificantDigits: 2 })} ms` : "–";

/** Returns how many log entries a server lacks, according to the leader. */
const entriesBehind = (id) => servers.get(leaderId())?.status?.nodes.find((member) => member.id === id)?.behind;

/** Returns why another server rejects this one, if any does. */
const rejectionOf = (id) =>
  reachableServers()
    .map((server) => server.status.nodes.find((member) => member.id === id)?.refused)
    .find(Boolean);

/** Returns how many more servers may fail, according to the leader if the browser reaches it. */
function describeTolerance() {
  const status = servers.get(leaderId())?.status ?? reachableServers()[0]?.status;
  const count = status?.failure_tolerance;
  if (count === undefined) return "";
  if (!status.quorum) return "cp has no quorum";
  return count === 0 ? "cp stops if one more fails" : `${count} more may fail without stopping cp`;
}

export function drawServers() {
  setChildren(byId("failure-tolerance"), describeTolerance());
  const rows = serverIds().map((id) => {
    const server = servers.get(id);
    const { status } = server;
    const names = [formatNumber(status?.cp?.names), formatNumber(status?.ap.names)];
    const cells = [
      server.name ?? "–",
      stateOf(server),
      { true: "sure", false: "unsure" }[isSure(server)] ?? "–",
      formatNumber(entriesBehind(id)),
      formatMillis(status?.disk?.sync_ms),
      ...names,
      server.url ?? "–",
    ];
    return html("tr", {}, html("th", { scope: "row" }, String(id)), ...cells.map((text) => html("td", {}, text)));
  });
  setChildren(byId("servers"), ...rows);
}

function warningsOf(id) {
  const server = servers.get(id);
  const disk = server.status?.disk;
  const isStalled = server.status?.nodes.find((member) => member.id === id)?.disk_stalled_ms;
  const slow = id === leaderId() ? ". This server is the leader, so every cp write waits for its disk" : "";
  // In a demonstration, the circle already shows this.
  const isSilent = !isUp(server) && !isOutOfSight(server) && !canCut();
  return [
    isSilent && `Server ${id} does not respond. Its peers see it as ${stateSeenByPeers(id)}.`,
    server.status?.suspended && `Server ${id} is not serving requests: ${server.status.suspended}.`,
    rejectionOf(id) && `Server ${id} is rejected: ${rejectionOf(id)}`,
    disk?.sync_ms >= SLOW_DISK_MS && `The disk of server ${id} takes ${formatMillis(disk.sync_ms)} for a write${slow}.`,
    isStalled && `The disk of server ${id} does not respond.`,
    disk && disk.free_bytes < disk.total_bytes * FREE_DISK_MIN && `The disk of server ${id} is nearly full.`,
    entriesBehind(id) > BEHIND_MAX && `Server ${id} is ${formatNumber(entriesBehind(id))} log entries behind.`,
  ];
}

function describeLink({ from, to, lost }) {
  return {
    everything: `Link ${Math.min(from, to)} ↔ ${Math.max(from, to)} loses everything: check the routes and firewalls.`,
    new_connections: `Link ${from} → ${to} loses new connections: check the firewalls, DNS and certificates.`,
    large_packets: `Link ${from} → ${to} loses large packets: check the MTU and the link's load.`,
  }[lost];
}

/** Returns a sentence for each broken link that some server reports among these servers. */
export function describeBrokenLinks(ids) {
  const links = reachableServers().flatMap(({ status }) => status.broken_links ?? []);
  return [...new Set(links.filter(({ from, to }) => ids.includes(from) && ids.includes(to)).map(describeLink))];
}

/** Returns a sentence for each problem. */
export function listWarnings() {
  const stale = isPageStale && "Reload this page to see the servers that have joined in the meantime.";
  return [...serverIds().flatMap(warningsOf), ...describeBrokenLinks(serverIds()), stale].filter(Boolean);
}
