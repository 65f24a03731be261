// Names, groups, leases and conflicts: one page of one list at a time.

import { byId, html, setChildren } from "../../web/dom.js";
import { formatSeconds } from "../../web/format.js";
import { call } from "./api.js";
import { reachableServers, isSure } from "./cluster.js";
import { formatNumber } from "./server_table.js";
import { historyLink } from "./history.js";
import { leaseState } from "./participants.js";

const PAGE_LEN = 20;
const formatTime = (text) => new Date(text).toLocaleString();
const ownerText = ({ owner, lingering }) => (lingering ? `${owner} (lingering)` : owner);

/** The columns of each list, and an entry's cells. `opens` returns the list behind an entry. */
const LISTS = {
  names: {
    columns: ["Name", "Owner", "Fencing token", "Lease", "Registered"],
    cells: (entry) => [entry.name, ownerText(entry), entry.token, entry.lease, formatTime(entry.registered_at)],
  },
  groups: {
    columns: ["Group", "Members"],
    cells: (entry) => [entry.group, entry.count],
    opens: (entry) => `groups/${encodeURIComponent(entry.group)}/members`,
  },
  members: {
    columns: ["Member", "Fencing token", "Lease", "Joined"],
    cells: (entry) => [entry.member, entry.token, entry.lease, formatTime(entry.joined_at)],
  },
  leases: {
    columns: ["Lease", "TTL", "Created by", "State"],
    cells: (entry) => [entry.lease, formatSeconds(entry.ttl_ms, 0), entry.credential, leaseState(entry)],
  },
  conflicts: {
    columns: ["Name", "Lost by", "Kept by", "At"],
    cells: (entry) => [entry.name, entry.loser.owner, entry.winner.owner, formatTime(entry.at)],
  },
};

/**
 * The list that is shown. `at` is the server that the user has chosen, to see either side of a
 * partition. `pages` has the start of each page, up to the current one.
 */
let listView = { list: "names", path: "names", mode: "cp", at: null, prefix: "", pages: [""] };

const canSearch = () => ["names", "groups"].includes(listView.list);

function changeList(change) {
  listView = { ...listView, pages: [""], ...change };
  return drawList();
}

/** Reloads the current page of the list, unless the list is far off the screen. */
export async function drawList() {
  const reachable = reachableServers();
  const server = reachable.find(({ id }) => id === listView.at) ?? reachable.find(({ home }) => home) ?? reachable[0];
  if (!server || byId("lists").getBoundingClientRect().top > 2 * innerHeight) return;
  const requested = listView;
  const query = new URLSearchParams({ limit: PAGE_LEN });
  if (listView.pages.at(-1)) query.set("after", listView.pages.at(-1));
  if (listView.prefix && canSearch()) query.set("prefix", listView.prefix);
  if (listView.mode === "cp") query.set("consistency", "stale");
  const { ok, body } = await call(server.url, "GET", `/v1/${listView.mode}/${listView.path}?${query}`);
  // The user may have chosen another list meanwhile.
  if (listView === requested) drawEntries(server, ok ? body[listView.list] : [], body);
}

/** Draws one page, and names its server, because servers may disagree during a partition. */
function drawEntries(server, found, body) {
  const { next } = body;
  const total = server.status?.[listView.mode]?.[listView.path];
  const { columns, cells, opens } = LISTS[listView.list];
  const hasHistory = listView.list === "names" && listView.mode === "cp";
  const firstCell = (entry, text) => {
    if (opens) return groupButton(text, opens(entry));
    return hasHistory ? historyLink(text) : text;
  };
  const cell = (entry) => (text, at) => html("td", {}, at ? formatNumber(text) : firstCell(entry, text));
  setChildren(byId("columns"), ...columns.map((column) => html("th", { scope: "col" }, column)));
  setChildren(byId("entries"), ...found.map((entry) => html("tr", {}, ...cells(entry).map(cell(entry)))));
  const first = (listView.pages.length - 1) * PAGE_LEN + 1;
  const range = `${formatNumber(first)} to ${formatNumber(first + found.length - 1)}${total && !listView.prefix ? ` of ${formatNumber(total)}` : ""}`;
  const source = `Server ${server.id}${listView.mode === "ap" && !isSure(server) ? ", which is unsure" : ""}`;
  byId("count").textContent = `${source}: ${body.title ?? (found.length ? range : "no entries")}`;
  byId("next-page").disabled = !next;
  byId("next-page").dataset.after = next ?? "";
  byId("previous-page").disabled = listView.pages.length < 2;
  drawListControls(server);
}

function groupButton(text, path) {
  const element = html("button", { type: "button", class: "open" }, text);
  element.addEventListener("click", () => changeList({ list: "members", path }));
  return element;
}

function drawListControls(server) {
  const ids = reachableServers().map(({ id }) => id);
  setChildren(byId("list-server"), ...ids.map((id) => html("option", { value: id }, `server ${id}`)));
  // Setting the value would move the choice in a menu that is open.
  if (byId("list-server").value !== String(server.id)) byId("list-server").value = server.id;
  for (const element of document.querySelectorAll("[data-list]")) {
    element.setAttribute("aria-pressed", String(element.dataset.list === listView.list));
  }
  for (const element of document.querySelectorAll("[data-mode]")) {
    element.setAttribute("aria-pressed", String(element.dataset.mode === listView.mode));
    element.disabled = listView.list === "conflicts";
  }
  byId("prefix").disabled = !canSearch();
}

export function setUpLists() {
  for (const element of document.querySelectorAll("[data-list]")) {
    const { list } = element.dataset;
    // Only ap has conflicts.
    element.addEventListener("click", () =>
      changeList({ list, path: list, mode: list === "conflicts" ? "ap" : listView.mode }),
    );
  }
  for (const element of document.querySelectorAll("[data-mode]")) {
    element.addEventListener("click", () => changeList({ mode: element.dataset.mode }));
  }
  byId("list-server").addEventListener("change", () => changeList({ at: Number(byId("list-server").value) }));
  byId("prefix").addEventListener("input", () => changeList({ prefix: byId("prefix").value }));
  byId("next-page").addEventListener("click", () =>
    changeList({ pages: [...listView.pages, byId("next-page").dataset.after] }),
  );
  byId("previous-page").addEventListener("click", () => changeList({ pages: listView.pages.slice(0, -1) }));
}
