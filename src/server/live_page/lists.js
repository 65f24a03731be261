// Names, groups, leases and conflicts: one page of one list at a time.

const PAGE_LEN = 20;
const time = (text) => new Date(text).toLocaleString();

/** The columns of each list, and an entry's cells. `opens` returns the list behind an entry. */
const LISTS = {
  names: {
    heads: ["Name", "Owner", "Token", "Lease", "Registered"],
    cells: (entry) => [entry.name, entry.owner, entry.token, entry.lease, time(entry.registered_at)],
  },
  groups: {
    heads: ["Group", "Members"],
    cells: (entry) => [entry.group, entry.count],
    opens: (entry) => `groups/${encodeURIComponent(entry.group)}/members`,
  },
  members: {
    heads: ["Member", "Token", "Lease", "Joined"],
    cells: (entry) => [entry.member, entry.token, entry.lease, time(entry.joined_at)],
  },
  leases: {
    heads: ["Lease", "Time to live", "Made by"],
    cells: (entry) => [entry.lease, seconds(entry.ttl_ms, 0), entry.credential],
  },
  conflicts: {
    heads: ["Name", "Lost by", "Kept by", "At"],
    cells: (entry) => [entry.name, entry.loser.owner, entry.winner.owner, time(entry.at)],
  },
};

/** What is listed. `pages` holds where each page begins, up to the one that is shown. */
let view = { list: "names", path: "names", mode: "cp", prefix: "", pages: [""] };

const canSearch = () => ["names", "groups"].includes(view.list);

function choose(change) {
  view = { ...view, pages: [""], ...change };
  return drawList();
}

/** Reads the page again that is shown. Nobody is asked for what is out of sight. */
async function drawList() {
  const server = [...servers.values()].sort((a, b) => Boolean(b.home) - Boolean(a.home)).find(isUp);
  if (!server || el("lists").getBoundingClientRect().top > 2 * innerHeight) return;
  const asked = view;
  const query = new URLSearchParams({ limit: PAGE_LEN });
  if (view.pages.at(-1)) query.set("after", view.pages.at(-1));
  if (view.prefix && canSearch()) query.set("prefix", view.prefix);
  if (view.mode === "cp") query.set("consistency", "stale");
  const { ok, body } = await call(server.url, "GET", `/v1/${view.mode}/${view.path}?${query}`);
  // Something else may have been chosen meanwhile.
  if (view === asked) drawEntries(ok ? body[view.list] : [], body, server.status?.[view.mode]?.[view.path]);
}

/** `all` is how long the whole list is, if that is known. */
function drawEntries(found, { next, title }, all) {
  const { heads, cells, opens } = LISTS[view.list];
  const cell = (entry) => (text, at) => node("td", {}, opens && !at ? opener(text, opens(entry)) : figure(text));
  fill(el("heads"), ...heads.map((head) => node("th", { scope: "col" }, head)));
  fill(el("entries"), ...found.map((entry) => node("tr", {}, ...cells(entry).map(cell(entry)))));
  const first = (view.pages.length - 1) * PAGE_LEN + 1;
  const range = `${figure(first)} to ${figure(first + found.length - 1)}${all && !view.prefix ? ` of ${figure(all)}` : ""}`;
  el("count").textContent = title ?? (found.length ? range : "Nothing here.");
  el("following").disabled = !next;
  el("following").dataset.after = next ?? "";
  el("previous").disabled = view.pages.length < 2;
  drawChoices();
}

function opener(text, path) {
  const made = node("button", { type: "button", class: "open" }, text);
  made.addEventListener("click", () => choose({ list: "members", path }));
  return made;
}

function drawChoices() {
  for (const made of document.querySelectorAll("[data-list]")) {
    made.setAttribute("aria-pressed", String(made.dataset.list === view.list));
  }
  for (const made of document.querySelectorAll("[data-mode]")) {
    made.setAttribute("aria-pressed", String(made.dataset.mode === view.mode));
    made.disabled = view.list === "conflicts";
  }
  el("prefix").disabled = !canSearch();
}

function listenToLists() {
  for (const made of document.querySelectorAll("[data-list]")) {
    const { list } = made.dataset;
    // Only ap has conflicts.
    made.addEventListener("click", () => choose({ list, path: list, mode: list === "conflicts" ? "ap" : view.mode }));
  }
  for (const made of document.querySelectorAll("[data-mode]")) {
    made.addEventListener("click", () => choose({ mode: made.dataset.mode }));
  }
  el("prefix").addEventListener("input", () => choose({ prefix: el("prefix").value }));
  el("following").addEventListener("click", () => choose({ pages: [...view.pages, el("following").dataset.after] }));
  el("previous").addEventListener("click", () => choose({ pages: view.pages.slice(0, -1) }));
}
