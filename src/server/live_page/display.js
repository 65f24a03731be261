// Lets any module redraw the page or show an error, without importing the modules that draw.

import { byId } from "../../web/dom.js";

const ERROR_SHOWN_MS = 8_000;

let redrawListener = () => {};
let errorTimer = null;

export function onRedraw(listener) {
  redrawListener = listener;
}

/** Redraws the page immediately, so that a change shows before the next poll. */
export function redraw() {
  redrawListener();
}

export function showError(text) {
  byId("error").textContent = text;
  clearTimeout(errorTimer);
  errorTimer = setTimeout(() => {
    byId("error").textContent = "";
  }, ERROR_SHOWN_MS);
}
