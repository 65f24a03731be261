// The texts that guide the user: the status, what to try next, and each owner's response.

import { byId, html, setChildren } from "../../web/dom.js";
import { plural } from "../../web/format.js";
import {
  reachableServers,
  canCut,
  findSides,
  formatServers,
  hearsTooFew,
  isCut,
  isOutOfSight,
  isSure,
  isUp,
  leaderId,
  reachesMajority,
  serverIds,
  serverPairs,
  servers,
  serversAwaitingConsent,
  stateOf,
} from "./cluster.js";
import { MODES, NAME, contenders, episode, ownerTag, ownersShown, shownEntries } from "./owners.js";
import { listWarnings } from "./server_table.js";

/** What each mode does. Shown until somebody asks for the name. */
const MODE_SUMMARIES = {
  cp: "A request succeeds only if a majority of the servers agrees.",
  ap: "Each server responds on its own, and updates the others afterwards.",
};

/** Turns each part of a text that is in backticks into a `code` element. */
const withCode = (text) => text.split("`").map((part, at) => (at % 2 ? html("code", {}, part) : part));
/** Returns the children for a text, or for a list of texts and elements. */
const childrenOf = (...parts) =>
  parts.flat(Infinity).flatMap((part) => (typeof part === "string" ? withCode(part) : part));
/** Returns "a", "a and b", or "a, b and c", as a list of these items and the words between them. */
const listOf = (items) => items.flatMap((item, at) => [at ? (at === items.length - 1 ? " and " : ", ") : "", item]);
export const capitalize = (text) => text[0].toUpperCase() + text.slice(1);

/** Returns a sign and a text for the response that one contender got in one mode. */
function describeResponse(contender, mode) {
  const response = contender[mode];
  const owner = ownerTag(contender.owner);
  const asked = [owner, ` asked server ${contender.at}: `];
  if (!response) return ["…", asked, "waiting for the response"];
  if (mode === "ap" && (contender.isLoser || contender.lost)) return ["✗", owner, describeLoss(contender)];
  if (response.ok) return ["✓", asked, "granted"];
  const { outcome, current } = response.body;
  if (outcome === "unknown") return ["?", asked, `outcome unknown, it may have been applied. ${response.body.title}`];
  const reason = current ? [ownerTag(current.owner), " already owned it."] : response.body.title;
  return ["✗", asked, "rejected, not applied. ", reason];
}

/** The watch event usually arrives first. `lost` is the conflict record from a keep-alive. */
function describeLoss({ lost }) {
  if (!lost) return " lost the name. The client was notified.";
  return [" lost the name to ", ownerTag(lost.winner.owner), ". The client was notified, and the conflict was recorded."];
}

export function drawResponses() {
  for (const mode of MODES) {
    const lines = contenders.map((contender) => {
      const [sign, ...parts] = describeResponse(contender, mode);
      const text = html("span", {}, ...childrenOf(parts));
      return html("li", { "data-sign": sign }, html("span", { class: "sign" }, sign), text);
    });
    setChildren(
      byId(`${mode}-answers`),
      ...(lines.length ? lines : [html("li", { class: "soft" }, MODE_SUMMARIES[mode])]),
    );
  }
}

/**
 * Returns the status, a hint on what to try next, and the id of the button for that. Each sentence
 * comes from what the servers show now, and never from what the demonstration usually leads to.
 */
function describeCluster() {
  const off = serverIds().filter((id) => !isUp(servers.get(id)));
  const leader = leaderId();
  const leads = leader ? `Server ${leader} is the leader.` : "There is no leader.";
  if (!reachableServers().length) return ["No server responds.", "This page updates as soon as one does."];
  const all = plural(servers.size, "server");
  const unseen = off.filter((id) => isOutOfSight(servers.get(id)));
  if (unseen.length) {
    const lost = off.length - unseen.length;
    const status = lost ? `${lost} of ${all} cannot be reached.` : `${all}, and all of them are alive.`;
    return [`${status} ${leads}`, describeUnseen(unseen)];
  }
  if (!canCut()) {
    const health = servers.size > 1 ? "all of them respond" : "it responds";
    return [off.length ? `${off.length} of ${all} cannot be reached. ${leads}` : `${all}, and ${health}. ${leads}`, ""];
  }
  if (servers.size < 2) return ["A single server has no links to cut.", "Start more: `quorate dev --nodes 5`"];
  if (findSides().length > 1) return describePartition();
  if (ownersShown("ap").length > 1) return [[describeAp(`\`${NAME}\``), " The servers have yet to agree on one."], ""];
  if (off.length) return describeOff(off, leads);
  const links = serverPairs().filter((pair) => isCut(...pair)).length;
  if (links) {
    const modes = "In ap, other servers relay the changes. In cp, a server needs a direct link to the leader.";
    return [`${plural(links, "link")} cut. ${modes}`, "Cut more links, or drag a line across the circle.", "cut"];
  }
  if (episode.conflict) return describeResolution(episode.conflict.winner, leader);
  const hint = "Partition the network: press the button, or drag a line across the circle.";
  return [`${all}, and no link is cut. ${leads}`, hint, "cut"];
}

/** Says why each of these servers does not respond, and how to get it back. */
function describeOff(off, leads) {
  const inState = (state) => off.filter((id) => stateOf(servers.get(id)) === state);
  const [killed, paused] = [inState("killed"), inState("paused")];
  const silent = off.filter((id) => !killed.includes(id) && !paused.includes(id));
  const say = (nodes, one, many) =>
    nodes.length ? `${capitalize(formatServers(nodes))} ${nodes.length > 1 ? many : one}. ` : "";
  const status = [
    say(killed, "was killed", "were killed"),
    say(paused, "is paused", "are paused"),
    say(silent, "does not respond", "do not respond"),
    leads,
  ];
  const [nodes, button] = killed.length ? [killed, "Restart"] : [paused, "Resume"];
  return [status, nodes.length ? `Choose ${formatServers(nodes)} in the circle, and press "${button}".` : ""];
}

/** Says why the page knows these servers only from their peers. */
function describeUnseen(unseen) {
  const unreached = unseen.filter((id) => !serversAwaitingConsent().includes(servers.get(id)));
  if (!unreached.length) return "";
  return (
    `Your browser cannot reach ${formatServers(unreached)}, so this page shows what the others report. ` +
    "To see more, start each server with an `--advertise-http` that your browser can reach, and with this page's address as `--allow-origin`."
  );
}

function describePartition() {
  const hasTwoOwners = ownersShown("ap").length > 1;
  if (contenders.some((contender) => !contender.cp || !contender.ap)) {
    return [[listOf(contenders.map(({ owner }) => ownerTag(owner))), ` are registering \`${NAME}\`.`], ""];
  }
  if (!contenders.length && !hasTwoOwners) {
    const status = `${capitalize(formatServers(findSides()[0]))} can no longer reach the others.`;
    return [status, `Now register the name \`${NAME}\` on both sides.`, "register"];
  }
  const cp = describeCp();
  const status = [cp.text, html("br"), describeAp(cp.namesIt ? "it" : `\`${NAME}\``)];
  return [status, hasTwoOwners ? "Heal the partition, and see who loses." : "Heal the partition.", "heal"];
}

/** Says who owns the name in cp, according to the leader. Other servers may lag. */
function describeCp() {
  if (!reachableServers().some(reachesMajority)) return { text: "In cp, no server reaches a majority. " };
  const leader = leaderId();
  if (!leader) return { text: "In cp, there is no leader yet. " };
  if (!shownEntries.has(`cp ${leader}`)) return { text: "" };
  const entry = shownEntries.get(`cp ${leader}`);
  const owner = entry ? ["one owner: ", ownerTag(entry.owner)] : "no owner";
  return { text: [`In cp, \`${NAME}\` has `, owner, ". "], namesIt: true };
}

/** Says which owners the servers show in ap. `subject` is the name, or a word for it. */
function describeAp(subject) {
  const owners = ownersShown("ap").sort();
  if (!owners.length) return `In ap, no running server shows an owner of ${subject}.`;
  const count = ["one owner", "two owners"][owners.length - 1] ?? `${owners.length} owners`;
  return [`In ap, ${subject} has ${count}: `, listOf(owners.map(ownerTag)), "."];
}

function describeResolution(winner, leader) {
  const loser = contenders.find((contender) => contender.isLoser);
  const notice = loser ? [", and ", ownerTag(loser.owner), " was notified of the loss"] : "";
  const ap = ["In ap, ", ownerTag(winner), ` has won \`${NAME}\``, notice];
  const hint =
    leader && servers.size > 2
      ? `Try again: drag a line that leaves the leader, server ${leader}, in the minority.`
      : "Try again?";
  return [[ap, ". In cp there was no conflict to resolve."], hint, "cut"];
}

/** Says which servers are unsure in ap, why, and what follows from it. */
function describeUnsure() {
  const unsure = serverIds().filter((id) => isSure(servers.get(id)) === false);
  if (!unsure.length) return "";
  const isolated = unsure.filter((id) => hearsTooFew(servers.get(id)));
  const waiting = unsure.filter((id) => !isolated.includes(id));
  const say = (nodes, why) =>
    nodes.length ? `${capitalize(formatServers(nodes))} ${nodes.length > 1 ? "are" : "is"} unsure in ap, ${why}. ` : "";
  return [
    say(isolated, "with at most half of the servers reachable"),
    say(waiting, "as is normal for 10 s after a start, pause or partition"),
    "An unsure server responds, but may be missing live services, so it gives Prometheus no list.",
  ].join("");
}

/** Draws the status, the hint, the warnings and the three buttons. */
export function drawGuide(busyIds) {
  const [status, hint, step] = describeCluster();
  setChildren(byId("status"), ...childrenOf(status));
  setChildren(byId("hint"), ...childrenOf(hint));
  setChildren(byId("unsure"), describeUnsure());
  setChildren(byId("warnings"), ...listWarnings().map((text) => html("li", {}, text)));
  const isWhole = !serverPairs().some((pair) => isCut(...pair));
  const disabled = { cut: findSides().length > 1 || servers.size < 2, register: servers.size < 2, heal: isWhole };
  for (const [id, isDisabled] of Object.entries(disabled)) {
    byId(id).classList.toggle("primary", id === step);
    byId(id).setAttribute("aria-disabled", String(isDisabled || busyIds.has(id)));
  }
}
