// Helpers that create elements: h("a", { href }, "text"). Strings are never parsed as HTML.

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Record<string, any>} [attributes] Names that begin with "on" add event listeners.
 * @param {...any} children Nested lists are flattened; null and undefined are skipped.
 * @returns {HTMLElementTagNameMap[Tag]}
 */
export function h(tag, attributes, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (value !== null && value !== undefined) element.setAttribute(name, value);
  }
  element.append(...children.flat(Infinity).filter((child) => child !== null && child !== undefined));
  return element;
}

// Gives `parent` new children by changing only what differs, so that links, selections, the focus
// and scroll positions stay.
export function patchChildren(parent, children) {
  // A table row is identified by its first link, and anything else by its position among its kind.
  const keyOf = (node) => [node.nodeName, (node.nodeName === "TR" ? node.querySelector("a") : node)?.href].join();
  const unused = [...parent.childNodes];
  const nodes = children.map((fresh) => {
    const at = unused.findIndex((old) => keyOf(old) === keyOf(fresh));
    return at < 0 ? fresh : patch(unused.splice(at, 1)[0], fresh);
  });
  for (const old of unused) old.remove();
  for (const [at, node] of nodes.entries()) if (parent.childNodes[at] !== node) parent.insertBefore(node, parent.childNodes[at]);
}

function patch(old, fresh) {
  if (old.isEqualNode(fresh)) return old;
  if (old instanceof Text) return Object.assign(old, { data: fresh.data });
  for (const { name } of [...old.attributes]) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) old.setAttribute(name, value);
  patchChildren(old, [...fresh.childNodes]);
  return old;
}

// Returns a scrollable table. Each column is [title, class], and each row is a list of cells.
export function table(columns, rows, caption) {
  const cell = (tag, content, style) => h(tag, style ? { class: style } : {}, content);
  const line = (cells) => h("tr", {}, cells.map((content, at) => cell("td", content, columns[at][1])));
  const head = h("tr", {}, columns.map(([title, style]) => cell("th", title, style)));
  return h(
    "div",
    { class: "wide", tabindex: "0", role: "region", "aria-label": caption },
    h("table", {}, h("thead", {}, head), h("tbody", {}, rows.map(line))),
  );
}

// Returns a scrollable box for hex data of any length.
export const bytes = (hex, caption) =>
  h("div", { class: "bytes", tabindex: "0", role: "region", "aria-label": caption }, h("code", {}, hex));

// Returns a list of names and values, omitting entries without a value.
export function facts(pairs) {
  const shown = pairs.filter(([, value]) => value !== null && value !== undefined);
  return h("dl", { class: "facts" }, shown.map(([name, value]) => [h("dt", {}, name), h("dd", {}, value)]));
}
