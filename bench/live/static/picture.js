// Draws an architecture's current state: its components, the traffic between them, and which
// are busy, leading, down or behind. This one file has no dependencies and includes its styles,
// so a page needs no more than `default-src 'self'`.
//
//   import { drawPicture, drawTools } from "./picture.js";
//   const tools = drawTools(document.getElementById("tools"));
//   const picture = drawPicture(element, { act: (part, action) => ..., tools });
//   picture.show(state);                       // On every update.
//
// The page sets the element's size. The picture fills it, and follows when it is resized.
//
// state: {
//   title: "A replicated database",            // optional
//   said: "Nobody could buy for 20 s.",        // optional: one large sentence
//   alarm: false,                              // optional: it is bad news
//   parts: [{
//     id: "db1",                               // passed to `act`
//     kind: "people" | "dns" | "balancer" | "server" | "cache" | "database" | "edge" |
//           "backup" | "validator",
//     label: "Database 1",
//     state: "up" | "down" | "frozen" | "cut" | "starting" | "behind" | "lies" | "emptied",
//     leads: false,                            // the primary (a crown), or the newest
//                                              // block's proposer (a pen)
//     big: false,                              // a bigger computer
//     busy: 0.2,                               // CPU cores in use, at most 1
//     can: ["kill", "pause", "cut"],           // the actions that `act` accepts
//   }],
//   links: [{ from: "balancer", to: "app1", per_s: 31.5, cut: false }],  // or per_s: null
//   shoppers: { bought: 84, waiting: 2, left: 3, earlier: 1 },  // optional; `earlier`
//                                              // counts those who left before the event
// }
//
// Options, all optional:
//   act(part, action)  Called when a component is clicked or chosen by keyboard. The action is
//                      the selected tool's ("machine-loss", "kill", "pause" or "cut"), or for a
//                      broken component its remedy ("restart", "resume" or "join"). On a focused
//                      component, Enter does the same; P, K, F, C and S power off, kill, freeze,
//                      cut and start it.
//   tools              The result of `drawTools`, which holds the selected tool.
//   isStill            Turns off the animation, for reports.
//
// All pictures on a page share one scale of messages per dot. The page sets the background
// colour as `--ground`, and may style `h2` and `.said`.

const CROSSES_S = 12; // The time in which a dot crosses the whole picture, whatever its size.
const FRAME_MS = 125; // In one frame a dot moves by about its own width.
const DOTS_MAX = 260; // In all pictures together.
const SCALES = [1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000, 5_000, 20_000, 100_000];
const NARROW = 520; // Pixels. Below this width, each row of components is ROW_HIGH pixels high.
const ROW_HIGH = 88;
const PERSON_WIDE = 17 / 48; // As a share of a component's width.
const KEYS = { p: "machine-loss", k: "kill", f: "pause", c: "cut", s: "" };
const REMEDIES = ["restart", "resume", "join", "restore"];
const WORDS = {
  up: "works",
  down: "is dead",
  frozen: "is frozen",
  cut: "is cut off",
  starting: "is starting",
  behind: "is behind",
  lies: "lies",
  emptied: "has lost its orders",
};
const TOOLS = { "": "does nothing", "machine-loss": "powers off", kill: "kills", pause: "freezes", cut: "cuts off" };
// The rows, from the top. A row's second kind is placed in the middle of its first.
const LEVELS = [["dns", "people"], ["edge"], ["balancer"], ["server", "cache"], ["database"], ["backup"]];

// Icons in a 48-unit square: `b` is the body, lit while it works, and `l` the lines on it.
const SHAPES = {
  dns: { b: "M22 5h4v5h14l5 5-5 5H26v22h-4V20H8V10h14z" },
  balancer: { b: "M24 4 45 24 24 44 3 24z", l: "M24 13v9l-9 8M24 22l9 8M24 22v12" },
  server: { b: "M7 6h34v36H7z", l: "M7 18h34M7 30h34M13 12h6M13 24h6M13 36h6" },
  cache: { b: "M5 9h38v30H5z", l: "M27 13l-9 12h6l-2 10 9-13h-6z" },
  database: {
    b: "M7 11c0-7 34-7 34 0v26c0 7-34 7-34 0z",
    l: "M7 11c0 7 34 7 34 0M7 24c0 7 34 7 34 0",
  },
  backup: { b: "M4 8h40v10h-3v23H7V18H4z", l: "M7 18h34M18 26h12" },
  edge: { b: "M8 19v23h32V19l4 0-3-12H7L4 19z", l: "M4 19h40M16 7l-2 12M24 7v12M32 7l2 12M19 42V28h10v14" },
  validator: { b: "M24 5 45 23h-6v19H9V23H3z", l: "M24 19c5 6 4 9 0 10-4-1-5-4 0-10zM20 31h8v11h-8z" },
};
const MARKS = {
  down: "M-5-5 5 5M5-5-5 5",
  frozen: "M-3.5-5V5M3.5-5V5",
  cut: "M-7 0h3M4 0h3M-2-6 2 6",
  starting: "M-6 0h.1M0 0h.1M6 0h.1",
  behind: "M0-6V0l4 3",
  lies: "M0-6V1M0 5.5h.1",
  emptied: "M0-6V1M0 5.5h.1",
};
const CROWN = "M2 15 0 3l7 5 4-8 4 8 7-5-2 12z";
const PEN = "M3 15 5 8 17-4l5 5L10 13zM14-1l5 5";
const PERSON = "M6 0a3 3 0 1 1-.01 0zM0 15c0-10 12-10 12 0z";

const STYLE = `
.picture { --ground: #fbfaf7; --text: #1b1e23; --quiet: #565e6b; --wire: #b9bfc9; --flow: #b45f00;
  --lit: #ffc63d; --edge: #6b4300; --dark: #30343b; --gone: #b3261e; --ice: #9fd3f5;
  container-type: inline-size; display: flex; flex-direction: column; color: var(--text);
  font: 600 1rem/1.15 system-ui, "Segoe UI", Roboto, sans-serif; }
@media (prefers-color-scheme: dark) { .picture { --ground: #14171b; --text: #f1f2f4;
  --quiet: #abb3c0; --wire: #4b535f; --flow: #ffd98f; --lit: #ffc13a; --edge: #2c1b00;
  --dark: #22262d; --gone: #ff8a75; --ice: #8cc8ee; } }
:where(.picture) h2 { margin: 0; font-size: clamp(1.1rem, 3.2cqi, 2.2rem); line-height: 1.2;
  color: var(--quiet); }
:where(.picture) h2::first-letter { text-transform: uppercase; }
:where(.picture) .said { margin: 0; min-height: 2.1em; font-size: clamp(1.5rem, 5.6cqi, 4.2rem);
  font-weight: 800; line-height: 1.05; text-wrap: balance; }
:where(.picture) .said.alarm, .picture .left { color: var(--gone); }
.picture .stage { position: relative; flex: 1; min-height: 16rem; }
.picture .stage > svg, .picture canvas { position: absolute; inset: 0; width: 100%; height: 100%;
  color: var(--flow); }
.picture .scale { margin: 0.8rem 0 0; text-align: right; color: var(--quiet); font-size: 0.85rem; }
.picture .scale::before { content: "● "; color: var(--flow); }
.picture .wire { fill: none; stroke: var(--wire); stroke-width: 2.5; }
.picture .wire.uncounted { stroke-dasharray: 0.1 7; stroke-linecap: round; stroke-width: 3.5; }
.picture .wire.cut { stroke: var(--gone); stroke-dasharray: 3 9; }
.picture .part { position: absolute; translate: -50% calc(var(--icon) * var(--grown, 1) / -2); margin: 0; padding: 0;
  border: 0; border-radius: 0.4em; background: none; color: inherit; font: inherit;
  font-size: var(--size); text-align: center; touch-action: manipulation; }
.picture .part.big { --grown: 1.4; }
.picture .part svg { display: block; width: calc(var(--icon) * var(--grown, 1));
  height: calc(var(--icon) * var(--grown, 1)); margin: 0 auto; overflow: visible; }
.picture .part > span { display: block; width: max-content; max-width: var(--room); margin: 0 auto;
  text-shadow: ${"0 0 0.15em var(--ground), "
    .repeat(8)}0 0 0.3em var(--ground); }
.picture button.part { cursor: pointer; }
.picture button.part:hover .b { stroke-width: 4.5; }
.picture .part:focus-visible { outline: 4px solid var(--text); outline-offset: 3px; }
.picture .b, .picture .l { stroke: var(--edge); stroke-width: 2.5; stroke-linecap: round;
  stroke-linejoin: round; }
.picture .b { fill: var(--lit); }
.picture .l, .picture .mark path { fill: none; }
.picture .glow { fill: var(--lit); opacity: 0.35; }
.picture .crown { fill: var(--lit); stroke: var(--edge); stroke-width: 1.5; }
.picture .mark circle { fill: var(--gone); stroke: var(--ground); stroke-width: 2; }
.picture :is(.starting, .behind) .mark circle { fill: var(--quiet); }
.picture .mark path { stroke: var(--ground); stroke-width: 3.2; stroke-linecap: round; }
.picture .down .b { fill: var(--dark); }
.picture .frozen .b { fill: var(--ice); }
.picture :is(.starting, .behind, .emptied) .b { fill: var(--ground); }
.picture :is(.down, .starting, .behind) :is(.b, .l) { stroke: var(--quiet); }
.picture :is(.down, .frozen, .starting) .glow { display: none; }
.picture .down > span { color: var(--gone); }
.picture .part.people > span { max-width: none; }
.picture .person { fill: var(--quiet); }
.picture .person.waits { fill: var(--gone); }
.picture .spoken { position: absolute; width: 1px; height: 1px; overflow: hidden;
  clip-path: inset(50%); }
.picture-tools { display: flex; flex-wrap: wrap; align-items: center; margin: 0; padding: 0;
  border: 0; gap: 0.2rem; }
.picture-tools legend { float: left; padding: 0 0.4em 0 0; }
.picture-tools label { padding: 0.2em 0.7em; border: 1px solid; border-radius: 2em; cursor: pointer; }
.picture-tools label:has(:checked) { background: #b3261e; border-color: #b3261e; color: #fff; }
.picture-tools label:has([value=""]:checked) { background: #565e6b; border-color: #565e6b; }
.picture-tools label:has(:focus-visible) { outline: 3px solid; outline-offset: 2px; }
.picture-tools input { position: absolute; opacity: 0; }
`;

const SPACE = "http://www.w3.org/2000/svg";
const calm = matchMedia("(prefers-reduced-motion: reduce)");
const pictures = new Set();
let timer = 0;
let scale = 1; // Messages per dot, in all pictures.

function addStyle() {
  if (document.adoptedStyleSheets.some((sheet) => "isPicture" in sheet)) return;
  const sheet = Object.assign(new CSSStyleSheet(), { isPicture: true });
  sheet.replaceSync(STYLE);
  document.adoptedStyleSheets.push(sheet);
}

function svg(tag, attributes = {}, ...children) {
  const element = document.createElementNS(SPACE, tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

function html(tag, name = "", ...children) {
  const element = document.createElement(tag);
  if (name) element.className = name;
  element.append(...children);
  return element;
}

// Only what has changed is written, so that a click or the focus is never lost.
function set(element, name, value) {
  if (element.getAttribute(name) !== String(value)) element.setAttribute(name, value);
}

function write(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

// Draws the choice of what a click does, with `first` selected. With "" a click does nothing, which
// suits pages where it could spoil a measurement.
export function drawTools(element, { first = "kill" } = {}) {
  addStyle();
  const box = html("fieldset", "picture-tools", html("legend", "", "A click"));
  const tools = { value: first };
  for (const [value, words] of Object.entries(TOOLS)) {
    const input = html("input");
    Object.assign(input, { type: "radio", name: "picture-tool", value, checked: value === first });
    input.addEventListener("change", () => (tools.value = value));
    box.append(html("label", "", input, words));
  }
  element.replaceChildren(box);
  return tools;
}

// The position of each component, as fractions of the stage: shoppers at the top, data at the
// bottom, and validators in a ring.
function arrange(parts) {
  const places = new Map();
  const ring = parts.filter(({ kind }) => kind === "validator");
  const levels = LEVELS.map((kinds) => {
    const [level, inner] = kinds.map((kind) => parts.filter((part) => part.kind === kind));
    return level.toSpliced(Math.ceil(level.length / 2), 0, ...(inner ?? []));
  }).filter((level) => level.length);
  const rows = levels.length + (ring.length > 1 ? 2 : ring.length);
  levels.forEach((level, row) => {
    level.forEach(({ id }, column) => {
      places.set(id, { x: (column + 0.5) / level.length, y: (row + 0.45) / rows, row, column });
    });
  });
  const angles = ring.map((_, at) => (2 * Math.PI * (at - 0.5)) / ring.length);
  const high = 0.54 / rows / Math.max(0.5, ...angles.map(Math.cos).map(Math.abs));
  const wide = ring.length > 1 ? 0.4 / Math.max(...angles.map(Math.sin).map(Math.abs)) : 0;
  ring.forEach(({ id }, at) => {
    const middle = (levels.length + rows - 0.1) / 2 / rows;
    const y = ring.length > 1 ? middle - high * Math.cos(angles[at]) : middle;
    places.set(id, { x: 0.5 + 0.8 * wide * Math.sin(angles[at]), y, column: 0 });
  });
  const columns = Math.max(Math.ceil(ring.length * 0.6), ...levels.map((level) => level.length));
  return { places, rows, columns };
}

// A link between two components, and the dots that travel along it.
class Wire {
  constructor() {
    this.line = svg("path");
    this.dots = [];
    this.due = Math.random();
  }

  // The line bends around components between its ends. No dots travel to a dead component.
  show(link, [from, to], wide, bend) {
    this.rate = link.cut ? 0 : (link.per_s ?? 0);
    if (link.cut || link.isDead) this.dots = [];
    this.speed = wide / CROSSES_S;
    this.length = Math.hypot(to[0] - from[0], to[1] - from[1]) || 1;
    this.curve = [from, [(from[0] + to[0]) / 2, (from[1] + to[1]) / 2 - bend], to];
    const [start, middle, end] = this.curve.map((point) => point.map(Math.round));
    set(this.line, "d", `M${start}Q${middle} ${end}`);
    set(this.line, "class", link.cut ? "wire cut" : link.isUncounted ? "wire uncounted" : "wire");
  }

  // Places as many dots as there would be in the steady state.
  fill() {
    const count = Math.round((this.rate / scale) * (this.length / this.speed));
    this.dots = Array.from({ length: count }, (_, at) => ((at + 0.5) * this.length) / count);
  }

  move(seconds) {
    const step = this.speed * seconds;
    this.dots = this.dots.map((at) => at + step).filter((at) => at < this.length);
    this.due += (this.rate / scale) * seconds;
    for (; this.due >= 1; this.due--) this.dots.push(Math.random() * step);
  }

  draw(context, radius) {
    const [from, middle, to] = this.curve;
    for (const dot of this.dots) {
      const [t, s] = [dot / this.length, 1 - dot / this.length];
      const at = (axis) => s * s * from[axis] + 2 * s * t * middle[axis] + t * t * to[axis];
      context.moveTo(at(0) + radius, at(1));
      context.arc(at(0), at(1), radius, 0, 7);
    }
  }
}

// Chooses the finest scale at which dots stay distinct, with hysteresis so that it does not
// flicker.
function rescale() {
  let dots = 0;
  for (const { wires } of pictures)
    for (const wire of wires.values()) dots += (wire.rate * wire.length) / wire.speed;
  const least = SCALES.find((each) => dots / each <= DOTS_MAX) ?? SCALES.at(-1);
  if (least > scale || dots / scale < DOTS_MAX / 4) scale = least;
  const words = `= ${scale === 1 ? "a message" : `${scale.toLocaleString("en")} messages`}`;
  const more = "; dotted lines are not counted";
  for (const picture of pictures) write(picture.scale, words + (picture.hasUncounted ? more : ""));
}

function tick() {
  if (document.hidden) return;
  for (const picture of pictures) {
    if (!picture.stage.isConnected) pictures.delete(picture);
    else if (!picture.rests) picture.move(FRAME_MS / 1_000);
  }
  if (pictures.size) return;
  clearInterval(timer);
  timer = 0;
}

class Picture {
  constructor(element, { act = null, tools = { value: "kill" }, isStill = false }) {
    this.act = act;
    this.tools = tools;
    this.isStill = isStill;
    this.parts = new Map();
    this.wires = new Map();
    this.title = html("h2");
    this.said = html("p", "said");
    this.spoken = html("p", "spoken");
    this.spoken.setAttribute("role", "status");
    this.lines = svg("svg", { "aria-hidden": "true" });
    this.canvas = html("canvas");
    this.canvas.setAttribute("aria-hidden", "true");
    this.scale = html("p", "scale");
    this.stage = html("div", "stage", this.lines, this.canvas);
    element.classList.add("picture");
    element.replaceChildren(this.title, this.said, this.spoken, this.stage, this.scale);
    new ResizeObserver(() => {
      if (!this.stage.clientWidth) pictures.delete(this); // The page has removed it.
      else if (this.state) this.show(this.state);
    }).observe(this.stage);
  }

  get rests() {
    return this.isStill || calm.matches;
  }

  show(state) {
    this.state = state;
    this.title.hidden = !state.title;
    write(this.title, state.title ?? "");
    this.said.hidden = state.said === undefined;
    write(this.said, state.said ?? "");
    set(this.said, "class", state.alarm ? "said alarm" : "said");
    // Screen readers announce a new event, but not every change of its numbers.
    const gist = (text) => text.replace(/\d+/g, "");
    if (gist(this.spoken.textContent) !== gist(state.said ?? "")) write(this.spoken, state.said ?? "");
    const { places, rows, columns } = arrange(state.parts);
    const isNarrow = this.stage.clientWidth < NARROW && !this.isStill;
    this.stage.style.minHeight = isNarrow ? `${rows * ROW_HIGH}px` : "";
    /** @type {[number, number]} */
    const size = [this.stage.clientWidth, this.stage.clientHeight];
    const share = state.parts.some(({ big }) => big) ? 0.46 : 0.58; // Of a row; its label needs the rest.
    const icon = Math.max(32, Math.min(120, (size[1] / rows) * share, (size[0] / columns) * 0.5));
    // In a narrow picture, a label may take two lines.
    const lines = state.parts.flatMap(({ label }) => (isNarrow ? label.split(" ") : label));
    const longest = Math.max(8, ...lines.map(({ length }) => length));
    const least = isNarrow ? 13 : 11;
    const text = Math.max(least, Math.min(28, icon * 0.3, size[0] / columns / longest / 0.62));
    this.stage.style.setProperty("--room", isNarrow ? `${size[0] / columns}px` : "none");
    this.stage.style.setProperty("--icon", `${icon}px`);
    this.stage.style.setProperty("--size", `${text}px`);
    const beside = state.parts.filter(({ kind }) => kind === "dns").length;
    this.showParts(state, places, size[0] / (beside + 1) / icon);
    const isCounted = state.links.some(({ per_s }) => per_s);
    const dead = new Set(state.parts.flatMap(({ id, state: now }) => (now === "down" || now === "frozen" ? id : [])));
    const links = state.links.map((link) => ({
      ...link,
      isUncounted: isCounted && link.per_s === null,
      isDead: dead.has(link.from) || dead.has(link.to),
    }));
    this.hasUncounted = links.some(({ isUncounted }) => isUncounted);
    this.showWires(links, places, size, icon);
    this.fit(size);
    pictures.add(this);
    rescale();
    this.scale.hidden = !isCounted;
    if (this.rests) this.rest();
    else timer ||= setInterval(tick, FRAME_MS);
  }

  showParts({ parts, shoppers }, places, room) {
    for (const part of parts) {
      if (!this.parts.has(part.id)) this.parts.set(part.id, this.stage.appendChild(this.make(part)));
      const element = this.parts.get(part.id);
      const { x, y } = places.get(part.id);
      element.style.left = `${x * 100}%`;
      element.style.top = `${y * 100}%`;
      set(element, "class", `part ${part.kind} ${part.state}${part.big ? " big" : ""}`);
      if (part.kind === "people") showPeople(element, shoppers, room, part.label);
      else showPart(element, part);
    }
    this.dropAllBut(this.parts, new Set(parts.map(({ id }) => id)), (element) => element);
  }

  showWires(links, places, [wide, high], icon) {
    const seen = new Set();
    for (const link of links) {
      const ends = [places.get(link.from), places.get(link.to)];
      if (ends.includes(undefined)) continue;
      const name = `${link.from} ${link.to}`;
      seen.add(name);
      if (!this.wires.has(name)) this.wires.set(name, new Wire());
      const wire = this.wires.get(name);
      const [a, b] = ends;
      const isAround = a.row === b.row && Math.abs(a.column - b.column) > 1;
      wire.show(link, ends.map(({ x, y }) => [x * wide, y * high]), wide, isAround ? icon * 1.7 : 0);
      if (!wire.line.isConnected) this.lines.append(wire.line);
    }
    this.dropAllBut(this.wires, seen, ({ line }) => line);
  }

  dropAllBut(kept, names, elementOf) {
    for (const [name, value] of kept) {
      if (names.has(name)) continue;
      elementOf(value).remove();
      kept.delete(name);
    }
  }

  make({ id, kind }) {
    const icon = svg("svg", { viewBox: "0 0 48 48", "aria-hidden": "true" });
    const isButton = this.act && kind !== "people";
    const element = html(isButton ? "button" : "div", "part", icon, html("span"));
    if (kind === "people") return element;
    const mark = svg("g", { class: "mark", transform: "translate(40 39)" });
    mark.append(svg("circle", { r: 12 }), svg("path"));
    icon.append(svg("circle", { class: "glow", cx: 24, cy: 24 }));
    for (const [name, d] of Object.entries(SHAPES[kind])) icon.append(svg("path", { class: name, d }));
    const sign = kind === "validator" ? PEN : CROWN;
    icon.append(svg("path", { class: "crown", d: sign, transform: "translate(13 -15)" }), mark);
    if (isButton) {
      element.type = "button";
      element.addEventListener("click", () => this.choose(id, this.tools.value));
      element.addEventListener("keydown", ({ key, ctrlKey, metaKey, altKey }) => {
        if (key in KEYS && !ctrlKey && !metaKey && !altKey) this.choose(id, KEYS[key]);
      });
    }
    return element;
  }

  choose(id, wanted) {
    const part = this.state.parts.find((one) => one.id === id);
    const action = remedyOf(part) ?? wanted;
    if (this.tools.value && part.can?.includes(action)) this.act(id, action);
  }

  // A still frame, for reports and for users who prefer reduced motion.
  rest() {
    for (const wire of this.wires.values()) wire.fill();
    this.draw();
  }

  move(seconds) {
    for (const wire of this.wires.values()) wire.move(seconds);
    const isEmpty = [...this.wires.values()].every(({ dots }) => !dots.length);
    if (!isEmpty || !this.isEmpty) this.draw();
    this.isEmpty = isEmpty;
  }

  // Sizes the canvas to the stage. An animation does not need high pixel density.
  fit(size) {
    const density = this.rests ? window.devicePixelRatio || 1 : 1;
    const [width, height] = size.map((length) => Math.round(length * density));
    const { canvas } = this;
    if (canvas.width !== width || canvas.height !== height) Object.assign(canvas, { width, height });
    this.density = density;
    this.radius = size[0] > 500 ? 4 : 2.5;
    this.colour = getComputedStyle(canvas).color;
  }

  draw() {
    const context = this.canvas.getContext("2d");
    context.resetTransform();
    context.clearRect(0, 0, this.canvas.width, this.canvas.height);
    context.scale(this.density, this.density);
    context.fillStyle = this.colour;
    context.beginPath();
    for (const wire of this.wires.values()) wire.draw(context, this.radius);
    context.fill();
  }
}

function showPart(element, part) {
  const [icon, label] = element.children;
  const [glow, crown, mark] = [".glow", ".crown", ".mark"].map((name) => icon.querySelector(name));
  write(label, part.label);
  const leads = part.kind === "validator" ? " and made the newest block" : " and leads";
  if (element.type) set(element, "aria-label", `${part.label} ${WORDS[part.state]}${part.leads ? leads : ""}`);
  set(glow, "r", Math.round(26 + 14 * Math.sqrt(part.busy ?? 0)));
  set(crown, "display", part.leads ? "inline" : "none");
  set(mark, "display", part.state in MARKS ? "inline" : "none");
  set(mark.lastElementChild, "d", MARKS[part.state] ?? "");
}

// Draws one person per waiting shopper, and at least three.
function showPeople(element, shoppers, room, name = "Shoppers") {
  const [icon, label] = element.children;
  const { bought = 0, waiting = 0, left = 0, earlier = 0, plural = "bought" } = shoppers ?? {};
  const count = Math.max(3, Math.min(Math.floor(room / PERSON_WIDE), waiting));
  while (icon.childElementCount > count) icon.lastElementChild.remove();
  while (icon.childElementCount < count) icon.append(svg("path", { d: PERSON }));
  [...icon.children].forEach((person, at) => {
    const x = 16 + (at % 2 ? 1 : -1) * Math.ceil(at / 2) * 48 * PERSON_WIDE;
    set(person, "transform", `translate(${x} 20) scale(1.5)`);
    set(person, "class", at < waiting ? "person waits" : "person");
  });
  if (label.childElementCount < 2) label.replaceChildren(html("span"), html("span", "left"));
  const lately = left - earlier;
  const gone = [lately && `${lately.toLocaleString("en")} gave up`];
  gone.push(earlier && `${earlier.toLocaleString("en")} ${lately ? "" : "gave up "}earlier`);
  write(label.firstElementChild, shoppers ? `${bought.toLocaleString("en")} ${plural}` : name);
  write(label.lastElementChild, gone.filter(Boolean).map((words) => `, ${words}`).join(""));
}

// Returns the action that repairs something, if the component offers one.
export const remedyOf = (part) => part?.can?.find((action) => REMEDIES.includes(action));

export function drawPicture(element, options = {}) {
  addStyle();
  const picture = new Picture(element, options);
  return { show: (state) => picture.show(state) };
}

// For map.js, which draws the same components.
export { CROWN, PERSON, SHAPES, addStyle, html, set, svg, write };
