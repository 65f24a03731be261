// The texts that guide the user: the status, what to try next, and the answer that each owner got.

import { byId, html, setChildren } from "../../web/dom.js";
import { plural } from "../../web/format.js";
import {
  answeringServers,
  canCut,
  findSides,
  formatServers,
  isCut,
  isOutOfSight,
  isUp,
  leaderId,
  serverIds,
  serverPairs,
  servers,
  serversAwaitingConsent,
} from "./cluster.js";
import { MODES, NAME, contenders, currentBar, episode, isOngoing } from "./owners.js";
import { listWarnings } from "./server_table.js";

/** What each mode does. Shown until somebody asks for the name. */
const MODE_SUMMARIES = {
  cp: "A server answers when a majority of all servers agrees.",
  ap: "Every server answers by itself, and updates the others afterwards.",
};

/** Turns each part of a text that is in backticks into a `code` element. */
const withCode = (text) => text.split("`").map((part, at) => (at % 2 ? html("code", {}, part) : part));
export const capitalize = (text) => text[0].toUpperCase() + text.slice(1);

/** Returns a sign and a text for the answer that one contender got in one mode. */
function describeAnswer(contender, mode) {
  const answer = contender[mode];
  const owner = html("b", {}, contender.owner);
  const asked = [owner, ` asked server ${contender.at}: `];
  if (!answer) return ["…", ...asked, "waiting for the answer"];
  if (mode === "ap" && contender.isLoser) return ["✗", owner, ...withCode(describeLoss(contender))];
  if (answer.ok) return ["✓", ...asked, "granted"];
  const { title, outcome, current } = answer.body;
  if (outcome === "unknown") {
    return ["?", ...asked, "unknown. No majority answered in time; it may or may not have been applied."];
  }
  return ["✗", ...asked, "refused, not applied. ", current ? `It is ${current.owner}'s.` : title];
}

function describeLoss({ lost }) {
  const notice = "It was notified by the event `ended` with the reason `conflict`";
  if (!lost) return ` has lost it. ${notice}.`;
  return ` has lost it to ${lost.winner.owner}. ${notice}, \`lost\` in its next keep-alive, and a conflict record.`;
}

export function drawAnswers() {
  for (const mode of MODES) {
    const lines = contenders.map((contender) => {
      const [sign, ...parts] = describeAnswer(contender, mode);
      return html("li", { "data-sign": sign }, html("span", { class: "sign" }, sign), html("span", {}, ...parts));
    });
    setChildren(
      byId(`${mode}-answers`),
      ...(lines.length ? lines : [html("li", { class: "soft" }, MODE_SUMMARIES[mode])]),
    );
  }
}

/** Returns the status, a hint on what to try next, and the id of the button for that. */
function describeCluster() {
  const off = serverIds().filter((id) => !isUp(servers.get(id)));
  const leader = leaderId();
  const leads = leader ? `Server ${leader} leads.` : "No server leads.";
  if (!answeringServers().length) return ["No server answers.", "This page continues as soon as one does."];
  const all = plural(servers.size, "server");
  const unseen = off.filter((id) => isOutOfSight(servers.get(id)));
  if (unseen.length) {
    const lost = off.length - unseen.length;
    const status = lost ? `${lost} of ${all} cannot be reached.` : `${all}, and all of them are alive.`;
    return [`${status} ${leads}`, describeUnseen(unseen)];
  }
  if (!canCut()) {
    return [
      off.length ? `${off.length} of ${all} cannot be reached. ${leads}` : `${all}, and all of them answer. ${leads}`,
      "",
    ];
  }
  if (servers.size < 2) return ["One server alone has no links to cut.", "Start more: `quorate dev --nodes 5`"];
  if (findSides().length > 1) return describePartition();
  if (isOngoing(episode.twoOwners.ap)) {
    return ["The servers reach each other again, and compare what they have granted.", ""];
  }
  if (off.length) {
    const [are, them] = off.length > 1 ? ["are", "them"] : ["is", "it"];
    return [
      `${capitalize(formatServers(off))} ${are} off. ${leads}`,
      `Choose ${them} in the circle, and press "Start again".`,
    ];
  }
  const links = serverPairs().filter((pair) => isCut(...pair)).length;
  if (links) {
    const status = `${plural(links, "link")} cut, and still one cluster: the other servers pass everything on.`;
    return [status, "Cut more links, or drag a line across the circle.", "cut"];
  }
  const winner = episode.twoOwners.ap.at(-1)?.winner;
  if (winner) return describeResolution(winner, leader);
  const hint = "Cut the cluster in two: press the button, or drag a line across the circle.";
  return [`${servers.size} servers, and all of them reach each other. ${leads}`, hint, "cut"];
}

/** Says why the page knows these servers only from their peers. */
function describeUnseen(unseen) {
  const unreached = unseen.filter((id) => !serversAwaitingConsent().includes(servers.get(id)));
  if (!unreached.length) return "";
  return (
    `Your browser cannot reach ${formatServers(unreached)}, so this page shows what the others report. ` +
    "For more, give each server an `--advertise-http` that your browser reaches, and this page's address as `--allow-origin`."
  );
}

function describePartition() {
  const hasTwoOwners = isOngoing(episode.twoOwners.ap);
  if (contenders.some((contender) => !contender.cp || !contender.ap))
    return [`Both sides ask for the name \`${NAME}\`.`, ""];
  if (!contenders.length && !hasTwoOwners) {
    const status = `${capitalize(formatServers(findSides()[0]))} can no longer reach the others.`;
    return [status, `Now let somebody on each side ask for the name \`${NAME}\`.`, "register"];
  }
  const inCp = new Set([...servers.values()].map((server) => currentBar("cp", server).owner).filter(Boolean));
  const granted = inCp.size ? `${[...inCp].join(" and ")} alone` : "nobody: no side has a majority";
  const cp = inCp.size || contenders.length ? `cp has granted \`${NAME}\` to ${granted}. ` : "";
  const ap = hasTwoOwners ? `In ap ${cp ? "it" : `\`${NAME}\``} has two owners, and neither knows of the other.` : "";
  return [cp + ap, hasTwoOwners ? "Heal the cut, and see who loses." : "Heal the cut.", "heal"];
}

function describeResolution(winner, leader) {
  const loser = contenders.find((contender) => contender.isLoser);
  const notice = loser ? `, and ${loser.owner} was notified that it has lost` : "";
  const kept = `In ap ${winner} keeps \`${NAME}\`${notice}. In cp there was no conflict to resolve.`;
  return [kept, `Once more? Drag a line that leaves server ${leader}, which leads, on the small side.`, "cut"];
}

/** Draws the status, the hint, the warnings and the three buttons. */
export function drawGuide(busyIds) {
  const [status, hint, step] = describeCluster();
  setChildren(byId("status"), ...withCode(status));
  setChildren(byId("hint"), ...withCode(hint));
  setChildren(byId("warnings"), ...listWarnings().map((text) => html("li", {}, text)));
  const isWhole = !serverPairs().some((pair) => isCut(...pair));
  const disabled = { cut: findSides().length > 1 || servers.size < 2, register: servers.size < 2, heal: isWhole };
  for (const [id, isDisabled] of Object.entries(disabled)) {
    byId(id).classList.toggle("primary", id === step);
    byId(id).setAttribute("aria-disabled", String(isDisabled || busyIds.has(id)));
  }
}
