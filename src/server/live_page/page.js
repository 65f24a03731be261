// The beginning of it all, the clock, and what the buttons do.

const LOOK_PERIOD = 1_000;
const KEEP_ALIVE_PERIOD = 10_000;
const FRAME_PERIOD = 100;

function draw() {
  drawCircle();
  drawChosen();
  record();
  drawFortunes();
  drawWords();
  drawServers();
}

function drawChosen() {
  for (const id of chosen) if (!servers.has(id)) chosen.delete(id);
  const states = [...chosen].map((id) => stateOf(servers.get(id)));
  const isOff = (state) => ["killed", "paused"].includes(state);
  el("chosen").hidden = !chosen.size || !canCut();
  el("chosen-nodes").textContent = `${capital(listed([...chosen]))}:`;
  el("off").hidden = chosen.size === servers.size;
  for (const id of ["kill", "pause"]) el(id).hidden = !control || states.every(isOff);
  el("resume").hidden = !control || !states.includes("paused");
  el("restart").hidden = !control || !states.includes("killed");
}

/** Asks all servers, and shows what they say. Returns false if they want a token. */
async function refresh() {
  const isLetIn = await look();
  el("locked").hidden = isLetIn;
  el("cluster").hidden = !isLetIn || !servers.size;
  if (isLetIn && servers.size) {
    document.body.classList.toggle("dashboard", !canCut());
    if (canCut() && el("circle").dataset.ids !== ids().join()) listen();
    draw();
    drawList();
    giveBack();
  }
  return isLetIn;
}

/** Looks at the cluster while somebody looks at the page. */
async function watch() {
  if (!document.hidden) await refresh();
  setTimeout(watch, LOOK_PERIOD);
}

/** Buttons whose work is not done yet. */
const busy = new Set();

/** Runs what a button does, once at a time. The button keeps the focus. */
function press(id, action) {
  el(id).addEventListener("click", async () => {
    if (busy.has(id) || el(id).getAttribute("aria-disabled") === "true") return;
    busy.add(id);
    drawWords();
    await action();
    busy.delete(id);
    draw();
  });
}

/** Draws what moves. Nothing does before a cut, nor for long after it. */
function animate() {
  if (!document.hidden && episode.began !== null && !isOver()) drawOwners();
}

function enter(event) {
  event.preventDefault();
  token = el("token").value.trim();
  el("token").value = "";
  refresh().then((isLetIn) => { el("refusal").textContent = isLetIn ? "" : "This server does not know that token."; });
}

function begin() {
  press("cut", cutInTwo);
  press("both", registerOnBothSides);
  press("heal", heal);
  press("off", () => cutOff([...chosen]));
  for (const action of ["kill", "pause", "resume", "restart"]) press(action, () => act(action, [...chosen]));
  listenForDrags();
  listenToLists();
  el("token-form").addEventListener("submit", enter);
  document.addEventListener("visibilitychange", () => (document.hidden ? streams?.abort() : canCut() && listen()));
  setInterval(animate, FRAME_PERIOD);
  setInterval(() => players.filter((player) => player.ap?.ok && !player.lost && !isOver()).forEach(keepAlive), KEEP_ALIVE_PERIOD);
  watch();
}

begin();
