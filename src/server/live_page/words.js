// What the page says: what happens now, what to try next, and the answer that each owner got.

/** What each mode does, until somebody has asked. */
const RULES = {
  cp: "A server answers when a majority of all servers agrees.",
  ap: "Every server answers by itself, and updates the others afterwards.",
};

/** Text with `code` in it, as elements. */
const prose = (text) => text.split("`").map((part, at) => (at % 2 ? node("code", {}, part) : part));
const capital = (text) => text[0].toUpperCase() + text.slice(1);

/** The answer that one owner got in one mode: a sign, and words. */
function fortune(player, mode) {
  const answer = player[mode];
  const owner = node("b", {}, player.owner);
  const asked = [owner, ` asked server ${player.at}: `];
  if (!answer) return ["…", ...asked, "waiting for the answer"];
  if (mode === "ap" && player.isLoser) return ["✗", owner, ...prose(lossOf(player))];
  if (answer.ok) return ["✓", ...asked, "granted"];
  const { title, outcome, current } = answer.body;
  if (outcome === "unknown") {
    return ["?", ...asked, "unknown. No majority answered in time; it may or may not have been applied."];
  }
  return ["✗", ...asked, "refused, not applied. ", current ? `It is ${current.owner}'s.` : title];
}

function lossOf({ lost }) {
  const notice = "It was notified by the event `ended` with the reason `conflict`";
  if (!lost) return ` has lost it. ${notice}.`;
  return ` has lost it to ${lost.winner.owner}. ${notice}, \`lost\` in its next keep-alive, and a conflict record.`;
}

function drawFortunes() {
  for (const mode of MODES) {
    const lines = players.map((player) => {
      const [sign, ...words] = fortune(player, mode);
      return node("li", { "data-sign": sign }, node("span", { class: "sign" }, sign), node("span", {}, ...words));
    });
    fill(el(`${mode}-answers`), ...(lines.length ? lines : [node("li", { class: "soft" }, RULES[mode])]));
  }
}

/** What happens now, what to try next, and the button for that. */
function situation() {
  const off = ids().filter((id) => !isUp(servers.get(id)));
  const leader = leaderOf();
  const leads = leader ? `Server ${leader} leads.` : "No server leads.";
  if (!answering().length) return ["No server answers.", "This page goes on by itself when one does."];
  if (!canCut()) {
    const all = many(servers.size, "server");
    return [off.length ? `${off.length} of ${all} cannot be reached. ${leads}` : `${all}, and all of them answer. ${leads}`, ""];
  }
  if (servers.size < 2) return ["One server alone has no links to cut.", "Start more: `quorate dev --nodes 5`"];
  if (sides().length > 1) return divided();
  if (isOpen(episode.doubles.ap)) {
    return ["The servers reach each other again, and compare what they have granted.", ""];
  }
  if (off.length) {
    const [are, them] = off.length > 1 ? ["are", "them"] : ["is", "it"];
    return [`${capital(listed(off))} ${are} off. ${leads}`, `Choose ${them} in the circle, and press "Start again".`];
  }
  const links = pairs().filter((pair) => isCut(...pair)).length;
  if (links) {
    const still = `${many(links, "link")} cut, and still one cluster: the other servers pass everything on.`;
    return [still, "Cut more links, or drag a line across the circle.", "cut"];
  }
  const winner = episode.doubles.ap.at(-1)?.winner;
  if (winner) return resolved(winner, leader);
  const how = "Cut the cluster in two: press the button, or drag a line across the circle.";
  return [`${servers.size} servers, and all of them reach each other. ${leads}`, how, "cut"];
}

function divided() {
  const hasTwo = isOpen(episode.doubles.ap);
  if (players.some((player) => !player.cp || !player.ap)) return [`Both sides ask for the name \`${NAME}\`.`, ""];
  if (!players.length && !hasTwo) {
    const apart = `${capital(listed(sides()[0]))} can no longer reach the others.`;
    return [apart, `Now let somebody on each side ask for the name \`${NAME}\`.`, "both"];
  }
  const inCp = new Set([...servers.values()].map((server) => shown("cp", server).owner).filter(Boolean));
  const granted = inCp.size ? `${[...inCp].join(" and ")} alone` : "nobody: no side has a majority";
  const cp = inCp.size || players.length ? `cp has granted \`${NAME}\` to ${granted}. ` : "";
  const ap = hasTwo ? `In ap ${cp ? "it" : `\`${NAME}\``} has two owners, and neither knows of the other.` : "";
  return [cp + ap, hasTwo ? "Heal the cut, and see who loses." : "Heal the cut.", "heal"];
}

function resolved(winner, leader) {
  const loser = players.find((player) => player.isLoser);
  const notice = loser ? `, and ${loser.owner} was notified that it has lost` : "";
  const kept = `In ap ${winner} keeps \`${NAME}\`${notice}. In cp there was no conflict to resolve.`;
  return [kept, `Once more? Drag a line that leaves server ${leader}, which leads, on the small side.`, "cut"];
}

function drawWords() {
  const [now, next, step] = situation();
  fill(el("now"), ...prose(now));
  fill(el("next"), ...prose(next));
  fill(el("troubles"), ...troubles().map((text) => node("li", {}, text)));
  const isWhole = !pairs().some((pair) => isCut(...pair));
  const idle = { cut: sides().length > 1 || servers.size < 2, both: servers.size < 2, heal: isWhole };
  for (const [id, isIdle] of Object.entries(idle)) {
    el(id).classList.toggle("next", id === step);
    el(id).setAttribute("aria-disabled", String(isIdle || busy.has(id)));
  }
}

/** Shows what went wrong, for a while. */
function complain(text) {
  el("complaint").textContent = text;
  clearTimeout(complain.timer);
  complain.timer = setTimeout(() => { el("complaint").textContent = ""; }, 8_000);
}
