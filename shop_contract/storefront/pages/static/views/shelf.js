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
  const saved = { price: "", stock: "0" };
  const inputOf = (kind, label, inputmode) => {
    const input = h("input", { id: `${kind}-${design.size}-${design.scent}`, "aria-label": `${label}, ${name}`, inputmode });
    input.addEventListener("input", () => {
      setEdit(editName(kind, design), input.value === saved[kind] ? undefined : input.value);
      onEdit();
    });
    return input;
  };
  const inputs = { price: inputOf("price", "Price", "decimal"), stock: inputOf("stock", "Add to stock", "text") };
  const stock = h("td");
  const show = (newer) => {
    const sku = find(newer, design);
    saved.price = editable(sku.price, world);
    renew(stock, new Text(String(sku.stock)));
    for (const [kind, input] of Object.entries(inputs)) {
      const text = edits()[editName(kind, design)] ?? saved[kind];
      if (input.value !== text) input.value = text;
    }
  };
  const cells = [h("th", { scope: "row" }, name), h("td", {}, inputs.price), stock, h("td", {}, inputs.stock)];
  return { row: h("tr", {}, cells), show };
}

// Checks every edit. Throws a refusal that names the first wrong row.
function changesOf(world, catalogue) {
  const [prices, stocks] = [[], []];
  for (const [name, text] of Object.entries(edits())) {
    const [kind, ...numbers] = name.split("-");
    const [ofShape, size, scent] = numbers.map(Number);
    const design = { shape: ofShape, size, scent };
    const sku = find(catalogue, design);
    const row = { name, text, design, sku, label: nameOf(catalogue, design) };
    const wrong = (words) =>
      Object.assign(refusal(`wrong_${kind}`, `Nothing was saved. The ${row.label}: ${words}`), {
        fields: [`${kind}-${size}-${scent}`],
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

function confirmLarge(world, save, prices) {
  const large = prices.filter(isLarge).map(({ label, sku, price }) => {
    return `${label} from ${priceWords(sku.price, world)} to ${price ? priceWords(price, world) : "not for sale"}`;
  });
  const question = `This is a large change: ${large.join("; ")}. Save it?`;
  return !large.length || confirmed(save, question, "Save it", "Go back");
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
  if (!(await confirmLarge(world, save, prices))) return;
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
  forgetEdits();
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
