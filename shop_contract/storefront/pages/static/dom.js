// Creates elements: h("button", { class: "big", onclick: buy }, "Buy").
// Strings always become text nodes, never markup.

const SVG = "http://www.w3.org/2000/svg";

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Record<string, any>} [attributes] Names that begin with "on" add event listeners.
 * @param {...any} children Nested lists are flattened; null and undefined are skipped.
 * @returns {HTMLElementTagNameMap[Tag]}
 */
export const h = (tag, attributes, ...children) =>
  fill(document.createElement(tag), attributes, children);

export const svg = (tag, attributes, ...children) =>
  fill(document.createElementNS(SVG, tag), attributes, children);

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (value === true) element.setAttribute(name, "");
    else if (value !== false && value !== null && value !== undefined) {
      element.setAttribute(name, value);
    }
  }
  element.append(
    ...children.flat(Infinity).filter((child) => child !== null && child !== undefined),
  );
  return element;
}

// Gives an element new content by changing only what differs, so that scroll positions, selections,
// the focus and the current notice stay. A button with the same id and text keeps its old listeners.
export function renew(element, ...children) {
  const focused = document.activeElement;
  const status = document.getElementById("status");
  patchChildren(element, children.flat(Infinity).filter(Boolean));
  const title = /** @type {HTMLElement | null} */ (document.querySelector("#main h1"));
  if (status && !status.isConnected) title?.after(status);
  if (!focused.isConnected) (document.getElementById(focused.id) ?? title)?.focus({ preventScroll: true });
}

// Nodes with the same key stand for the same thing.
function keyOf(node) {
  const name = node.id || (node.dataset?.order ?? node.dataset?.line ?? node.getAttribute?.("class"));
  return [node.nodeName, name, node.nodeName === "BUTTON" ? node.textContent : ""].join();
}

function patchChildren(parent, children) {
  const unused = [...parent.childNodes].filter(({ id }) => id !== "status");
  const nodes = children.map((fresh) => {
    const key = keyOf(fresh);
    const at = unused.findIndex((old) => keyOf(old) === key);
    return at < 0 ? fresh : patch(unused.splice(at, 1)[0], fresh);
  });
  for (const old of unused) old.remove();
  let next = null;
  for (const node of nodes.reverse()) {
    const isLate = next && node.compareDocumentPosition(next) & Node.DOCUMENT_POSITION_PRECEDING;
    if (node.parentNode !== parent || isLate) parent.insertBefore(node, next);
    next = node;
  }
}

function patch(old, fresh) {
  if (old.isEqualNode(fresh) || old.hasAttribute?.("aria-busy")) return old;
  if (old instanceof Text) return Object.assign(old, { data: fresh.data });
  for (const { name } of [...old.attributes]) if (name !== "style" && !fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) old.setAttribute(name, value);
  if (old instanceof HTMLInputElement && old !== document.activeElement) old.value = fresh.value;
  patchChildren(old, [...fresh.childNodes]);
  return old;
}

// Asks for confirmation in a dialog, and resolves to the answer. The dialog is outside the view,
// which may be updated meanwhile. `near` is the control that asks.
export function confirmed(near, question, yes, no) {
  const answer = (id, text, kind) => {
    const onclick = () => dialog.close(id);
    return h("button", { type: "button", id, class: kind, autofocus: id === "no", onclick }, text);
  };
  const dialog = h(
    "dialog",
    { "aria-labelledby": "question" },
    h("p", { id: "question" }, question),
    h("div", { class: "buttons" }, answer("yes", yes, "primary"), answer("no", no, "quiet")),
  );
  document.body.append(dialog);
  dialog.showModal();
  return new Promise((decide) =>
    dialog.addEventListener("close", () => {
      dialog.remove();
      near.focus({ preventScroll: true });
      decide(dialog.returnValue === "yes");
    }),
  );
}

// Whether a control's action is in progress.
export const isBusy = () => document.querySelector("#main button[aria-busy]") !== null;

// The title of a view. `view` names it, so that programs need not depend on the wording.
export const heading = (view, text, attributes = {}) =>
  h("h1", { "data-view": view, ...attributes }, text);

export const button = (text, id, kind = "") =>
  h("button", { type: "button", id, class: kind }, text);

// A section that is collapsed until its title is clicked.
export const folded = (id, title, ...parts) =>
  h("details", { class: "panel", id }, h("summary", {}, title), parts);

export function field(label, control, hint) {
  const id = control.id;
  const note = hint ? h("p", { class: "hint", id: `${id}-hint` }, hint) : null;
  if (note) control.setAttribute("aria-describedby", note.id);
  return h("div", { class: "field" }, h("label", { for: id }, label), control, note);
}

// A <time> element for a Unix time in seconds.
export function time(seconds) {
  const date = new Date(seconds * 1000);
  const words = date.toLocaleString(undefined, { dateStyle: "medium", timeStyle: "short" });
  return h("time", { datetime: date.toISOString() }, words);
}
