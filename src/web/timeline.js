/**
 * Draws who owned a name into `element`, one row for each server. It reads nothing but its arguments.
 *
 *   const drawn = timeline(element, { from: 0, to: 5000, rows: [{ name: "server 1", bars: [] }] });
 *   drawn.update({ to: 6000, rows });      // draws again; what is not given stays as it was
 *
 * Times are milliseconds.
 *   from, to   what is shown
 *   label      says in words what the picture shows
 *   owners     in the order of their colours, so that several timelines agree; others follow as they come
 *   rows       [{ name, side, bars, marks }]; rows of one side are adjacent
 *     bars       [{ from, to, owner, kind, text, title }]; kind: "" (surely its own), "perhaps", "silent" (no owner)
 *     marks      [{ at, sign, title }]
 *   cuts       [{ from, to, text }]; a text is written on a line between the first two sides
 *   notes      [{ from, to, text, kind }] above the rows; kind: "double" (two owners) or "resolved"
 */
function timeline(element, data) {
  "use strict";
  const state = { from: 0, to: 1, label: "", owners: [], rows: [], cuts: [], notes: [] };
  const colours = [];

  const make = (kind, ...children) => {
    const made = document.createElement("div");
    made.className = `tl-${kind}`;
    made.append(...children);
    return made;
  };
  const percent = (time) => Math.max(0, Math.min(100, ((time - state.from) / (state.to - state.from)) * 100));
  const isSeen = ({ from, to }) => to > state.from && from < state.to;
  const place = (made, from, to = from) => {
    made.style.left = `${percent(from).toFixed(3)}%`;
    if (to > from) made.style.width = `${(percent(to) - percent(from)).toFixed(3)}%`;
    return made;
  };
  const colourOf = (owner) => {
    if (!colours.includes(owner)) colours.push(owner);
    return `var(--o${colours.indexOf(owner) % 6})`;
  };

  const bar = ({ from, to, owner, kind = "", text = owner ?? "", title = text }) => {
    const made = place(make(`bar ${kind}`, kind === "perhaps" ? "" : text), from, to);
    if (owner) made.style.setProperty("--owner", colourOf(owner));
    made.title = title;
    return made;
  };
  const mark = ({ at, sign, title = "" }) => {
    const made = place(make("mark", sign), at);
    made.title = title;
    return made;
  };
  const row = (kind, side, name, ...inside) => make(`row ${kind}`, make("side", side), make("name", name), make("lane", ...inside));

  /** Steps of 1, 2 or 5 times a power of ten, eight at most. */
  const ticks = () => {
    const least = (state.to - state.from) / 8;
    const power = 10 ** Math.floor(Math.log10(least));
    const step = [1, 2, 5, 10].map((n) => n * power).find((n) => n >= least);
    const first = Math.ceil(state.from / step);
    return Array.from({ length: Math.floor(state.to / step) - first + 1 }, (_, n) => (first + n) * step);
  };

  const draw = () => {
    const cuts = state.cuts.filter(isSeen);
    const seconds = ticks();
    const back = make("back", ...cuts.map((cut) => place(make("cut"), cut.from, cut.to)), ...seconds.map((time) => place(make("line"), time)));
    const notes = state.notes.filter(isSeen);
    const sides = [...new Set(state.rows.map(({ side }) => side))];
    const divided = cuts.filter((cut) => cut.text).map((cut) => place(make("apart", make("word", cut.text)), cut.from, cut.to));
    const rows = sides.flatMap((side, nth) => [
      ...(nth ? [row("between", "", "", ...(nth === 1 ? divided : []))] : []),
      ...state.rows.filter((own) => own.side === side).map(({ name, bars = [], marks = [] }, at) => {
        const seen = marks.filter((own) => isSeen({ from: own.at, to: own.at }));
        return row("", at ? "" : side ?? "", name, ...bars.filter(isSeen).map(bar), ...seen.map(mark));
      }),
    ]);
    const above = notes.map(({ from, to, text, kind }) => place(make(`note ${kind}`, make("text", text)), from, to));
    const below = seconds.map((time) => place(make("tick", `${time / 1000} s`), time));
    element.replaceChildren(back, ...(notes.length ? [row("above", "", "", ...above)] : []), ...rows, row("below", "", "", ...below));
    element.setAttribute("aria-label", state.label);
  };

  const update = (more) => {
    Object.assign(state, more);
    for (const owner of state.owners) colourOf(owner);
    draw();
  };
  element.classList.add("timeline");
  element.setAttribute("role", "img");
  update(data);
  return { update };
}
