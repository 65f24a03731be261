// Finds, creates and updates elements, for the server's live page and the referee's page.

export const byId = (id) => document.getElementById(id);

/**
 * Creates an element, and skips attributes and children that are null or undefined. A string is
 * always text and never markup, because anybody can choose the names that the pages show.
 */
export function html(tag, attributes, ...children) {
  const element = document.createElement(tag);
  for (const [key, value] of Object.entries(attributes || {})) {
    if (value !== null && value !== undefined) element.setAttribute(key, value);
  }
  element.append(...children.filter((child) => child !== null && child !== undefined));
  return element;
}

/** Replaces the children only if they differ, because a replaced element loses the focus. */
export function setChildren(element, ...children) {
  const updated = element.cloneNode(false);
  updated.append(...children);
  if (!element.isEqualNode(updated)) element.replaceChildren(...updated.childNodes);
}
