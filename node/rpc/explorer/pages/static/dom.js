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
