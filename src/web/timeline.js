/**
 * Draws who owned a name into `container`, one row for each server. It reads only its arguments.
 *
 *   const drawn = createTimeline(container, { to: 5000, rows: [{ name: "server 1", bars: [] }] });
 *   drawn.update({ to: 6000, rows });      // redraws; omitted fields keep their values
 *
 * Times are in milliseconds.
 *   from, to   the visible range
 *   label      describes the picture for screen readers
 *   owners     in the order of their colours, so that timelines agree; other owners are appended
 *   rows       [{ name, side, bars, marks }]; rows of one side are adjacent
 *     bars       [{ from, to, owner, kind, text, title }]
 *                kind: "" (certainly the owner), "uncertain", or "silent" (no answer)
 *     marks      [{ at, sign, title }]
 *   cuts       [{ from, to, text }]; the text is written on a line between the first two sides
 *   notes      [{ from, to, text, kind }] above the rows; kind: "two-owners" or "resolved"
 */
export function createTimeline(container, data) {
  const state = { from: 0, to: 1, label: "", owners: [], rows: [], cuts: [], notes: [] };
  const colours = [];

  const div = (kind, ...children) => {
    const element = document.createElement("div");
    element.className = `tl-${kind}`;
    element.append(...children);
    return element;
  };
  const percent = (time) => Math.max(0, Math.min(100, ((time - state.from) / (state.to - state.from)) * 100));
  const isVisible = ({ from, to }) => to > state.from && from < state.to;
  const place = (element, from, to = from) => {
    element.style.left = `${percent(from).toFixed(3)}%`;
    if (to > from) element.style.width = `${(percent(to) - percent(from)).toFixed(3)}%`;
    return element;
  };
  const colourOf = (owner) => {
    if (!colours.includes(owner)) colours.push(owner);
    return `var(--owner-${colours.indexOf(owner) % 6})`;
  };

  const bar = ({ from, to, owner, kind = "", text = owner ?? "", title = text }) => {
    const element = place(div(`bar ${kind}`, kind === "uncertain" ? "" : text), from, to);
    if (owner) element.style.setProperty("--owner", colourOf(owner));
    element.title = title;
    return element;
  };
  const mark = ({ at, sign, title = "" }) => {
    const element = place(div("mark", sign), at);
    element.title = title;
    return element;
  };
  const row = (kind, side, name, ...children) =>
    div(`row ${kind}`, div("side", side), div("name", name), div("track", ...children));

  /** Returns the times on the axis: at most eight steps of 1, 2 or 5 times a power of ten. */
  const ticks = () => {
    const stepMin = (state.to - state.from) / 8;
    const power = 10 ** Math.floor(Math.log10(stepMin));
    const step = [1, 2, 5, 10].map((n) => n * power).find((n) => n >= stepMin);
    const first = Math.ceil(state.from / step);
    return Array.from({ length: Math.floor(state.to / step) - first + 1 }, (_, n) => (first + n) * step);
  };

  const draw = () => {
    const cuts = state.cuts.filter(isVisible);
    const tickTimes = ticks();
    const background = div(
      "background",
      ...cuts.map((cut) => place(div("cut"), cut.from, cut.to)),
      ...tickTimes.map((time) => place(div("line"), time)),
    );
    const notes = state.notes.filter(isVisible);
    const sides = [...new Set(state.rows.map(({ side }) => side))];
    const cutLines = cuts
      .filter((cut) => cut.text)
      .map((cut) => place(div("cut-line", div("cut-label", cut.text)), cut.from, cut.to));
    const rows = sides.flatMap((side, nth) => [
      ...(nth ? [row("gap", "", "", ...(nth === 1 ? cutLines : []))] : []),
      ...state.rows
        .filter((item) => item.side === side)
        .map(({ name, bars = [], marks = [] }, at) => {
          const visibleMarks = marks.filter((item) => isVisible({ from: item.at, to: item.at }));
          return row("", at ? "" : (side ?? ""), name, ...bars.filter(isVisible).map(bar), ...visibleMarks.map(mark));
        }),
    ]);
    const above = notes.map(({ from, to, text, kind }) => place(div(`note ${kind}`, div("text", text)), from, to));
    const below = tickTimes.map((time) => place(div("tick", `${time / 1000} s`), time));
    container.replaceChildren(
      background,
      ...(notes.length ? [row("above", "", "", ...above)] : []),
      ...rows,
      row("below", "", "", ...below),
    );
    container.setAttribute("aria-label", state.label);
  };

  const update = (changes) => {
    Object.assign(state, changes);
    for (const owner of state.owners) colourOf(owner);
    draw();
  };
  container.classList.add("timeline");
  container.setAttribute("role", "img");
  update(data);
  return { update };
}
