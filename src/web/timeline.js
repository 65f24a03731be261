// Draws who owned a name over time, for the server's live page and the referee's page.
//
// A timeline is made of plain elements. Each row has three columns: its side, its name, and a
// *track*, in which bars and marks are positioned in percent of the visible range. After drawing,
// the labels are measured, and then moved or hidden so that none is cut off or covers another.
//
// The pages put all modules into one scope. The helpers here are therefore constants and classes,
// which unlike functions do not become properties of `window`.

/** The minimum distance between two labels, in pixels. */
const LABEL_GAP = 6;
/** A timeline that is narrower than this many pixels has fewer ticks on its axis. */
const NARROW_TIMELINE = 520;

/** Returns the colour of the owner at this place in a timeline's `owners`. Six colours repeat. */
export const nthOwnerColour = (nth) => `var(--owner-${nth % 6})`;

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
  container.classList.add("timeline");
  container.setAttribute("role", "img");
  const drawing = new TimelineDrawing(container);
  drawing.update(data);

  // Drawing can change the height, so only a new width may cause another drawing.
  let width = container.clientWidth;
  new ResizeObserver(() => {
    if (width !== container.clientWidth) drawing.draw();
    width = container.clientWidth;
  }).observe(container);

  return { update: (changes) => drawing.update(changes) };
}

class TimelineDrawing {
  data = { from: 0, to: 1, label: "", owners: [], rows: [], cuts: [], notes: [] };
  /** Every owner seen so far. The list only grows, so that an owner never changes its colour. */
  knownOwners = [];

  constructor(container) {
    this.container = container;
  }

  update(changes) {
    Object.assign(this.data, changes);
    for (const owner of this.data.owners) this.assignColour(owner);
    this.draw();
  }

  /** Returns an owner's colour. A new owner gets the next one. */
  assignColour(owner) {
    if (!this.knownOwners.includes(owner)) this.knownOwners.push(owner);
    return nthOwnerColour(this.knownOwners.indexOf(owner));
  }

  draw() {
    const cuts = this.data.cuts.filter((cut) => this.isVisible(cut));
    const ticks = this.tickTimes();
    this.container.replaceChildren(
      this.background(cuts, ticks),
      ...this.noteRows(),
      ...this.rowsBySide(cuts),
      this.axisRow(ticks),
    );
    this.container.setAttribute("aria-label", this.data.label);

    widenTimelineColumns(this.container);
    fitTimelineLabels(this.container);
  }

  /** Returns the times on the axis: a few steps of 1, 2 or 5 times a power of ten. */
  tickTimes() {
    const { from, to } = this.data;
    const stepsMax = this.container.clientWidth < NARROW_TIMELINE ? 5 : 8;
    const stepMin = (to - from) / stepsMax;
    const power = 10 ** Math.floor(Math.log10(stepMin));
    const step = [1, 2, 5, 10].map((factor) => factor * power).find((size) => size >= stepMin);

    const times = [];
    for (let steps = Math.ceil(from / step); steps <= Math.floor(to / step); steps += 1) {
      times.push(steps * step);
    }
    return times;
  }

  /** Returns the layer behind all rows: a band for each partition, and a line for each tick. */
  background(cuts, ticks) {
    const bands = cuts.map(({ from, to }) => this.place(timelineDiv("cut"), from, to));
    const lines = ticks.map((time) => this.place(timelineDiv("line"), time));
    return timelineDiv("background", ...bands, ...lines);
  }

  /** Returns a row with the visible notes, or no row if there are none. */
  noteRows() {
    const visible = this.data.notes.filter((note) => this.isVisible(note));
    if (!visible.length) return [];

    const notes = visible.map(({ from, to, text, kind = "" }) =>
      this.place(labelledTimelineDiv(`note ${kind}`, text), from, to),
    );
    return [timelineRowDiv("above", notes)];
  }

  /** Returns the rows of each side, with a gap between two sides. The first gap shows the cuts. */
  rowsBySide(cuts) {
    const cutLines = cuts
      .filter(({ text }) => text)
      .map(({ from, to, text }) => this.place(labelledTimelineDiv("cut-line", text), from, to));
    const sides = [...new Set(this.data.rows.map(({ side }) => side))];

    const elements = [];
    for (const [sideIndex, side] of sides.entries()) {
      if (sideIndex > 0) elements.push(timelineRowDiv("gap", sideIndex === 1 ? cutLines : []));

      const rows = this.data.rows.filter((row) => row.side === side);
      for (const [rowIndex, row] of rows.entries()) {
        const sideLabel = rowIndex === 0 ? (side ?? "") : "";
        elements.push(timelineRowDiv("bars", this.trackItems(row), sideLabel, row.name));
      }
    }
    return elements;
  }

  axisRow(ticks) {
    const labels = ticks.map((time) =>
      this.place(labelledTimelineDiv("tick", `${time / 1000} s`), time),
    );
    return timelineRowDiv("below", labels);
  }

  trackItems({ bars = [], marks = [] }) {
    const visibleBars = bars.filter((bar) => this.isVisible(bar));
    const visibleMarks = marks.filter(({ at }) => this.isVisible({ from: at, to: at }));
    return [
      ...visibleBars.map((bar) => this.bar(bar)),
      ...visibleMarks.map((mark) => this.mark(mark)),
    ];
  }

  bar({ from, to, owner, kind = "", text = owner ?? "", title = text }) {
    const element = labelledTimelineDiv(`bar ${kind}`, kind === "uncertain" ? "" : text);
    this.place(element, from, to);

    const isOngoing = to >= (this.data.now ?? this.data.to);
    element.classList.toggle("lasts", isOngoing);
    if (owner) element.style.setProperty("--owner", this.assignColour(owner));
    element.title = title;
    return element;
  }

  mark({ at, sign, kind = "", title = "" }) {
    const element = this.place(timelineDiv(`mark ${kind}`, sign), at);
    element.title = title;
    return element;
  }

  isVisible({ from, to }) {
    return to > this.data.from && from < this.data.to;
  }

  /** Positions an element at a time or over a period, and returns the element. */
  place(element, from, to = from) {
    const left = this.percentOf(from);
    element.style.left = `${left.toFixed(3)}%`;
    if (to > from) element.style.width = `${(this.percentOf(to) - left).toFixed(3)}%`;
    return element;
  }

  /** Returns the position of a time in a track. A time outside the range is at the nearer end. */
  percentOf(time) {
    const { from, to } = this.data;
    return Math.max(0, Math.min(100, ((time - from) / (to - from)) * 100));
  }
}

// Elements

const timelineDiv = (kind, ...children) => {
  const element = document.createElement("div");
  element.className = `tl-${kind}`;
  element.append(...children);
  return element;
};

/** Returns an element with its text in a label of its own, which can be measured and moved. */
const labelledTimelineDiv = (kind, text) =>
  text ? timelineDiv(kind, timelineDiv("text", text)) : timelineDiv(kind);

const timelineRowDiv = (kind, items, side = "", name = "") => {
  const track = timelineDiv("track", ...items);
  return timelineDiv(`row ${kind}`, timelineDiv("side", side), timelineDiv("name", name), track);
};

// Fitting the labels

/** Widens the first two columns to their longest labels, which would otherwise cover the tracks. */
const widenTimelineColumns = (container) => {
  for (const column of ["side", "name"]) {
    container.style.removeProperty(`--${column}`);
    const labels = [...container.querySelectorAll(`.tl-${column}`)];
    const overflowing = labels.filter((label) => label.scrollWidth > label.clientWidth);
    if (!overflowing.length) continue;

    const widest = Math.max(...overflowing.map((label) => label.scrollWidth));
    container.style.setProperty(`--${column}`, `${widest + LABEL_GAP}px`);
  }
};

const fitTimelineLabels = (container) => {
  // All tracks are measured before any label moves, so that the browser lays them out once.
  const tracks = [...container.querySelectorAll(".tl-track")].map(measureTimelineTrack);
  for (const track of tracks) {
    if (track.hasBars) {
      fitBarLabels(track);
    } else {
      fitLabels(track);
    }
  }
};

/** Returns the room that a track has for labels, and the place of each label, in pixels. */
const measureTimelineTrack = (track) => {
  // The rows without bars have no name either, so their labels may use the whole row.
  const hasBars = track.matches(".bars > *");
  const bounds = (hasBars ? track : track.parentElement).getBoundingClientRect();

  const labels = [...track.querySelectorAll(".tl-text")].map((element) => {
    const { left, width } = element.getBoundingClientRect();
    const bar = element.parentElement.getBoundingClientRect();
    const isOngoing = element.parentElement.classList.contains("lasts");
    return { element, left, width, bar, isOngoing };
  });
  return { hasBars, bounds, labels };
};

/**
 * Moves the labels of notes, cuts or ticks until each is whole and none covers another. The last
 * label always shows. Others are hidden if there is no room near their time.
 */
const fitLabels = ({ bounds, labels }) => {
  // From right to left, push each label to the left of its neighbour. Reversing after the sort
  // puts the last label first even among labels at the same place.
  const rightToLeft = labels.toSorted((a, b) => a.left - b.left).reverse();
  const shown = [];
  let rightLimit = bounds.right;
  let room = bounds.width;
  for (const { element, left, width } of rightToLeft) {
    const pushedLeft = Math.min(left, rightLimit - width);
    const isTooFarFromItsTime = left - pushedLeft > 2 * width;
    element.hidden = shown.length > 0 && (width > room || isTooFarFromItsTime);
    if (element.hidden) continue;

    shown.unshift({ element, left, width, pushedLeft });
    rightLimit = pushedLeft - LABEL_GAP;
    room = room - width - LABEL_GAP;
  }

  // From left to right, labels that were pushed out of the row push the others back.
  let leftLimit = bounds.left;
  for (const { element, left, width, pushedLeft } of shown) {
    const finalLeft = Math.max(leftLimit, pushedLeft);
    element.style.translate = `${finalLeft - left}px`;
    leftLimit = finalLeft + (width + LABEL_GAP);
  }
};

/**
 * Hides the labels that do not fit into their bars. The label of the latest ongoing bar is always
 * shown, beside the bar if the bar is too short.
 */
const fitBarLabels = ({ bounds, labels }) => {
  // That label comes first, because beside its bar it can take the room of others.
  const ordered = labels.toSorted((a, b) => b.isOngoing - a.isOngoing || b.bar.left - a.bar.left);
  let rightLimit = bounds.right;
  for (const [index, { element, width, bar, isOngoing }] of ordered.entries()) {
    const fitsInside = bar.left + width <= Math.min(bar.right, rightLimit);
    if (fitsInside) continue;

    const mustShow = index === 0 && isOngoing;
    element.hidden = !mustShow;
    if (element.hidden) continue;

    const fitsAfter = bar.right + width <= bounds.right;
    const left = fitsAfter ? bar.right : Math.max(bounds.left, bar.left - width);
    element.classList.add("beside");
    element.style.translate = `${left - bar.left}px`;
    rightLimit = left;
  }
};
