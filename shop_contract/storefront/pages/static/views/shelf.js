// The owner's table of prices and stock. Prices are in the currency that customers see.
// Unsaved edits are kept in the tab, so they survive other actions, other shapes and reloads.

/** @import { App, Catalogue } from "../types.js" */

import { nameOf } from "../candle.js";
import { find } from "../catalogue.js";
import { button, confirmed, field, h, renew } from "../dom.js";
import { draft, setDraft } from "../drafts.js";
import { OutcomeUnknown, refusal } from "../errors.js";
import { editable, entered, price as priceWords } from "../money.js";
import RULES from "../rules.js";
import { explain } from "../words.js";

const LARGE_CHANGE_PERCENT = 50n;
let shape = 0; // The shape whose rows are shown.

/** @returns {Record<string, string>} What was typed, by "price-SHAPE-SIZE-SCENT" or "stock-…". */
const edits = () => draft("shelf") ?? {};

const editName = (kind, design) => [kind, design.shape, design.size, design.scent].join("-");

// An undefined text removes the edit.
const setEdit = (name, text) => setDraft("shelf", { ...edits(), [name]: text });

const forgetEdits = () => setDraft("shelf", undefined);

// The edits, each with its `kind`, its `design` and that design's `sku`.
const editsIn = (catalogue) =>
  Object.entries(edits()).map(([name, text]) => {
    const [kind, ...numbers] = name.split("-");
    const [shape, size, scent] = numbers.map(Number);
    const design = { shape, size, scent };
    return { name, text, kind, design, sku: find(catalogue, design) };
  });

const savedText = (world, kind, sku) => (kind === "price" ? editable(sku.price, world) : "0");

// Text that means what is saved is no edit, however it is written. Kept as one, it would hide a
// later change, and undo it at the next save.
function isSaved(world, { kind, text, sku }) {
  if (kind === "stock") return Number(text) === 0;
  return text === savedText(world, kind, sku) || entered(text, world) === sku.price;
}

/**
 * The form, the `designs` that it shows, and `show` for a newer catalogue.
 * @param {App} app
 * @param {Catalogue} catalogue
 */
export function shelfPart(app, catalogue) {
  const { world } = app;
  if (shape >= catalogue.shapes.length) shape = 0;
  const options = catalogue.shapes.map((name, at) => h("option", { value: at, selected: at === shape }, name));
  const select = h("select", { id: "shelf" }, options);
  select.addEventListener("change", () => {
    shape = Number(select.value);
    app.refresh();
  });
  const designs = catalogue.sizes.flatMap((_, size) => catalogue.scents.map((_, scent) => ({ shape, size, scent })));
  const unsaved = h("p", { class: "hint", id: "unsaved" });
  const discard = button("Discard changes", "discard-shelf", "quiet");
  const count = () => {
    const { length } = Object.keys(edits());
    unsaved.textContent = length ? `${length} unsaved change${length > 1 ? "s" : ""}.` : "";
    discard.hidden = !length;
  };
  const rows = designs.map((design) => shelfRow(world, catalogue, design, count));
  const show = (newer) => {
    catalogue = newer;
    for (const edit of editsIn(catalogue)) if (isSaved(world, edit)) setEdit(edit.name, undefined);
    rows.forEach((row) => row.show(catalogue));
    count();
  };
  discard.addEventListener("click", () => {
    forgetEdits();
    app.refresh();
  });
  const save = h("button", { type: "submit", id: "save-shelf", class: "primary" }, "Save changes");
  const onsubmit = (event) => {
    event.preventDefault();
    app.change(save, () => saveShelf(app, save));
  };
  const titles = ["Size and scent", `Price (${world.rate?.currency ?? world.unit})`, "In stock", "Add"];
  const head = h("thead", {}, h("tr", {}, titles.map((name) => h("th", { scope: "col" }, name))));
  const table = h("table", {}, head, h("tbody", {}, rows.map(({ row }) => row)));
  const part = h(
    "form",
    { class: "panel", onsubmit },
    h("h2", {}, "Stock and prices"),
    field("Shape", select),
    h("div", { class: "wide", tabindex: 0, role: "region", "aria-label": "Stock and prices" }, table),
    h("p", { class: "hint" }, "A price of 0 ends the sale. A negative number takes candles off the shelf."),
    h("div", { class: "buttons" }, save, discard),
    unsaved,
  );
  show(catalogue);
  return { part, designs, show };
}

function shelfRow(world, catalogue, design, onEdit) {
  const name = `${catalogue.sizes[design.size]}, ${catalogue.scents[design.scent]}`;
  let sku = find(catalogue, design);
  const inputOf = (kind, label, inputmode) => {
    const input = h("input", { id: `${kind}-${design.size}-${design.scent}`, "aria-label": `${label}, ${name}`, inputmode });
    input.addEventListener("input", () => {
      const [edit, text] = [editName(kind, design), input.value];
      if (kind === "price" && !(edit in edits())) setDraft(`seen ${edit}`, String(sku.price));
      setEdit(edit, isSaved(world, { kind, text, sku }) ? undefined : text);
      onEdit();
    });
    return input;
  };
  const inputs = { price: inputOf("price", "Price", "decimal"), stock: inputOf("stock", "Add to stock", "text") };
  const stock = h("td");
  const show = (newer) => {
    sku = find(newer, design);
    renew(stock, new Text(String(sku.stock)));
    for (const [kind, input] of Object.entries(inputs)) {
      const text = edits()[editName(kind, design)] ?? savedText(world, kind, sku);
      // "12.5" may be on its way to "12.55".
      const isBeingTyped = input === document.activeElement && isSaved(world, { kind, text: input.value, sku });
      if (input.value !== text && !isBeingTyped) input.value = text;
    }
  };
  const cells = [h("th", { scope: "row" }, name), h("td", {}, inputs.price), stock, h("td", {}, inputs.stock)];
  return { row: h("tr", {}, cells), show };
}

// Checks every edit. Throws a refusal that names the first wrong row.
function changesOf(world, catalogue) {
  const [prices, stocks] = [[], []];
  for (const { name, text, kind, design, sku } of editsIn(catalogue)) {
    const row = { name, text, design, sku, label: nameOf(catalogue, design) };
    const wrong = (words) =>
      Object.assign(refusal(`wrong_${kind}`, `Nothing was saved. The ${row.label}: ${words}`), {
        fields: [`${kind}-${design.size}-${design.scent}`],
        design,
      });
    if (kind === "price") {
      const price = entered(text, world);
      if (price === null) throw wrong(`“${text}” is not a price. Write it like ${world.rate ? editable(entered("12", world), world) : "0.0043"}.`);
      if (price !== sku.price) prices.push({ ...row, price });
      continue;
    }
    if (!/^([+-]?\d+)?$/.test(text.trim())) throw wrong(`“${text}” is not a whole number.`);
    const change = Number(text);
    if (sku.stock + change < 0) throw wrong(`only ${sku.stock} are in stock.`);
    if (sku.stock + change > RULES.max_stock) throw wrong("that stock is too large.");
    if (change) stocks.push({ ...row, change });
  }
  return { prices, stocks };
}

/** @param {{sku: {price: bigint}, price: bigint}} row */
const isLarge = ({ sku, price }) =>
  100n * (price > sku.price ? price - sku.price : sku.price - price) > LARGE_CHANGE_PERCENT * sku.price;

// Whether the price was changed elsewhere after the owner began to edit it.
const isOvertaken = ({ name, sku }) => draft(`seen ${name}`) !== String(sku.price);

function confirmPrices(world, save, prices) {
  const describe = ({ label, sku, price }) =>
    `${label} from ${priceWords(sku.price, world)} to ${price ? priceWords(price, world) : "not for sale"}`;
  const doubt = (words, rows) => (rows.length ? `${words}: ${rows.map(describe).join("; ")}. ` : "");
  const doubts =
    doubt("This is a large change", prices.filter(isLarge)) +
    doubt("This replaces a price that has changed since you began", prices.filter(isOvertaken));
  return !doubts || confirmed(save, `${doubts}Save it?`, "Save it", "Go back");
}

/** @param {App} app */
async function saveShelf(app, save) {
  const { world } = app;
  let changes;
  try {
    changes = changesOf(world, await world.catalogue());
  } catch (error) {
    if (error.design && error.design.shape !== shape) {
      shape = error.design.shape;
      await app.refresh();
    }
    throw error;
  }
  const { prices, stocks } = changes;
  if (!(await confirmPrices(world, save, prices))) return;
  for (const batch of batches(prices)) {
    await world.setPrices(batch.map(({ design, price }) => ({ ...design, price })));
    batch.forEach(({ name }) => setEdit(name, undefined));
  }
  try {
    for (const batch of batches(stocks)) await addStock(world, batch);
  } catch (error) {
    if (prices.length) error.words = `The prices are saved, but not the stock. ${explain(error).words}`;
    throw error;
  }
  const saved = [prices.length && "prices", stocks.length && "stock"].filter(Boolean);
  if (saved.length) return app.done("shelf-saved", `Saved: ${saved.join(" and ")}.`);
  await app.done("shelf-unchanged", "Nothing has changed.");
}

const batches = (rows) =>
  Array.from({ length: Math.ceil(rows.length / RULES.max_changes) }, (_, n) =>
    rows.slice(n * RULES.max_changes, (n + 1) * RULES.max_changes),
  );

// A change of stock counts again if it is sent again. Its edits are therefore dropped before
// it is sent, and restored only if it certainly had no effect.
async function addStock(world, rows) {
  rows.forEach(({ name }) => setEdit(name, undefined));
  try {
    await world.adjustStock(rows.map(({ design, change }) => ({ ...design, change })));
  } catch (error) {
    if (error instanceof OutcomeUnknown) {
      const asked = rows.map(({ label, sku, change }) => `${label}: ${sku.stock} in stock, ${change} to add`);
      const late = world.kind === "chain" ? " It may still change a little later." : "";
      error.words = `It is not known whether the stock was changed (${asked.join("; ")}). Check the stock before you add anything again.${late}`;
    } else rows.forEach(({ name, text }) => setEdit(name, text));
    throw error;
  }
}
