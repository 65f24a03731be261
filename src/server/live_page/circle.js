// The cluster as a circle: servers and the links between them. All are buttons.

const circle = el("circle");
/** The nodes that the buttons below the circle act on. */
const chosen = new Set();
/** A pointer that moves further than this drags, and does not click. In pixels. */
const CLICK_MAX = 8;

/** Returns a node's place, in hundredths of the circle's width. */
function place(id) {
  const nodes = ids();
  const angle = (2 * Math.PI * nodes.indexOf(id)) / nodes.length - Math.PI / 2;
  return nodes.length === 1 ? [50, 50] : [50 + 40 * Math.cos(angle), 50 + 40 * Math.sin(angle)];
}

/** Lays an element along the line between two points. */
function lay(element, [x1, y1], [x2, y2]) {
  element.style.left = `${x1}%`;
  element.style.top = `${y1}%`;
  element.style.width = `${Math.hypot(x2 - x1, y2 - y1)}%`;
  element.style.rotate = `${Math.atan2(y2 - y1, x2 - x1)}rad`;
}

function build() {
  const nodes = ids().map((id) => {
    const made = node("button", { type: "button", class: "server", "data-id": id }, node("b", {}, String(id)), node("span"));
    [made.style.left, made.style.top] = place(id).map((at) => `${at}%`);
    made.addEventListener("click", () => {
      if (!chosen.delete(id)) chosen.add(id);
      draw();
    });
    return made;
  });
  const links = pairs().map(([one, other]) => {
    const made = node("button", { type: "button", class: "link", "data-link": `${one}-${other}` });
    lay(made, place(one), place(other));
    made.addEventListener("click", () => toggleLink(one, other));
    return made;
  });
  circle.replaceChildren(...nodes, ...links, node("div", { id: "blade", hidden: "" }));
  circle.dataset.ids = ids().join();
}

function drawCircle() {
  if (circle.dataset.ids !== ids().join()) build();
  for (const made of circle.querySelectorAll(".server")) {
    const server = servers.get(Number(made.dataset.id));
    const state = stateOf(server);
    made.querySelector("span").textContent = state;
    made.dataset.state = state;
    made.setAttribute("aria-label", `Server ${server.id}: ${state}`);
    made.setAttribute("aria-pressed", String(chosen.has(server.id)));
  }
  for (const made of circle.querySelectorAll(".link")) {
    const [one, other] = made.dataset.link.split("-").map(Number);
    const cut = isCut(one, other);
    const quiet = ![one, other].every((id) => isUp(servers.get(id)));
    made.dataset.state = cut ? "cut" : quiet ? "quiet" : "open";
    made.disabled = !canCut();
    made.setAttribute("aria-label", `Link between servers ${one} and ${other}: ${cut ? "cut" : "open"}`);
    made.title = canCut() ? `${cut ? "Heal" : "Cut"} the link between servers ${one} and ${other}` : "";
  }
}

/** The nodes on one side of the line through two points. */
const beside = ([x1, y1], [x2, y2]) => ids().filter((id) => {
  const [x, y] = place(id);
  return (x2 - x1) * (y - y1) > (y2 - y1) * (x - x1);
});

/** A line that is dragged across the circle cuts the cluster along it. */
function listenForDrags() {
  let from = null;
  let dragged = false;
  const at = (event) => {
    const box = circle.getBoundingClientRect();
    return [((event.clientX - box.left) * 100) / box.width, ((event.clientY - box.top) * 100) / box.height];
  };
  const isFar = (to) => (Math.hypot(to[0] - from[0], to[1] - from[1]) * circle.clientWidth) / 100 > CLICK_MAX;
  const end = (event) => {
    if (dragged && event.type === "pointerup") {
      const side = beside(from, at(event));
      if (side.length && side.length < servers.size) cutOff(side);
    }
    el("blade").hidden = true;
    from = null;
    // The click that follows is not meant for the button below the pointer. Later ones are.
    setTimeout(() => { dragged = false; });
  };
  circle.addEventListener("pointerdown", (event) => {
    if (canCut() && event.isPrimary && event.button === 0) from = at(event);
  });
  circle.addEventListener("pointermove", (event) => {
    if (!from || !(dragged ||= isFar(at(event)))) return;
    circle.setPointerCapture(event.pointerId);
    el("blade").hidden = false;
    lay(el("blade"), from, at(event));
  });
  circle.addEventListener("pointerup", end);
  circle.addEventListener("pointercancel", end);
  circle.addEventListener("click", (event) => dragged && event.stopPropagation(), true);
}
