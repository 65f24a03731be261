// Draws who owned a name over time, for both pages.

/** Returns the colour of the owner at this place in a timeline's `owners`. */
export const nthOwnerColour = (nth) => `var(--owner-${nth % 6})`;

/** The minimum distance between two labels, in pixels. */
const LABEL_GAP = 6;
/** A timeline that is narrower than this many pixels has fewer ticks on its axis. */
const NARROW_TIMELINE = 520;

/**
 * Measures the labels of a track. Returns a function that moves them until each is whole and none
 * covers another. The last label always shows. Others are hidden if there is no room near their
 * time.
 */
const fitLabels = (track) => {
  // These tracks have no name, so a label may extend into the column of names.
  const bounds = track.parentElement.getBoundingClientRect();
  const labels = [...track.querySelectorAll(".tl-text")].map((label) => {
    const { left, width } = label.getBoundingClientRect();
    return { label, left, width };
  });
  // The last label comes first, also among labels at the same place.
  labels.sort((a, b) => a.left - b.left).reverse();
  return () => {
    const shown = [];
    let [end, room] = [bounds.right, bounds.width];
    for (const { label, left, width } of labels) {
      const moved = Math.min(left, end - width);
      label.hidden = shown.length > 0 && (width > room || left - moved > 2 * width);
      if (label.hidden) continue;
      shown.unshift({ label, left, width, moved });
      [end, room] = [moved - LABEL_GAP, room - width - LABEL_GAP];
    }
    // Labels that were pushed out on the left push the others back.
    let leftmost = bounds.left;
    for (const { label, left, width, moved } of shown) {
      leftmost = Math.max(leftmost, moved);
      label.style.translate = `${leftmost - left}px`;
      leftmost += width + LABEL_GAP;
    }
  };
};

/**
 * Measures the labels of a track's bars. Returns a function that hides those that do not fit. The
 * label of an ongoing bar is always shown, next to the bar if the bar is too short.
 */
const fitBarLabels = (track) => {
  const bounds = track.getBoundingClientRect();
  const labels = [...track.querySelectorAll(".tl-text")].map((label) => ({
    label,
    lasts: label.parentElement.classList.contains("lasts"),
    width: label.getBoundingClientRect().width,
    box: label.parentElement.getBoundingClientRect(),
  }));
  labels.sort((a, b) => b.lasts - a.lasts || b.box.left - a.box.left);
  return () => {
    let end = bounds.right;
    for (const [nth, { label, lasts, width, box }] of labels.entries()) {
      if (box.left + width <= Math.min(box.right, end)) continue;
      label.hidden = nth > 0 || !lasts;
      if (label.hidden) continue;
      const left = box.right + width <= bounds.right ? box.right : Math.max(bounds.left, box.left - width);
      label.classList.add("beside");
      label.style.translate = `${left - box.left}px`;
      end = left;
    }
  };
};

/**
 * Draws who owned a name into `container`, one row for each server. It reads only its arguments.
 *
 *   const drawn = createTimeline(container, { to: 5000, rows: [{ name: "server 1", bars: [] }] });
 *   drawn.update({ to: 6000, rows });      // redraws; omitted fields keep their values
 *
 * Times are in milliseconds.
 *   from, to   the visible range
 *   now        the present, if it is before `to`; a bar that reaches it is ongoing
 *   label      describes the picture for screen readers
 *   owners     in the order of their colours, so that timelines agree; other owners are appended
 *   rows       [{ name, side, bars, marks }]; rows of one side are adjacent
 *     bars       [{ from, to, owner, kind, text, title }]
 *                kind: "" (certainly the owner), "uncertain", or "silent" (no response)
 *     marks      [{ at, sign, kind, title }]
 *   cuts       [{ from, to, text }]; the text is written on a line between the first two sides
 *   notes      [{ from, to, text, kind }] above the rows; kind: "two-owners" or "resolved"
 *
 * No label is cut off, at any width. A bar that is too short for its text has it as its tooltip.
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
    return nthOwnerColour(colours.indexOf(owner));
  };
  const labelled = (kind, text) => (text ? div(kind, div("text", text)) : div(kind));

  const bar = ({ from, to, owner, kind = "", text = owner ?? "", title = text }) => {
    const element = place(labelled(`bar ${kind}`, kind === "uncertain" ? "" : text), from, to);
    element.classList.toggle("lasts", to >= (state.now ?? state.to));
    if (owner) element.style.setProperty("--owner", colourOf(owner));
    element.title = title;
    return element;
  };
  const mark = ({ at, sign, kind = "", title = "" }) => {
    const element = place(div(`mark ${kind}`, sign), at);
    element.title = title;
    return element;
  };
  const row = (kind, side, name, ...children) =>
    div(`row ${kind}`, div("side", side), div("name", name), div("track", ...children));

  /** Returns the times on the axis: a few steps of 1, 2 or 5 times a power of ten. */
  const ticks = () => {
    const stepMin = (state.to - state.from) / (container.clientWidth < NARROW_TIMELINE ? 5 : 8);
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
      .map((cut) => place(labelled("cut-line", cut.text), cut.from, cut.to));
    const rows = sides.flatMap((side, nth) => [
      ...(nth ? [row("gap", "", "", ...(nth === 1 ? cutLines : []))] : []),
      ...state.rows
        .filter((item) => item.side === side)
        .map(({ name, bars = [], marks = [] }, at) => {
          const visibleMarks = marks.filter((item) => isVisible({ from: item.at, to: item.at }));
          const items = [...bars.filter(isVisible).map(bar), ...visibleMarks.map(mark)];
          return row("bars", at ? "" : (side ?? ""), name, ...items);
        }),
    ]);
    const above = notes.map(({ from, to, text, kind = "" }) => place(labelled(`note ${kind}`, text), from, to));
    const below = tickTimes.map((time) => place(labelled("tick", `${time / 1000} s`), time));
    container.replaceChildren(
      background,
      ...(notes.length ? [row("above", "", "", ...above)] : []),
      ...rows,
      row("below", "", "", ...below),
    );
    container.setAttribute("aria-label", state.label);
    // The columns grow with their longest label, which would otherwise overprint the tracks.
    for (const column of ["side", "name"]) {
      container.style.removeProperty(`--${column}`);
      const labels = [...container.querySelectorAll(`.tl-${column}`)].filter((label) => label.scrollWidth > label.clientWidth);
      const widest = Math.max(...labels.map((label) => label.scrollWidth));
      if (labels.length) container.style.setProperty(`--${column}`, `${widest + LABEL_GAP}px`);
    }
    // All tracks are measured before any label moves, so that the browser lays them out once.
    const fit = (track) => (track.matches(".bars > *") ? fitBarLabels(track) : fitLabels(track));
    for (const move of [...container.querySelectorAll(".tl-track")].map(fit)) move();
  };

  const update = (changes) => {
    Object.assign(state, changes);
    for (const owner of state.owners) colourOf(owner);
    draw();
  };
  container.classList.add("timeline");
  container.setAttribute("role", "img");
  update(data);
  let width = container.clientWidth;
  new ResizeObserver(() => {
    if (width !== container.clientWidth) draw();
    width = container.clientWidth;
  }).observe(container);
  return { update };
}
