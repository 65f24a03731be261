// First screen: the run in a few words, who owned one name in every system, and three figures.

/** Kinds of calls from which on they are writes. */
const WRITE = 3;
/** Name whose owners are shown, the time range, and whether all details are shown. */
const chosen = { name: null, from: 0, to: data.end, detailed: false };
const lanesOf = (system) => system.names.find((lanes) => lanes.name === chosen.name);
const ownersOf = (system) => lanesOf(system)?.owners.map((lane) => lane.owner) ?? [];
/** Returns the client's name: without an answer, `bob` asks again as `bob-2`. */
const clientOf = (owner) => {
  const first = owner.replace(/-\d+$/, "");
  return data.systems.some((system) => ownersOf(system).includes(first)) ? first : owner;
};
const isTeachingModel = (system) => system.facts.some((fact) => fact.what === "teaching model");
/** Keeps units on the line of their numbers. */
const whole = (text) => text.replace(/(\d) (%|s\b|ms\b)/g, "$1\u00a0$2");

function opening() {
  const { faults, systems } = data.opening;
  el("opening").replaceChildren(faults, ...systems.flatMap(([names, fared]) => [" ", node("b", {}, names), ` ${whole(fared)}.`]));
  document.title = `Quorate: ${faults}`;
  const head = node("tr", {}, node("td"), ...data.first_figures.map(({ title }) => node("th", { scope: "col" }, title)));
  const rows = data.systems.map((system, at) =>
    node("tr", {}, node("th", { scope: "row" }, system.name), ...data.first_figures.map(({ values }) => node("td", {}, whole(values[at] ?? "–")))));
  el("first-figures").append(node("thead", {}, head), node("tbody", {}, ...rows));
}

/** Returns the cut in which the chosen name was first requested. */
function cutOf(system) {
  const first = lanesOf(system)?.calls.find(([, , kind]) => kind >= WRITE)?.[0];
  return system.faults.find((fault) => fault.cut.length && fault.from_ms <= first && first <= (fault.to_ms ?? data.end));
}

/** Returns the time from shortly before that cut until all nodes agree or the next cut begins. Without a cut, returns the whole run. */
function around() {
  const system = data.systems.find(cutOf);
  if (!system) return [0, data.end];
  const { from_ms: from, to_ms: to } = cutOf(system);
  const healed = to ?? data.end;
  const next = system.faults.map((fault) => fault.from_ms).filter((other) => other > healed);
  return [from - (healed - from) / 4, Math.min(healed + (healed - from) * 0.8, ...next)];
}

function serverRows(system, lanes, cut) {
  const rows = system.nodes.map((id, at) => {
    const off = system.faults.filter((fault) => fault.state !== "skipped" && fault.nodes.includes(id));
    const onLargeSide = cut && !isMinority(cut, system.nodes, id);
    // The large side can have a leader, and refuses calls until it has elected one.
    const elects = (from) => onLargeSide && system.leaders.length && !system.leaders.some(([leader, since, until]) => !isMinority(cut, system.nodes, leader) && since <= from && from <= until);
    const bars = [
      ...off.map((fault) => ({ from: fault.from_ms, to: fault.to_ms ?? data.end, kind: "silent", text: fault.kind })),
      ...system.silent[at].map(([from, to]) => ({ from, to, kind: "silent", text: elects(from) ? "no leader yet" : "refuses" })),
      ...(lanes?.nodes[at] ?? []).map(([from, to, which]) => {
        const [owner, token] = lanes.shown[which];
        return { from, to, owner: clientOf(owner), title: `server ${id} shows ${owner}, token ${token}, from ${seconds(from, 2)} to ${seconds(to, 2)}` };
      }),
    ];
    const marks = chosen.detailed && lanes ? lanes.calls.filter(([, lane]) => lane === at).map(callMark) : [];
    return { name: `server ${id}`, side: cut ? (onLargeSide ? "large side" : "small side") : "", bars, marks };
  });
  // The smaller side comes first.
  return rows.sort((a, b) => b.side.localeCompare(a.side));
}

function callMark([at, , kind]) {
  const outcome = ["answered", "refused", "unknown"][kind % 3];
  return { at, sign: outcome === "answered" ? (kind < WRITE ? "·" : "│") : outcome === "refused" ? "×" : "◇", title: `${kind < WRITE ? "read" : "write"}, ${outcome}, at ${seconds(at, 2)}` };
}

/** Returns when each client could know that it holds the name: certainly, or perhaps. */
function clientRows(lanes) {
  return lanes.owners.map(({ owner, grants }) => {
    const bars = grants.flatMap(({ asked, acked, until, maybe, token }) => [
      { from: asked, to: acked ?? maybe, owner: clientOf(owner), kind: "perhaps", title: `${owner} has asked for it` },
      { from: acked ?? until, to: until, owner: clientOf(owner), title: `${owner} was granted it, token ${token}` },
      { from: until, to: maybe ?? until, owner: clientOf(owner), kind: "perhaps", title: "perhaps it is still its own" },
    ]);
    const due = grants.filter((grant) => grant.due !== null).map((grant) => ({ at: grant.due, sign: "┳", title: "its lease runs out, unless it is kept alive" }));
    const ends = grants.filter((grant) => ["lost", "gone"].includes(grant.end)).map((grant) => ({ at: grant.until, sign: "✗", title: grant.end }));
    return { name: owner, side: "clients", bars: bars.filter((bar) => bar.to > bar.from), marks: [...due, ...ends] };
  });
}

function notesOf(lanes, cut) {
  const healed = cut?.to_ms ?? data.end;
  const isOwned = lanes.nodes.some((row) => row.some(([from]) => from < healed))
    || lanes.owners.some(({ grants }) => grants.some(({ acked }) => acked !== null && acked < healed));
  const nobody = cut && !isOwned ? [{ from: cut.from_ms, to: healed, kind: "", text: "nobody gets it" }] : [];
  const doubles = lanes.two_owners.map(([from, to, number]) => ({ from, to, kind: "double", text: `two owners, ${duration(to - from)}${chosen.detailed ? ` (#${number})` : ""}` }));
  const resolved = lanes.resolutions.map(({ at, winner }) => ({ from: at, to: data.end, kind: "resolved", text: `${clientOf(winner)} keeps it` }));
  // Several losers need the word only once.
  return [...nobody, ...doubles, ...resolved.slice(0, 1)];
}

function pictureOf(system, owners) {
  const lanes = lanesOf(system);
  const first = data.systems.map(cutOf).find(Boolean);
  const cut = first && system.faults.find((fault) => fault.id === first.id);
  const double = lanes?.two_owners.reduce((sum, [from, to]) => sum + to - from, 0);
  const about = !lanes ? `${system.name} has nothing on this name` : `Who owns ${lanes.name} on ${system.name}: ${double ? `two owners at once for ${duration(double)}` : "never two owners at once"}`;
  return {
    from: chosen.from, to: chosen.to, label: about, owners,
    rows: [...serverRows(system, lanes, cut), ...(chosen.detailed && lanes ? clientRows(lanes) : [])],
    cuts: system.faults.filter((fault) => fault.cut.length && fault.state !== "skipped")
      .map((fault) => ({ from: fault.from_ms, to: fault.to_ms ?? data.end, text: fault === cut ? "no connection" : "" })),
    notes: lanes ? notesOf(lanes, cut) : [{ from: chosen.from, to: chosen.to, kind: "", text: "It has nothing on this name." }],
  };
}

const pictures = new Map();

function showName() {
  const owners = [...new Set(data.systems.flatMap(ownersOf).map(clientOf))].sort();
  for (const system of data.systems) {
    const picture = pictureOf(system, owners);
    if (pictures.has(system)) pictures.get(system).update(picture);
    else pictures.set(system, timeline(el("owners").appendChild(frameOf(system)).querySelector(".picture"), picture));
  }
}

function frameOf(system) {
  const about = `${isTeachingModel(system) ? "teaching model · " : ""}${system.about}`;
  return node("article", { "data-system": system.name }, node("h3", {}, system.name, node("small", {}, about)), node("div", { class: "picture" }));
}

function chooseName(name) {
  chosen.name = name;
  el("name").value = name;
  chooseTime(...around());
}

function chooseTime(from, to) {
  Object.assign(chosen, { from: Math.max(0, from), to: Math.min(data.end, to) });
  el("all-time").checked = chosen.from === 0 && chosen.to === data.end;
  showName();
}

function names() {
  const group = (label, list) => (list.length ? node("optgroup", { label }, ...list.map(([name]) => node("option", { value: name }, name))) : "");
  el("name").append(group("two owners", data.names.filter(([, two]) => two)), group("others", data.names.filter(([, two]) => !two)));
  el("name").addEventListener("change", () => chooseName(el("name").value));
  el("detailed").addEventListener("change", () => { chosen.detailed = el("detailed").checked; showName(); });
  el("all-time").addEventListener("change", () => chooseTime(...(el("all-time").checked ? [0, data.end] : around())));
  if (data.names.length) chooseName(data.names[0][0]);
  else el("owners-of").remove();
}
