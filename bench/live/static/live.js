// Polls the run's state twice per second, and shows each target: its picture, and its sales in
// every second of the last minute, all on one scale.

import { ignoreRepeatedInput, untilReleased } from "./input.js";
import { drawPicture, drawTools } from "./picture.js";

const PERIOD_MS = 500;
const SHOWN = 60; // Seconds.
const SPACE = "http://www.w3.org/2000/svg";
const SPOILED = "Broken by hand: this trial does not count as a measurement.";
const ENDED = "The run has ended; this is its last state.";
const failure = document.getElementById("failure");
const main = document.getElementById("targets");
const said = document.getElementById("said");
const sections = new Map();
let tools = null;
let isArena = false;
let [requested, displayed] = [0, 0]; // Request numbers, so that a late response never replaces a newer one.

function add(parent, tag, name = "") {
  const element = document.createElement(tag);
  if (name) element.className = name;
  return parent.appendChild(element);
}

function write(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

function time(ms) {
  return ms < 1_000 ? `${Math.round(ms)} ms` : `${(ms / 1_000).toFixed(1)} s`;
}

// Sends an action, and shows why it failed if it did.
async function post(body) {
  const headers = { "Content-Type": "application/json" };
  const response = await fetch("act", { method: "POST", headers, body: JSON.stringify(body) }).catch(() => null);
  const { error = "" } = (await response?.json()) ?? { error: ENDED };
  write(said, error);
}

function makeSection(name) {
  const section = add(main, "section");
  const act = async (part, action) => {
    await post({ target: name, part, action });
    await refresh();
  };
  const picture = drawPicture(add(section, "div"), { act, tools });
  const figure = add(section, "figure", "seconds");
  const chart = document.createElementNS(SPACE, "svg");
  chart.setAttribute("preserveAspectRatio", "none");
  chart.setAttribute("aria-hidden", "true");
  figure.append(chart);
  const caption = add(figure, "figcaption");
  const words = [add(caption, "span"), add(caption, "span")];
  return { section, picture, chart, words, outage: add(section, "p", "outage"), hand: add(section, "p", "hand"), act };
}

// Only a run with several sites has a map.
async function showPlaces(shown, { places, picture }) {
  if (!places.length) return;
  shown.map ??= import("./map.js").then(({ drawMap }) => {
    const element = document.createElement("div");
    shown.section.querySelector(".seconds").before(element);
    return drawMap(element, { act: shown.act, tools });
  });
  (await shown.map).show(places, picture.parts);
}

// One bar per second shows candles sold and, above them, shoppers who gave up. A dashed line
// marks a component that was broken or repaired.
function drawSeconds(chart, { orders, unserved, changes, second }, top) {
  chart.setAttribute("viewBox", `0 0 ${SHOWN} ${top}`);
  const shape = (tag, name, attributes) => {
    const element = document.createElementNS(SPACE, tag);
    element.setAttribute("class", name);
    for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
    return element;
  };
  const bar = (name, at, from, count) =>
    shape("rect", name, { x: SHOWN - orders.length + at + 0.1, y: top - from - count, width: 0.8, height: count });
  const line = (name, x1, y1, x2, y2) => shape("line", name, { x1, y1, x2, y2 });
  chart.replaceChildren(
    line("ground", 0, top, SHOWN, top),
    ...orders.flatMap((count, at) => (count ? [bar("sold", at, 0, count)] : [])),
    ...unserved.flatMap((count, at) => (count ? [bar("left", at, orders[at], count)] : [])),
    ...changes.map((one) => {
      const x = SHOWN - 1 - (second - one.second);
      return line("change", x, 0, x, top);
    }),
  );
}

function outageText({ downtime_s, outage_s, failing_operations }) {
  const downtime = downtime_s ? `${time(1_000 * downtime_s)} of downtime` : "no downtime";
  const outside = outage_s ? time(1_000 * outage_s) : "no time";
  const failing = failing_operations.length ? ` Not yet recovered: ${failing_operations.join(", ")}.` : "";
  return `Since the last fault: ${downtime}, and ${outside} outside the SLO.${failing}`;
}

function show(target, top) {
  if (!sections.has(target.name)) sections.set(target.name, makeSection(target.name));
  const { section, picture, chart, words, outage, hand } = sections.get(target.name);
  section.className = target.phase;
  picture.show(target.picture);
  showPlaces(sections.get(target.name), target);
  drawSeconds(chart, target, top);
  const { heading, completed_singular, completed_plural } = target.words;
  document.title = heading;
  write(document.querySelector("h1"), heading);
  const wait = target.wait_ms === null ? "" : `, each after ${time(target.wait_ms)}`;
  const completed = target.sold === 1 ? completed_singular : completed_plural;
  write(words[0], `${target.sold.toLocaleString("en")} ${completed}${wait}`);
  write(words[1], target.missing ?? `the last minute, up to ${top} per second`);
  write(outage, target.outcome || (target.outage ? outageText(target.outage) : ""));
  write(hand, target.by_hand.length && !isArena ? SPOILED : "");
}

// Shows the rows of the report's first table that have been measured. The first row is its header.
let shownTable = "";
function showTable(rows) {
  if (!rows || JSON.stringify(rows) === shownTable) return;
  shownTable = JSON.stringify(rows);
  document.getElementById("measured").hidden = false;
  const table = document.querySelector("#measured table");
  table.replaceChildren();
  rows.forEach((texts, number) => {
    const row = add(table, "tr");
    for (const [column, text] of texts.entries()) write(add(row, number && column ? "td" : "th"), text);
  });
}

// Only the arena lets viewers choose the arrival rate.
const slider = /** @type {HTMLInputElement} */ (document.getElementById("visits"));
slider.addEventListener("input", () => shown(slider.value));
slider.addEventListener("change", () => post({ rate: Number(slider.value) }));

function shown(value) {
  write(document.getElementById("visits-shown"), String(value));
}

async function refresh() {
  const mine = (requested += 1);
  const response = await fetch("state.json").catch(() => null);
  if (!response) return null;
  const state = await response.json();
  await untilReleased();
  if (mine < displayed) return state;
  displayed = mine;
  write(failure, state.error ?? state.targets.map((target) => target.failure).join(" ").trim());
  if (state.error) return state;
  showTable(state.table);
  isArena = Boolean(state.rate);
  // During a measurement, an accidental click must not spoil the trial.
  tools ??= drawTools(document.getElementById("tools"), { first: isArena ? "machine-loss" : "" });
  document.getElementById("rate").hidden = !isArena;
  if (isArena && document.activeElement !== slider) {
    slider.max = state.rate.most;
    slider.value = state.rate.per_s;
    shown(slider.value);
  }
  const most = state.targets.flatMap(({ orders, unserved }) => orders.map((n, at) => n + unserved[at]));
  const top = Math.max(5, ...most);
  for (const target of state.targets) show(target, top);
  return state;
}

async function follow() {
  const next = setTimeout.bind(null, follow, PERIOD_MS);
  if (document.hidden) return next();
  const state = await refresh().catch((error) => {
    reportError(error);
    return {};
  });
  if (!state) return write(said, ENDED);
  if (state.report) return showReport(state.report);
  next();
}

// The server exits next, and a link to a file would be blocked, so the page keeps a copy.
async function showReport(path) {
  const html = await (await fetch("report.html")).text();
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob([html], { type: "text/html" }));
  link.download = "report.html";
  link.textContent = "Get the report";
  said.replaceChildren("The run is finished. ", link, `, or open ${path}.`);
  document.body.className = "finished";
}

// Shows a programming error on the page; the console has its details.
for (const type of ["error", "unhandledrejection"])
  addEventListener(type, () => write(said, "Something went wrong on this page. Reload it to continue."));

ignoreRepeatedInput();
follow();
