// The story's page. A chapter is a sequence of scenes: what the shop is, its trials (predict,
// act, explain), and why the shop grows. Keys: right arrow, page down or N go forward; left
// arrow, page up or B go back; K performs the trial's action, and undoes it. The up and down
// arrows choose among the guesses.
//
// The chapter belongs to the server, so all tabs show the same one. The scene belongs to the tab.

import { ignoreRepeatedInput, untilReleased } from "./input.js";
import { drawPicture, remedyOf } from "./picture.js";
import { openSource, recall, remember } from "./source.js";

const UNWELL = ["down", "frozen", "cut", "starting", "behind", "emptied", "lies"];
const STATES_AFTER = { kill: "down", cut: "cut" };
const WORDS = {
  "machine-loss": "Power off",
  kill: "Kill",
  pause: "Freeze",
  cut: "Cut off",
  restart: "Start",
  resume: "Start",
  join: "Reconnect",
};
// What to say while a guess cannot be marked. See event.py for the outcomes.
const VERDICTS = {
  waiting: "Watch the picture: the result will show in a moment.",
  repair: "The shop is closed. Repair it to see whether any orders were lost.",
  spread: "The copies cannot help. Restore the backup to see whether it can.",
  counting: "As soon as the shop sells again, its orders are counted.",
  different: "This time it went differently than usual, so no answer is marked. The headline says what happened.",
};
const at = (id) => document.getElementById(id);
const buttonAt = (id) => /** @type {HTMLButtonElement} */ (at(id));
/** @type {import("./source.js").Source} */
let source;
let chapters = [];
const pictures = [];
let state = {};
let chapter = 0;
let scene = 0;
let entersAtEnd = -1; // The chapter that "Back" has asked for.
let guessed = null; // The index of the chosen guess.
let killed = ""; // The component that this scene's action was applied to.
let event = 0; // The number of the event that the action caused.
let isActing = false;
let isExplained = false;
let judged = ""; // The verdict that is on screen.
let earlierEvents = []; // By shop: an event from before this scene, which is not shown.
let problem = ""; // Why the action failed.
let asked = null; // A click on the picture that awaits confirmation: { number, part, action }.
let drawn = "";
const result = Object.assign(make("p", "result"), { ariaHidden: "true" });

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {string} [name] The class name.
 * @param {...(Node | string)} children
 */
function make(tag, name = "", ...children) {
  const element = document.createElement(tag);
  if (name) element.className = name;
  element.append(...children);
  return element;
}

function button(text, name, act) {
  const element = make("button", name, text);
  element.type = "button";
  element.addEventListener("click", act);
  return element;
}

function write(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

function duration(ms) {
  if (ms === null || ms === undefined) return "–";
  if (ms >= 1_000) return `${(ms / 1_000).toFixed(1)} s`;
  return `${ms < 10 ? ms.toFixed(1) : Math.round(ms)} ms`;
}

// Scene 0 introduces the shop, one scene follows per trial, and the last one leads on.
const trials = () => chapters[chapter].trial;
const trial = () => trials()[scene - 1] ?? null;
const isLastScene = () => scene > trials().length;

// An optional chapter is told in the shop of the previous one, and "Next" skips it.
const homeOf = (number) => (chapters[number].beside ? homeOf(number - 1) : number);

function onTheWay(step) {
  let number = chapter + step;
  while (chapters[number]?.beside) number += step;
  return number;
}

function explain() {
  isExplained = true;
  drawWords();
  at("words").lastElementChild.scrollIntoView({ block: "nearest" });
}

// Performs the trial's action, or repairs the component that is in its way.
async function kill() {
  if (!trial() || !state.is_open || isActing) return;
  const { shop } = trial();
  const broken = obstacle();
  const remedy = remedyOf(broken);
  isActing = true;
  try {
    if (remedy) problem = (await source.act(state.view, shop, broken.id, remedy)).error ?? "";
    else if (!broken) await perform(trial(), state.view);
  } finally {
    isActing = false;
  }
  drawWords();
  show(state);
}

async function perform(current, view) {
  const { part, shop, also, action } = current;
  const name = part === "primary" ? source.primary(state, shop) : part;
  problem = name ? "" : "No database is in charge at the moment. Try again in a few seconds.";
  let done = {};
  for (const one of [...also.filter((each) => partState(shop, each) !== STATES_AFTER[action]), name]) {
    if (problem) return;
    done = await source.act(view, shop, one, action);
    problem = done.error ?? "";
  }
  if (!problem && current === trial() && view === state.view) [killed, event, earlierEvents[shop]] = [name, done.event, -1];
}

const partsOf = (shop) => state.shops?.[shop]?.picture.parts ?? [];
const labelOf = (shop, id) => partsOf(shop).find((part) => part.id === id)?.label;
const partState = (shop, id) => partsOf(shop).find((part) => part.id === id)?.state;

// The components that must work again before the trial can start.
function unwell() {
  const { shop, also } = trial();
  const isUnwell = ({ id, state: now }) => !also.includes(id) && UNWELL.includes(now);
  return partsOf(shop).filter(isUnwell);
}

// The component that the trial's button repairs or waits for, if any.
function obstacle() {
  const parts = partsOf(trial().shop);
  const backup = parts.find((part) => remedyOf(part) === "restore");
  return backup ?? (killed ? parts.find(({ id }) => id === killed) : unwell()[0]);
}

function repairText(part) {
  const remedy = remedyOf(part);
  return remedy === "restore" ? "Restore the backup" : `${WORDS[remedy]} ${part.label} again`;
}

// "agrees" if the measurement on screen is what the trial predicts, else a key of VERDICTS.
function verdict() {
  if (!killed) return "";
  const { shop, expect } = trial();
  const shown = state.shops?.[shop];
  if (!shown || shown.event < event) return "waiting";
  if (shown.event > event) return "different";
  if (shown.outcome === expect) return "agrees";
  if (shown.outcome === "spread") return "spread";
  if (shown.outcome !== "closed") return shown.outcome ? "different" : "waiting";
  if (expect !== "repaired") return expect === "recovered" ? "waiting" : "different";
  return remedyOf(obstacle()) ? "repair" : "counting";
}

function followVerdict() {
  const shown = killed && state.shops?.[trial().shop];
  // A component that was repaired before anything could be measured can be killed again.
  if (shown && shown.event === event && shown.outcome === "too-soon" && !unwell().length)
    [killed, isExplained] = ["", false];
  if (verdict() !== judged) drawWords();
}

// Asks for another chapter. The page changes when the server reports it.
async function go(number, last = false) {
  if (number < 0 || number >= chapters.length || isActing) return;
  if (number === chapter) return turn(0);
  entersAtEnd = last ? number : -1;
  isActing = true;
  const { error } = await source.go(state.view, number);
  isActing = false;
  if (error) write(at("failure"), error);
}

// Begins a visit to a chapter, or continues it after a reload.
function enter(news) {
  const saved = recall("scene");
  const isReload = state.view === undefined && saved?.view === news.view;
  state = news;
  chapter = news.at;
  pictures.length = 0;
  turn(chapter === entersAtEnd ? trials().length + 1 : 0);
  entersAtEnd = -1;
  if (!isReload) return;
  ({ scene, guessed, killed, event, isExplained, earlierEvents } = saved);
  drawWords();
}

function turn(number) {
  scene = number;
  guessed = null;
  killed = "";
  isExplained = false;
  problem = "";
  asked = null;
  write(result, "");
  earlierEvents = (state.shops ?? []).map((shop) => shop.event);
  drawWords();
  show(state);
  scrollTo(0, 0);
}

function next() {
  if (isActing && !killed) return; // Moving on now would skip the action's explanation.
  if (killed && !isExplained) explain();
  else if (!isLastScene()) turn(scene + 1);
  else go(onTheWay(1));
}

function back() {
  if (scene) turn(scene - 1);
  else go(onTheWay(-1), true);
}

// The text beside the picture

function drawWords() {
  judged = verdict();
  const told = chapters[chapter];
  const way = chapters.filter(({ beside }) => !beside);
  const place = told.beside ? "Optional chapter" : `Chapter ${way.indexOf(told) + 1} of ${way.length}`;
  const body = trial() ? tryIt(trial()) : isLastScene() ? growOn() : meet(told);
  const hadFocus = at("words").contains(document.activeElement);
  at("words").replaceChildren(make("p", "place", place), make("h1", "", told.title), ...body);
  Object.assign(at("words").dataset, { chapter, scene });
  drawn = "";
  drawWay();
  [...at("chapters").querySelectorAll("button")].forEach((one, number) => {
    if (number === chapter) one.setAttribute("aria-current", "step");
    else one.removeAttribute("aria-current");
  });
  buttonAt("back").disabled = !chapter && !scene;
  buttonAt("next").disabled = onTheWay(1) === chapters.length && isLastScene();
  drawLive();
  if (hadFocus) [buttonAt("kill"), buttonAt("next")].find((one) => one && !one.disabled)?.focus({ preventScroll: true });
}

function meet({ text, beside }) {
  const [kept, way] = [make("p", "kept"), make("div", "way")];
  Object.assign(kept, { id: "kept" });
  Object.assign(way, { id: "way" });
  return [...text.map((words) => make("p", "", words)), ...(beside ? [] : [kept]), way];
}

function tryIt({ do: order, guesses, right, why }) {
  const isMarked = isExplained && judged === "agrees";
  const options = guesses.map((words, number) => {
    const input = make("input");
    Object.assign(input, { type: "radio", name: "guess", checked: guessed === number });
    input.disabled = Boolean(killed);
    input.addEventListener("change", () => {
      guessed = number;
      drawLive();
    });
    const label = make("label", "", input, words);
    if (isMarked && number === right) label.classList.add("right");
    if (isMarked && number === guessed && number !== right) label.classList.add("wrong");
    return label;
  });
  const legend = make("legend", "", `${order}. What will happen?`);
  /** @type {HTMLElement[]} */
  const parts = [make("fieldset", "guesses", legend, ...options)];
  const act = button(order, "main", kill);
  act.id = "kill";
  const row = make("p", "acts", act);
  if (killed && !isExplained) row.append(button("Why?", "", explain));
  // On a phone the picture is below the question, so its result is repeated here.
  parts.push(row, result);
  if (problem) parts.push(make("p", "problem", problem));
  if (isExplained) {
    const praise = guessed === null ? "" : guessed === right ? "You were right. " : "Surprised? ";
    const words = make("p", "why", ...(isMarked ? [make("b", "", praise), why] : [VERDICTS[judged]]));
    words.dataset.verdict = judged;
    parts.push(words);
  }
  return parts;
}

function growOn() {
  const home = homeOf(chapter);
  const more = chapters.flatMap(({ title, beside }, number) =>
    beside && number !== chapter && homeOf(number) === home ? [button(title, "answer", () => go(number))] : [],
  );
  const closer = more.length ? [make("h2", "", "Optional chapters"), make("div", "answers", ...more)] : [];
  const { next: reason } = chapters[home];
  const release = document.querySelector("meta[name=generator]")?.getAttribute("content");
  const origin = release ? [make("p", "total", `This tour was recorded with ${release}.`)] : [];
  if (reason) return [make("h2", "", "And then?"), make("p", "", reason), ...closer, ...origin];
  const advice = make("p", "why");
  advice.setAttribute("role", "status");
  const needs = /** @type {HTMLTemplateElement} */ (at("choice")).content.querySelectorAll("dt");
  const answers = [...needs].map(({ textContent: text, nextElementSibling: chosen }) => {
    const answer = button(text, "answer", () => {
      for (const one of answers) one.setAttribute("aria-pressed", String(one === answer));
      write(advice, chosen.textContent);
      advice.scrollIntoView({ block: "nearest" });
    });
    return answer;
  });
  const basis = make("p", "total", "The published comparison measured this.");
  return [make("h2", "", source.book.question), basis, make("div", "answers needs", ...answers), advice];
}

// The pictures and their measurements

function drawWay() {
  const place = at("way");
  for (const { way } of pictures) way.hidden = !place || pictures.length < 2;
  if (!place) return;
  const ways = (state.shops ?? []).flatMap(({ way }, number) => (way ? [{ ...way, number }] : []));
  const orders = ways.map(({ order, number }) => `${number} ${order}`).join();
  if (!ways.length || drawn === orders) return;
  drawn = orders;
  const note = make("p", "total", "1 ms is a thousandth of a second.");
  if (pictures.length < 2) return place.replaceChildren(...ways.flatMap(wayOf), note);
  for (const way of ways) pictures[way.number].way.replaceChildren(...wayOf(way));
  place.replaceChildren(note);
}

function wayOf(way) {
  const most = Math.max(...way.steps.map(({ ms }) => ms));
  const steps = way.steps.map(({ who, does, ms }) => {
    const meter = make("meter");
    Object.assign(meter, { max: most || 1, value: ms, ariaHidden: "true" });
    const words = make("span", "", make("b", "", who), ` ${does}`);
    return make("li", "", words, make("span", "time", duration(ms)), meter);
  });
  const total = make("p", "total", `From the click to “thank you”: ${duration(way.total_ms)}`);
  return [make("h2", "", "The path of one order"), make("ol", "", ...steps), total];
}

function drawShop(shop, number) {
  if (!pictures[number]) {
    const stage = make("div", "stage");
    const numbers = make("p", "numbers");
    const [late, counted] = [make("p", "late"), make("p", "counted")];
    const link = make("a", "", "Buy a candle here yourself");
    Object.assign(link, { target: "_blank", rel: "noopener" });
    const hands = make("p", "hands");
    const classroom = make("p", "classroom");
    const below = make("div", "below", numbers, late, counted, link, classroom);
    const way = make("div", "way");
    at("shops").append(make("section", "shop", stage, hands, below, way));
    const act = (part, action) => ask(number, part, action);
    pictures[number] = { picture: drawPicture(stage, { act }), numbers, late, counted, link, classroom, hands, way };
    drawn = "";
  }
  const { picture, link } = pictures[number];
  // An event stays on screen during its own scene, and for as long as it is in force.
  const showsEvent = shop.is_current || shop.event !== (earlierEvents[number] ?? 0);
  const said = (showsEvent ? shop.said : shop.said_now).replace(/(\d) (?=\S)/g, "$1\u00a0");
  const { shoppers } = shop.picture;
  const earlier = showsEvent ? shoppers?.earlier : shoppers?.left;
  const title = chapters[chapter].shops[number] ?? "";
  if (number === trial()?.shop) write(result, killed && showsEvent ? `${said} ${shop.counted}` : "");
  drawHands(number);
  link.hidden = !shop.page || !source.isLive;
  drawFigures(pictures[number], shop, showsEvent);
  // The picture comes last, because it fills the space that the rest leaves.
  picture.show({ ...shop.picture, title, said, shoppers: shoppers && { ...shoppers, earlier } });
}

function drawFigures({ numbers, late, counted, link, classroom }, shop, showsEvent) {
  const sold = `${shop.orders.toLocaleString("en")} order${shop.orders === 1 ? "" : "s"}`;
  const isShut = shop.wait_ms === null || shop.fate === "shut";
  write(numbers, isShut ? sold : `${sold}; a shopper waits ${duration(shop.wait_ms)}`);
  write(late, shop.late ?? "");
  write(counted, showsEvent ? shop.counted : "");
  if (link.href !== shop.page) link.href = shop.page;
  if (source.book.classroom)
    write(classroom, `On your own device: ${new URL(new URL(shop.page).pathname, source.book.classroom)}`);
}

// The buttons below the picture confirm a click on a component, and repair broken ones.
function drawHands(number) {
  const { hands } = pictures[number];
  // A question lapses when its component no longer offers the action.
  const isOffered = ({ id, can }) => id === asked.part && can.includes(asked.action);
  if (asked?.number === number && asked.action && !partsOf(number).some(isOffered)) asked = null;
  const { part, action, error = "" } = asked?.number === number ? asked : {};
  const repairedByTrial = killed && number === trial().shop ? obstacle() : null;
  const offers = partsOf(number)
    .filter((one) => remedyOf(one) && one !== repairedByTrial)
    .map((one) => [repairText(one), one.id, remedyOf(one)]);
  const label = labelOf(number, part);
  if (action) offers.unshift([`${WORDS[action]} ${label}`, part, action], ["No", "", ""]);
  const gist = JSON.stringify([offers, error]);
  if (hands.dataset.gist === gist) return; // Replacing a button could lose a click on it.
  hands.dataset.gist = gist;
  const buttons = offers.map(([words, ...wish]) => button(words, "", () => order(number, ...wish)));
  hands.replaceChildren(...buttons, error);
}

function ask(number, part, action) {
  if (remedyOf({ can: [action] })) return order(number, part, action);
  asked = { number, part, action };
  drawHands(number);
  pictures[number].hands.querySelector("button").focus();
}

async function order(number, part, action) {
  const { error } = action ? await source.act(state.view, number, part, action) : { error: "" };
  asked = error ? { number, error } : null;
  if (pictures[number]) drawHands(number);
}

function drawLive() {
  followVerdict();
  remember("scene", { view: state.view, scene, guessed, killed, event, isExplained, earlierEvents });
  drawWay();
  if (at("kept")) write(at("kept"), state.kept ?? "");
  const act = buttonAt("kill");
  if (!act) return;
  const broken = obstacle();
  const remedy = remedyOf(broken);
  const isBusy = UNWELL.includes(broken?.state);
  if (remedy) write(act, killed ? repairText(broken) : `First ${repairText(broken).replace(/^./, (c) => c.toLowerCase())}`);
  else if (broken?.state === "behind") write(act, `${broken.label} is catching up …`);
  else write(act, broken?.state === "starting" ? "It is starting …" : trial().do);
  // The picture can show an action's effect before the server has confirmed the action.
  const step = remedy ? "repair" : isBusy ? "starting" : killed ? "done" : "act";
  act.dataset.step = isActing ? "acting" : step;
  act.disabled = !state.is_open || (broken ? !remedy : guessed === null);
}

function show(news) {
  state = news;
  write(at("failure"), state.failure ?? "");
  const shops = state.shops ?? [];
  const isWaiting = !state.is_open;
  if (isWaiting || pictures.length !== shops.length) {
    pictures.length = 0;
    at("shops").replaceChildren();
  }
  if (isWaiting || state.error) {
    const words = state.error || "The shop is being built …";
    const place = make("p", "building", words);
    place.setAttribute("role", "status");
    at("shops").replaceChildren(place);
  }
  shops.forEach(drawShop);
  document.body.classList.toggle("two", shops.length > 1);
  drawLive();
}

function lost() {
  const words = "The story has ended. Start it again with: chandlery story";
  at("shops").replaceChildren(make("p", "building", words));
  pictures.length = 0;
}

function cancelQuestion() {
  if (asked) order(asked.number, "", "");
}

const KEYS = {
  ...{ ArrowRight: next, PageDown: next, n: next, ArrowLeft: back, PageUp: back, b: back },
  ...{ k: kill, Escape: cancelQuestion },
};

// Shows a programming error on the page; the console has its details.
function showFailure() {
  write(at("failure"), "Something went wrong on this page. Reload it to continue.");
}

ignoreRepeatedInput();
addEventListener("error", showFailure);
addEventListener("unhandledrejection", showFailure);
addEventListener("keydown", (press) => {
  const target = /** @type {Element} */ (press.target);
  const isTaken = press.ctrlKey || press.metaKey || press.altKey || (press.key.length === 1 && target.closest(".part"));
  const act = KEYS[press.key] ?? KEYS[press.key.toLowerCase()];
  if (!act || isTaken) return;
  press.preventDefault();
  act();
});
at("next").addEventListener("click", next);
at("back").addEventListener("click", back);

openSource().then((opened) => {
  source = opened;
  chapters = source.book.chapter;
  const buttons = chapters.map(({ title, beside }, number) => {
    const choose = button("", "", () => go(number));
    choose.append(make("span", "", title));
    choose.title = title;
    return make("li", beside ? "beside" : "", choose);
  });
  at("chapters").append(...buttons);
  source.follow(async (news) => {
    if (source.isLive) await untilReleased();
    if (news.view !== state.view) enter(news);
    show(news);
  }, lost);
});
