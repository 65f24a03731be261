// Starts the page: connects the buttons, polls the cluster and redraws.

import { byId } from "../../web/dom.js";
import { setAccessToken, trustOrigin } from "./api.js";
import { onRedraw } from "./display.js";
import {
  canCut,
  controlUrl,
  formatServers,
  pollCluster,
  serverIds,
  servers,
  serversAwaitingConsent,
  stateOf,
} from "./cluster.js";
import { controlServers, healAll } from "./faults.js";
import { closeStreams, contenders, episode, isEpisodeOver, openStreams, recordOwners } from "./owners.js";
import {
  cutInTwo,
  cutOff,
  keepAlive,
  onConflictLost,
  registerOnBothSides,
  releaseAfterEpisode,
} from "./demonstration.js";
import { drawCircle, selected, setUpDragging } from "./circle.js";
import { drawServers } from "./server_table.js";
import { capitalize, drawResponses, drawGuide } from "./guide.js";
import { drawHistory, setUpHistory } from "./history.js";
import { drawList, setUpLists } from "./lists.js";

const POLL_PERIOD = 1_000;
const KEEP_ALIVE_PERIOD = 10_000;
const FRAME_PERIOD = 100;

/** The ids of the buttons whose action is still running. */
const busyButtons = new Set();
/** The origins listed in the consent prompt. A click allows only these. */
let askedOrigins = [];

function drawPage() {
  drawCircle();
  drawSelection();
  recordOwners();
  drawResponses();
  drawGuide(busyButtons);
  drawServers();
  drawConsent();
}

function drawConsent() {
  askedOrigins = [...new Set(serversAwaitingConsent().map(({ url }) => url))];
  byId("consent").hidden = !askedOrigins.length;
  byId("consent-question").textContent =
    `The other servers advertise the addresses ${askedOrigins.join(", ")}. If you trust these addresses, this page can query them too.`;
}

function giveConsent() {
  askedOrigins.forEach(trustOrigin);
  return refresh();
}

function drawSelection() {
  for (const id of selected) if (!servers.has(id)) selected.delete(id);
  const states = [...selected].map((id) => stateOf(servers.get(id)));
  const isOff = (state) => ["killed", "paused"].includes(state);
  byId("selection").hidden = !selected.size || !canCut();
  byId("click-hint").hidden = selected.size > 0 || !canCut();
  byId("click-hint").textContent =
    `Click a server to ${controlUrl ? "kill it, pause it or " : ""}cut it off. Click a link to cut it.`;
  byId("selected-servers").textContent = `${capitalize(formatServers([...selected]))}:`;
  byId("cut-off").hidden = selected.size === servers.size;
  for (const id of ["kill", "pause"]) byId(id).hidden = !controlUrl || states.every(isOff);
  byId("resume").hidden = !controlUrl || !states.includes("paused");
  byId("restart").hidden = !controlUrl || !states.includes("killed");
}

/** Polls the cluster and draws it. Returns false if the access token is missing or wrong. */
async function refresh() {
  const isAuthorized = await pollCluster();
  byId("login").hidden = isAuthorized;
  byId("cluster").hidden = !isAuthorized || !servers.size;
  if (isAuthorized && servers.size) {
    document.body.classList.toggle("dashboard", !canCut());
    if (canCut() && byId("circle").dataset.ids !== serverIds().join()) openStreams(onConflictLost);
    drawPage();
    drawList();
    drawHistory();
    releaseAfterEpisode();
  }
  return isAuthorized;
}

/** Polls the cluster while the page is visible. */
async function pollForever() {
  if (!document.hidden) await refresh();
  setTimeout(pollForever, POLL_PERIOD);
}

/** Runs a button's action, one at a time. A `disabled` button would lose the focus. */
function onPress(id, action) {
  byId(id).addEventListener("click", async () => {
    if (busyButtons.has(id) || byId(id).getAttribute("aria-disabled") === "true") return;
    busyButtons.add(id);
    drawGuide(busyButtons);
    await action();
    busyButtons.delete(id);
    drawPage();
  });
}

/** Moves the timelines while an episode lasts. */
function animate() {
  if (!document.hidden && episode.began !== null && !isEpisodeOver()) recordOwners();
}

/** Closes the watches while the page is hidden, because a browser allows few connections. */
function onVisibilityChange() {
  if (!canCut()) return;
  if (document.hidden) closeStreams();
  else openStreams(onConflictLost);
  recordOwners();
}

function submitToken(event) {
  event.preventDefault();
  setAccessToken(byId("token").value.trim());
  byId("token").value = "";
  refresh().then((isAuthorized) => {
    byId("token-error").textContent = isAuthorized ? "" : "This server does not know that access token.";
  });
}

function start() {
  onRedraw(drawPage);
  onPress("cut", cutInTwo);
  onPress("register", registerOnBothSides);
  onPress("heal", healAll);
  onPress("send-token", giveConsent);
  onPress("cut-off", () => cutOff([...selected]));
  for (const action of ["kill", "pause", "resume", "restart"])
    onPress(action, () => controlServers(action, [...selected]));
  setUpDragging();
  setUpLists();
  setUpHistory();
  byId("token-form").addEventListener("submit", submitToken);
  document.addEventListener("visibilitychange", onVisibilityChange);
  setInterval(animate, FRAME_PERIOD);
  setInterval(
    () => contenders.filter((contender) => contender.ap?.ok && !contender.lost && !isEpisodeOver()).forEach(keepAlive),
    KEEP_ALIVE_PERIOD,
  );
  pollForever();
}

start();
