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

// Replaces an element's content, and keeps the focus if its control is still there.
export function renew(element, ...children) {
  const focused = document.activeElement;
  const hadFocus = element.contains(focused);
  const said = element.querySelector("#status"); // The current notice stays.
  element.replaceChildren(...[said, ...children].flat(Infinity).filter(Boolean));
  if (!hadFocus) return;
  const same = focused.id && document.getElementById(focused.id);
  (same || document.querySelector("#main h1")).focus({ preventScroll: true });
}

// Asks for confirmation in a dialog, and resolves to the answer. `near` is the control that asks.
export function confirmed(near, question, yes, no) {
  const answer = (id, text, kind) => {
    const onclick = () => dialog.close(id);
    return h("button", { type: "button", id, class: kind, onclick }, text);
  };
  const dialog = h(
    "dialog",
    { "aria-labelledby": "question" },
    h("p", { id: "question" }, question),
    h("div", { class: "buttons" }, answer("yes", yes, "primary"), answer("no", no, "quiet")),
  );
  near.after(dialog);
  dialog.showModal();
  return new Promise((decide) =>
    dialog.addEventListener("close", () => {
      dialog.remove();
      near.focus();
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
