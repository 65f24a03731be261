// Draws the cluster as a circle. Servers and the links between them are buttons.

import { byId, html } from "../../web/dom.js";
import { redraw } from "./display.js";
import { canCut, isCut, isSure, isUp, serverIds, serverPairs, servers, stateOf } from "./cluster.js";
import { toggleLink } from "./faults.js";
import { cutOff } from "./demonstration.js";
import { describeBrokenLinks } from "./server_table.js";

const circle = byId("circle");
/** The nodes that "Cut off", "Pause" and "Kill" act on. */
export const selected = new Set();
/** A pointer that moves more pixels than this counts as a drag, not a click. */
const CLICK_MAX = 8;

/** Returns a node's position, in percent of the circle's width. */
function positionOf(id) {
  const nodes = serverIds();
  const angle = (2 * Math.PI * nodes.indexOf(id)) / nodes.length - Math.PI / 2;
  return nodes.length === 1 ? [50, 50] : [50 + 40 * Math.cos(angle), 50 + 40 * Math.sin(angle)];
}

/** Lays an element along the line between two points. */
function layLine(element, [x1, y1], [x2, y2]) {
  element.style.left = `${x1}%`;
  element.style.top = `${y1}%`;
  element.style.width = `${Math.hypot(x2 - x1, y2 - y1)}%`;
  element.style.rotate = `${Math.atan2(y2 - y1, x2 - x1)}rad`;
}

function buildCircle() {
  const nodes = serverIds().map((id) => {
    const element = html(
      "button",
      { type: "button", class: "server", "data-id": id },
      html("b", {}, String(id)),
      html("span"),
      html("i", { class: "unsure", hidden: "" }, "unsure"),
    );
    [element.style.left, element.style.top] = positionOf(id).map((at) => `${at}%`);
    element.addEventListener("click", () => {
      if (!selected.delete(id)) selected.add(id);
      redraw();
    });
    return element;
  });
  const links = serverPairs().map(([one, other]) => {
    const element = html("button", { type: "button", class: "link", "data-link": `${one}-${other}` });
    layLine(element, positionOf(one), positionOf(other));
    element.addEventListener("click", () => toggleLink(one, other));
    return element;
  });
  circle.replaceChildren(...nodes, ...links, html("div", { id: "drag-line", hidden: "" }));
  circle.dataset.ids = serverIds().join();
}

export function drawCircle() {
  if (circle.dataset.ids !== serverIds().join()) buildCircle();
  for (const element of circle.querySelectorAll(".server")) {
    const server = servers.get(Number(element.dataset.id));
    const state = stateOf(server);
    element.querySelector("span").textContent = state;
    element.dataset.state = state;
    const isUnsure = isSure(server) === false;
    element.querySelector(".unsure").hidden = !isUnsure;
    element.setAttribute("aria-label", `Server ${server.id}: ${state}${isUnsure ? ", unsure in ap" : ""}`);
    element.setAttribute("aria-pressed", String(selected.has(server.id)));
  }
  for (const element of circle.querySelectorAll(".link")) {
    const [one, other] = element.dataset.link.split("-").map(Number);
    const cut = isCut(one, other);
    const isIdle = ![one, other].every((id) => isUp(servers.get(id)));
    const problem = describeBrokenLinks([one, other]).join(" ");
    element.dataset.state = cut ? "cut" : problem ? "broken" : isIdle ? "idle" : "open";
    element.disabled = !canCut();
    element.setAttribute("aria-label", `Link between servers ${one} and ${other}: ${cut ? "cut" : problem || "open"}`);
    element.title = canCut() ? `${cut ? "Heal" : "Cut"} the link between servers ${one} and ${other}` : problem;
  }
}

/** Returns the nodes on one side of the line through two points. */
const serversBeside = ([x1, y1], [x2, y2]) =>
  serverIds().filter((id) => {
    const [x, y] = positionOf(id);
    return (x2 - x1) * (y - y1) > (y2 - y1) * (x - x1);
  });

/** Lets the user cut the cluster by dragging a line across the circle. */
export function setUpDragging() {
  let from = null;
  let dragged = false;
  const at = (event) => {
    const box = circle.getBoundingClientRect();
    return [((event.clientX - box.left) * 100) / box.width, ((event.clientY - box.top) * 100) / box.height];
  };
  const isFar = (to) => (Math.hypot(to[0] - from[0], to[1] - from[1]) * circle.clientWidth) / 100 > CLICK_MAX;
  const end = (event) => {
    if (dragged && event.type === "pointerup") {
      const side = serversBeside(from, at(event));
      if (side.length && side.length < servers.size) cutOff(side);
    }
    byId("drag-line").hidden = true;
    from = null;
    // Ignore the click that ends the drag, but not later clicks.
    setTimeout(() => {
      dragged = false;
    });
  };
  circle.addEventListener("pointerdown", (event) => {
    if (canCut() && event.isPrimary && event.button === 0) from = at(event);
  });
  circle.addEventListener("pointermove", (event) => {
    if (!from || !(dragged ||= isFar(at(event)))) return;
    circle.setPointerCapture(event.pointerId);
    byId("drag-line").hidden = false;
    layLine(byId("drag-line"), from, at(event));
  });
  circle.addEventListener("pointerup", end);
  circle.addEventListener("pointercancel", end);
  circle.addEventListener("click", (event) => dragged && event.stopPropagation(), true);
}
