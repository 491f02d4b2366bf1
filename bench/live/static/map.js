// Draws a shop's sites on a world map: the components at each site, the order latency there, and
// which sites are cut off. Components look as in picture.js.
//
//   import { drawMap } from "./map.js";
//   const map = drawMap(element, { act: (place, action) => ..., tools });
//   map.show(places, parts);                   // On every update.
//
// places: [{
//   name: "tokyo",                             // passed to `act`
//   at: [139.7, 35.7],                         // longitude, latitude; null if unknown
//   holds: [{ id: "db2", kind: "database", label: "Database 2", state: "up" }],
//   said: "320 ms",                            // the order latency there
//   late: false,                               // a shopper has been waiting for long
//   fault: null,                               // or what is broken: "partition", "kill", ...
// }]
// parts: as in picture.js, with their current states
//
// A click, or Enter, calls `act` with "cut" or "join", unless the selected tool does
// nothing. Without `act` the map is not interactive.

import { CROWN, PERSON, SHAPES, addStyle, html, set, svg, write } from "./picture.js";

const TALLER = 1.25; // The length of a degree north relative to one east, as between 30 and 45° N.
const AROUND = [16, 12]; // The margin around the outermost sites in degrees: horizontal, vertical.
const LEAST = [70, 45]; // The smallest extent in degrees, because the outlines are coarse.
const GAP = 5; // Pixels between labels.
const ROUNDS = 80;
const WORDS = {
  partition: "cut off",
  "machine-loss": "lost",
  kill: "dead",
  pause: "frozen",
  "one-way": "not heard",
  loss: "loses packets",
  delay: "slow",
};

const STYLE = `
.picture.map { flex: none; min-height: 0; height: auto; margin-top: 0.6rem; font-size: 0.9rem; }
.map .ground { position: relative; height: clamp(15rem, 42cqi, 24rem); min-height: calc(var(--places) * 2.2rem); }
.map .ground > svg { position: absolute; inset: 0; width: 100%; height: 100%; overflow: hidden; }
.map .land { fill: var(--wire); opacity: 0.4; }
.map .lines, .map .pins { fill: none; stroke: var(--quiet); stroke-width: 1.5; }
.map .pins { stroke-width: 9; stroke-linecap: round; }
.map .place { position: absolute; translate: -50% -50%; width: 7.4em; margin: 0; padding: 0.2em 0.3em 0.3em;
  border: 1px solid var(--wire); border-radius: 0.5em; background: var(--ground); color: inherit;
  font: inherit; text-align: center; touch-action: manipulation; }
.map .place > * { display: block; }
.map .name { text-transform: capitalize; }
.map button.place { cursor: pointer; }
.map button.place:hover { border-color: var(--text); }
.map .place:focus-visible { outline: 4px solid var(--text); outline-offset: 2px; z-index: 1; }
.map .wait { color: var(--quiet); font-variant-numeric: tabular-nums; }
.map .wait svg { width: 0.7em; height: 0.9em; margin-right: 0.3em; fill: currentColor; }
.map .holds svg { width: 1.35em; height: 1.5em; margin: 0 0.08em; }
.map .broken { border: 2px dashed var(--gone); }
.map .broken .holds { opacity: 0.45; }
.map .late .wait, .map .broken .name { color: var(--gone); }
.map .fault { position: absolute; inset: auto 0 -0.7em; width: max-content; margin: auto; padding: 0 0.5em;
  border-radius: 1em; background: var(--gone); color: var(--ground); font-size: 0.85em; }
.map .fault:empty { display: none; }
.map .about { margin: 0.3rem 0 0; color: var(--quiet); font-size: 0.85rem; }
`;

// The outlines of all land, in half degrees: Natural Earth, 1:110 million, simplified further.
const LAND = `M-136 -108l6-1-8-2-11 5 7-2 3 3zM346 -82l2-1-2-5-7-5-6 1zM349 -72l5-4 3 1-7-8-2 4 1 4-4 6zM100
-27l1-4-7-19-6 0-1 6 2 12 6 3 3 5zM287 -28l4-2 2-8 13-14 0-10-6-13-7-3-3 2-3-2-6 2-5 7-2-2 2 5-4-4-3 5-6
2-27-7-6 2 1 5-4 11 1-1-1 4 1 5 14 5 9 11 8-2 6 8 8-2-2-6 9-5 4 13zM268 -2l3-5 6 4 12-5 12-13-5 1-7
5-4-4-10 2 2 2-1 4-10 3-2 2 3 2-6 2zM250 3l-10-3 2-3 5 2-4-3 3-7-3 2-1 4-1-6-2 0-1 5 2 7zM212 -12l-7 4-14
19 4-1 13-10-1-1 5-5zM236 4l2-2-2 0-4-10-12 2-2 5 1 5 7 2 7 8 5-3-3-5zM282 74l-1-4-9-3-2 2-8-1 2-2-4-3-1 4
20 9 2 6 3-2zM-112 101l-2-1 7-2 1-5-2 3-3-2-8 1 4 6 3 2zM-6 117l-2-2 4 0-2-3 9-7 0-2-13-3 3 3-4 1 3 1-1 2 3
1-6 6 2 3zM-29 133l2-3-10-3-9 1 2 1-4 1 4 1-5 0zM360 138l11-5 9-1-5-1-1-2-14 3-5-3 3-4-11-2-6-3-14 0-3-4
2-1-2-5-10-8-2 12 17 11-9-4-1 3-6-1-5-3 2-2-26 0-14-9 10-1 3-4-7-11-21-13 4-6-1-4-5-1 1 5-5 2 2 3-9-1 1
4-7-4 2-3 7 0-7-5 6-7-1-7-11-10-10-3-1-2-4 2-5-3 7-13-1-4-8-6 0 3-10 7-2-9 8-7 2-8-5 3-3 7-3 3 1 7-4 11-6-2
1 4-6 10-9-3-13-11-1-11-5-5-8 16-2 11-4-1-8 9-18 0-2 3-4-1-6 3-3 4-4 0 8-12 4 0 5 5 1-5 6-3-9-11-24-9-2
9-16 22 1 3-2-4-3 5 9-16 1-7 12-12-2-2 4-2 13 3 0-3-7-13-17-17 2-23-10-8 1-8-6-3 0-6-5-5-8-6-15 0-1 5-6 9-7
21 4 9-1 7-8 15 2 8-3 4-5-1-3 4-4 0-21-4-10 7-9 13 2 5-1 8 2 5 6 8 7 5 0 5 7 7 8-2 23 5 3-1-1-6 17-7 5 5
15-4 10 0 4 11-17 0-3 6 15 5 16-1 0 2-10 5 5 5-8-2 3-3-5-1-3 2 2 1-6 1-6-8 3-3-13-1 3-6-3-2-6 8 0 2-13
8-1-3 12-8-3 1-2-5-1 4-13 9-12-3-10-13-7-1-7 2-1 12 16 2 1 4-7 5 6 0-1 3 7 0 6 6 7 1 1 7 4 1-2-4 3-3 17 1 4
1 0 5 5-1-1 4 11 2-15 1 0 5 8 4-3 2-12-7-2-2 4-3-6-8-6-1-5 8-10-2-1 7 28 16 18 2 7-1-3-1 2-1 19-3
1-2-2-1-14 0 8-5 0 2 5-1 5 4 4-1-1 5 6-1 0-3 14 5 13-1 2 1-1 2 16-4 1 1-4 2-1 3 7 4 6-2-2-1 3-6-4-4 2-1 5
4-4 7 3 3 4-4-1 2 3 1 8-2-2 4 48 8 19-3-9-4 35-1 9-5 2 2 15-1-2 2 3 1 37-4 4-3 17-2 3 1-1 2zM-181 139l0-2 3
2 3-5 4 6 6-1 2-1 0-3-9-2-14-9-3-6 4-4 20-4 1-3 4-5 3 3-3 4 7 4-4 5 2 2-1 5 8 0 9-3 0-4 4-2 6 5 5-8 9-4
4-5-9-4-13 0-9-6 12 4 1-6 6 0 2 2 1-2-11-5-1 2 3 2-5-1-7-4 1-3-11-4-1-5-1 4 2-7-12-8 2-13-7
10-20-1-5-2-3-12 3-6 4-3 5 1 3 5 7 1-4-11 11-1-1-9 5-4 4 1 5-2 4 5 6 3 1-7 3 6 4-3 12 0-1-1 11-8 11-4 2-8
11-3 1-2 9-1 9-4 2-5-8-11-5-18-13-6-3-7-10-12-9 1 3-6-4-3-7-1 0-4-5 0 3-3-8-6 3-5-6-5 2-4-6-3-8 3-1 8 3 3-3
1 6 8-4-1 2 12 4 9 3 25-3 5-9 6-11 17 3 7-2 3 8 10-2 9-3 1-3-4-9 6-4 7-32 10-21 26-2 1 1-4 10-13-5 2-6 6 2
2-7 9-6 3-8 12 0 15 4-2-1 4-9 4-13 14-26 6-9-4 2 5-16-11-13-3 15 6 1 3-10-1 0 2-8 4 3 3 7 2 0 2-8-1-6 2 13
1-11 5 21 6 40-5 17 3 38-6 2 2 4 1 9-3 8 2 3-2 4 3-5 2 3 4zM-228 146l8 0 4-3-1 3 4 0 4-4 7-2-3-2-27 0-3 2
10 1-14 2zM-173 146l8 2 3-4 6 2 12-3 8-3 2-2-4-1 14-3-4-4-8 3 7-6-9 0 6-3-18 5-5-1-1 3 8 0 2 4-12 5-19 1-3
3 3 3zM-241 143l-11 1 4 3-2 2 15-1 4-1zM-216 152l4 0-1-2-22 0 4 3zM115 141l-12 2 8 7 27 3-21-4-6-4zM-189
154l29-4-25 0-3 3-6 1zM37 159l6-1-11-4-11 5zM200 158l-18 3 10 2 8-3zM-174 159l-8-3-11 4 8 3zM-137
166l13-1-30-6 3-2-10-5-18 1 3 1-1 2 7-1-6 2 6 2-4 2 10 0-19 3zM-54 167l12-2-21-1 39-1-16-3 5 0-4-2 2-4-6-1
3-1-1-2 2-1-8-2 2-3-5 1 6-4-7 2-2-3 8 0-35-9-6-6-1-5-10 2-6 5-5 7 6 6-7-1 0 3 6-1-9 2 3 2-8 6-20 1-6 2 9
1-13 1 16 3-5 1 11 4 36-1-5 2 7 1z`;

const sheet = new CSSStyleSheet();
sheet.replaceSync(STYLE);

// Moves overlapping boxes apart as little as possible, and keeps them in view.
function untangle(boxes, size) {
  for (let round = 0; round < ROUNDS; round++) {
    boxes.forEach((one, at) => {
      for (const other of boxes.slice(0, at)) {
        const over = [0, 1].map(
          (axis) => (one.size[axis] + other.size[axis]) / 2 + GAP - Math.abs(one.at[axis] - other.at[axis]),
        );
        if (Math.min(...over) <= 0) continue;
        const axis = over[0] < over[1] ? 0 : 1;
        const step = (over[axis] / 2) * (one.at[axis] < other.at[axis] ? -1 : 1);
        one.at[axis] += step;
        other.at[axis] -= step;
      }
      one.at = one.at.map((middle, axis) => {
        const half = one.size[axis] / 2;
        return Math.max(half, Math.min(size[axis] - half, middle));
      });
    });
  }
}

class WorldMap {
  constructor(element, { act = null, tools = { value: "cut" } }) {
    this.act = act;
    this.tools = tools;
    this.labels = new Map();
    this.land = svg("path", { class: "land", d: LAND });
    this.lines = svg("path", { class: "lines" });
    this.pins = svg("path", { class: "pins" });
    const chart = svg("svg", { "aria-hidden": "true" }, this.land, this.lines, this.pins);
    this.ground = html("div", "ground", chart);
    this.about = html("p", "about");
    this.about.hidden = !act;
    element.classList.add("picture", "map");
    element.replaceChildren(this.ground, this.about);
    new ResizeObserver(() => this.arrange()).observe(this.ground);
  }

  show(places, parts) {
    const now = new Map(parts.map((part) => [part.id, part]));
    const isNew = places.some(({ name }) => !this.labels.has(name));
    this.ground.style.setProperty("--places", places.length);
    for (const place of places) {
      if (!this.labels.has(place.name)) this.labels.set(place.name, this.make(place));
      showPlace(this.labels.get(place.name), place, now);
    }
    const click = this.tools.value ? " A click cuts a place off, or brings it back." : "";
    write(this.about, `How long an order takes in each place.${click}`);
    if (isNew) this.arrange();
  }

  make({ name, at }) {
    const wait = html("span", "wait", svg("svg", { viewBox: "0 0 12 15", "aria-hidden": "true" }), html("span"));
    wait.firstElementChild.append(svg("path", { d: PERSON }));
    const more = ["holds", "fault", "spoken"].map((kind) => html("span", kind));
    const element = html(this.act ? "button" : "div", "place", html("span", "name", name), wait, ...more);
    if (this.act) {
      element.type = "button";
      element.addEventListener("click", () => {
        const isBroken = element.classList.contains("broken");
        if (this.tools.value) this.act(name, isBroken ? "join" : "cut");
      });
    }
    this.ground.append(element);
    return { element, at };
  }

  // Scales the map to the available space, and puts each label below its pin.
  arrange() {
    const size = [this.ground.clientWidth, this.ground.clientHeight];
    if (!size[0]) return;
    const labels = [...this.labels.values()];
    const known = labels.flatMap(({ at }) => (at ? [at] : []));
    const [wide, high] = [0, 1].map((axis) => {
      const all = known.length ? known.map((at) => at[axis]) : [0];
      const [low, top] = [Math.min(...all), Math.max(...all)];
      return { middle: (low + top) / 2, span: Math.max(LEAST[axis], top - low + 2 * AROUND[axis]) };
    });
    const scale = Math.min(size[0] / wide.span, size[1] / high.span / TALLER);
    const project = ([east, north]) => [
      size[0] / 2 + (east - wide.middle) * scale,
      size[1] / 2 - (north - high.middle) * scale * TALLER,
    ];
    const away = labels.filter(({ at }) => !at);
    const boxes = labels.map((label) => {
      const { element, at } = label;
      const pin = at ? project(at) : [(size[0] * (away.indexOf(label) + 0.5)) / away.length, size[1]];
      const own = [element.offsetWidth, element.offsetHeight];
      return { element, pin, size: own, at: [pin[0], pin[1] + own[1] / 2 + 2 * GAP] };
    });
    untangle(boxes, size);
    for (const { element, at } of boxes) [element.style.left, element.style.top] = at.map((n) => `${Math.round(n)}px`);
    set(this.land, "transform", `translate(${project([0, 0])}) scale(${scale / 2} ${(-scale * TALLER) / 2})`);
    set(this.land, "display", known.length ? "inline" : "none");
    const pinned = boxes.filter((_, at) => labels[at].at);
    set(this.pins, "d", pinned.map(({ pin }) => `M${pin}h0`).join(""));
    set(this.lines, "d", pinned.map(({ pin, at }) => `M${pin}L${at}`).join(""));
  }
}

function showPlace({ element }, { holds, said, late, fault }, now) {
  set(element, "class", `place${fault ? " broken" : ""}${late ? " late" : ""}`);
  const [, wait, icons, broken, spoken] = element.children;
  write(wait.lastElementChild, said);
  const parts = holds.map((part) => now.get(part.id) ?? part);
  const look = parts.map(({ id, state, leads }) => `${id} ${state} ${leads}`).join();
  if (icons.dataset.look !== look) icons.replaceChildren(...parts.map(icon));
  icons.dataset.look = look;
  write(broken, fault ? (WORDS[fault] ?? fault) : "");
  write(spoken, `; here: ${parts.map(({ label }) => label).join(", ") || "nothing"}`);
}

function icon({ kind, state, leads }) {
  const image = svg("svg", { viewBox: "-2 -12 52 60", class: state, "aria-hidden": "true" });
  image.append(...Object.entries(SHAPES[kind]).map(([name, d]) => svg("path", { class: name, d })));
  if (leads && kind !== "validator") image.append(svg("path", { class: "crown", d: CROWN, transform: "translate(13 -13)" }));
  return image;
}

export function drawMap(element, options = {}) {
  addStyle();
  if (!document.adoptedStyleSheets.includes(sheet)) document.adoptedStyleSheets.push(sheet);
  const map = new WorldMap(element, options);
  return { show: (places, parts) => map.show(places, parts) };
}
