// The story's page. A chapter is a row of scenes: what this shop is, something to kill, and
// why the shop grows; there it also leads to the chapters beside the way. Keys: right, page
// down or N go on, left, page up or B go back, K kills and starts again.

import { drawPicture } from "./picture.js";
import { openSource } from "./source.js";

const REMEDIES = { down: "restart", frozen: "resume", cut: "join" };
const OUTCOMES = { kill: "down", cut: "cut", double: "up" }; // what a part is after that
const WORDS = { kill: "Kill", pause: "Freeze", cut: "Cut off", restart: "Start", resume: "Start", join: "Join" };
const at = (id) => document.getElementById(id);
let source; // opened at the end of this file
let chapters = [];
const pictures = [];
let state = {};
let chapter = 0;
let scene = 0;
let guessed = null; // of the scene's trial
let killed = ""; // the part, once this scene's deed was done to it
let wasDown = false; // and seen to be as it is then
let isSeen = false; // what came of it: only then a guess is judged
let isExplained = false;
let problem = ""; // why something was not done
let asked = null; // what a click on the picture would do: { number, part, action }
let drawn = "";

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

// The scenes of a chapter, by their number.
const trials = () => chapters[chapter].trial;
const trial = () => trials()[scene - 1] ?? null;
const isLastScene = () => scene > trials().length;

// A chapter beside the way is told in the shop of the one before, and passed by who goes on.
const homeOf = (number) => (chapters[number].beside ? homeOf(number - 1) : number);

function onTheWay(step) {
  let number = chapter + step;
  while (chapters[number]?.beside) number += step;
  return number;
}

function explain() {
  isExplained = true;
  drawWords();
}

async function kill() {
  const { part, shop, also, action } = trial() ?? {};
  if (part === undefined || !state.is_open) return;
  const [broken] = killed ? [] : unwell();
  if (killed || broken) {
    const name = killed || broken.id;
    const remedy = REMEDIES[partState(shop, name)];
    if (remedy) problem = await source.act(shop, name, remedy);
    return drawWords();
  }
  const name = part === "primary" ? partsOf(shop).find(({ leads }) => leads)?.id : part;
  if (!name) return;
  problem = "";
  for (const one of [...also.filter((each) => partState(shop, each) !== OUTCOMES[action]), name])
    problem ||= await source.act(shop, one, action);
  if (!problem) [killed, wasDown, isSeen] = [name, false, false];
  if (state.shops) state.shops[shop].fate = ""; // that was of an earlier deed
  drawWords();
}

const partsOf = (shop) => state.shops?.[shop]?.picture.parts ?? [];
const labelOf = (shop, id) => partsOf(shop).find((part) => part.id === id)?.label;
const partState = (shop, id) => partsOf(shop).find((part) => part.id === id)?.state;

// Who must work again before the question can be put to this shop.
function unwell() {
  const { shop, also } = trial();
  const isUnwell = ({ id, state: now }) => !also.includes(id) && (now in REMEDIES || now === "starting");
  return partsOf(shop).filter(isUnwell);
}

// Whether the shop has shut, or has sold on, while the part was dead.
function watch() {
  if (!killed || isSeen) return;
  const { shop, shuts, action } = trial();
  const now = partState(shop, killed);
  const isDown = now === OUTCOMES[action];
  wasDown ||= isDown;
  isSeen = isDown && state.shops[shop].fate === (shuts ? "shut" : "open");
  const isTooSoon = wasDown && !isDown && now === "up" && !isSeen; // mended before anybody noticed
  if (isTooSoon) [killed, isExplained] = ["", false];
  if (isTooSoon || (isSeen && isExplained)) drawWords();
}

async function go(number, last = false) {
  if (number < 0 || number >= chapters.length) return;
  const isOther = number !== chapter;
  if (homeOf(number) !== homeOf(chapter)) state = {};
  chapter = number;
  turn(last ? trials().length + 1 : 0);
  if (isOther) {
    show(state);
    const error = await source.go(number);
    if (error) show({ error, is_open: true });
  }
}

function turn(number) {
  scene = number;
  guessed = null;
  killed = "";
  isExplained = false;
  problem = "";
  asked = null;
  drawWords();
  scrollTo(0, 0);
}

function next() {
  if (killed && !isExplained) explain();
  else if (!isLastScene()) turn(scene + 1);
  else go(onTheWay(1));
}

function back() {
  if (scene) turn(scene - 1);
  else go(onTheWay(-1), true);
}

// What is said

function drawWords() {
  const told = chapters[chapter];
  const way = chapters.filter(({ beside }) => !beside);
  const place = told.beside ? "To know more" : `Chapter ${way.indexOf(told) + 1} of ${way.length}`;
  const body = trial() ? tryIt(trial()) : isLastScene() ? growOn() : meet(told);
  const hadFocus = at("words").contains(document.activeElement);
  at("words").replaceChildren(make("p", "place", place), make("h1", "", told.title), ...body);
  drawn = "";
  drawWay();
  [...at("chapters").querySelectorAll("button")].forEach((one, number) => {
    if (number === chapter) one.setAttribute("aria-current", "step");
    else one.removeAttribute("aria-current");
  });
  at("back").disabled = !chapter && !scene;
  at("next").disabled = onTheWay(1) === chapters.length && isLastScene();
  drawLive();
  if (hadFocus) [at("kill"), at("next")].find((one) => one && !one.disabled)?.focus({ preventScroll: true });
}

function meet({ text, beside }) {
  const [kept, way] = [make("p", "kept"), make("div", "way")];
  Object.assign(kept, { id: "kept" });
  Object.assign(way, { id: "way" });
  return [...text.map((words) => make("p", "", words)), ...(beside ? [] : [kept]), way];
}

function tryIt({ do: order, guesses, right, why }) {
  const options = guesses.map((words, number) => {
    const input = make("input");
    Object.assign(input, { type: "radio", name: "guess", checked: guessed === number });
    input.disabled = Boolean(killed);
    input.addEventListener("change", () => {
      guessed = number;
      drawLive();
    });
    const label = make("label", "", input, words);
    if (isExplained && isSeen && number === right) label.classList.add("right");
    if (isExplained && isSeen && number === guessed && number !== right) label.classList.add("wrong");
    return label;
  });
  const legend = make("legend", "", `${order}. What will happen?`);
  const parts = [make("fieldset", "guesses", legend, ...options)];
  const act = button(order, "main", kill);
  act.id = "kill";
  const row = make("p", "acts", act);
  if (killed && !isExplained) row.append(button("Why?", "", explain));
  parts.push(row);
  if (problem) parts.push(make("p", "problem", problem));
  if (isExplained && !isSeen) parts.push(make("p", "why", "Watch the shoppers: it shows in a moment."));
  if (isExplained && isSeen) {
    const verdict = guessed === null ? "" : guessed === right ? "You were right. " : "A surprise? ";
    parts.push(make("p", "why", make("b", "", verdict), why));
  }
  return parts;
}

function growOn() {
  const home = homeOf(chapter);
  const more = chapters.flatMap(({ title, beside }, number) =>
    beside && number !== chapter && homeOf(number) === home ? [button(title, "answer", () => go(number))] : [],
  );
  const closer = more.length ? [make("h2", "", "To know more first"), make("div", "answers", ...more)] : [];
  const { next: reason } = chapters[home];
  if (reason) return [make("h2", "", "And then?"), make("p", "", reason), ...closer];
  const advice = make("p", "why");
  advice.setAttribute("role", "status");
  const { choice: choices, question } = source.book;
  const answers = choices.map(({ text, advice: words }) => {
    const answer = button(text, "answer", () => {
      for (const one of answers) one.setAttribute("aria-pressed", one === answer);
      write(advice, words);
    });
    return answer;
  });
  return [make("h2", "", question), make("div", "answers", ...answers), advice];
}

// What the shops tell

function drawWay() {
  const place = at("way");
  for (const { way } of pictures) way.hidden = !place || pictures.length < 2;
  if (!place) return;
  if (state.told?.length) {
    const lines = state.told.map((words) => make("li", "", make("span", "", words)));
    place.replaceChildren(make("h2", "", "What came of it"), make("ol", "", ...lines));
  }
  const ways = (state.shops ?? []).flatMap(({ way }, number) => (way ? [{ ...way, number }] : []));
  const orders = ways.map(({ order, number }) => `${number} ${order}`).join();
  if (!ways.length || drawn === orders) return;
  drawn = orders;
  const note = make("p", "total", "ms: thousandths of a second");
  if (pictures.length < 2) return place.replaceChildren(...ways.flatMap(wayOf), note);
  for (const way of ways) pictures[way.number].way.replaceChildren(...wayOf(way)); // side by side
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
  return [make("h2", "", "The way of one order"), make("ol", "", ...steps), total];
}

function drawShop(shop, number) {
  if (!pictures[number]) {
    const stage = make("div", "stage");
    const numbers = make("p", "numbers");
    const counted = make("p", "counted");
    const link = make("a", "", "Buy a candle here yourself");
    Object.assign(link, { target: "_blank", rel: "noopener" });
    const hands = make("p", "hands");
    const below = make("div", "below", numbers, counted, link);
    const way = make("div", "way");
    at("shops").append(make("section", "shop", stage, hands, below, way));
    const act = (part, action) => ask(number, part, action);
    pictures[number] = { picture: drawPicture(stage, { act }), numbers, counted, link, hands, way };
    drawn = "";
  }
  const { picture, numbers, counted, link } = pictures[number];
  const title = chapters[chapter].shops[number] ?? "";
  const { title: _, ...parts } = shop.picture;
  const said = shop.said.replace(/(\d) (?=\S)/g, "$1\u00a0");
  picture.show({ ...parts, title, said });
  drawHands(number);
  link.hidden = !shop.page || !source.isLive;
  if (shop.sold === undefined) return;
  const sold = `${shop.sold.toLocaleString("en")} new order${shop.sold === 1 ? "" : "s"}`;
  const isShut = shop.wait_ms === null || shop.fate === "shut";
  write(numbers, isShut ? sold : `${sold}; a shopper waits ${duration(shop.wait_ms)}`);
  write(counted, shop.counted);
  if (link.href !== shop.page) link.href = shop.page;
}

// Below the picture: asks before a click breaks something, and starts what is dead.
function drawHands(number) {
  const { hands } = pictures[number];
  const { part, action, error = "" } = asked?.number === number ? asked : {};
  const isBroken = ({ id, state: now }) => now in REMEDIES && !(id === killed && number === trial()?.shop);
  const offers = partsOf(number)
    .filter(isBroken)
    .map(({ id, label, state: now }) => [`${WORDS[REMEDIES[now]]} ${label} again`, id, REMEDIES[now]]);
  const label = labelOf(number, part);
  if (action) offers.unshift([`${WORDS[action]} ${label}`, part, action], ["No", "", ""]);
  const gist = JSON.stringify([offers, error]);
  if (hands.dataset.gist === gist) return; // a click never loses its button
  hands.dataset.gist = gist;
  const buttons = offers.map(([words, ...wish]) => button(words, "", () => order(number, ...wish)));
  hands.replaceChildren(...buttons, error);
}

function ask(number, part, action) {
  if (Object.values(REMEDIES).includes(action)) return order(number, part, action);
  asked = { number, part, action };
  drawHands(number);
  pictures[number].hands.querySelector("button").focus();
}

async function order(number, part, action) {
  const error = action && (await source.act(number, part, action));
  asked = error ? { number, error } : null;
  if (pictures[number]) drawHands(number);
}

function drawLive() {
  watch();
  drawWay();
  if (at("kept")) write(at("kept"), state.kept ?? "");
  const act = at("kill");
  if (!act) return;
  const { shop, do: order, action } = trial();
  const [broken] = killed ? [] : unwell();
  const now = killed ? partState(shop, killed) : broken?.state;
  const remedy = WORDS[REMEDIES[now]];
  if (!killed && !broken) write(act, order);
  else if (remedy) write(act, killed ? `${remedy} ${labelOf(shop, killed)} again` : `First ${remedy.toLowerCase()} ${broken.label} again`);
  else if (now === "starting") write(act, "It is starting …");
  else write(act, wasDown && OUTCOMES[action] !== "up" ? "It is back" : order);
  act.disabled = killed || broken ? !(now in REMEDIES) : guessed === null;
}

function show(news) {
  state = news;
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

const KEYS = { ArrowRight: next, PageDown: next, n: next, ArrowLeft: back, PageUp: back, b: back, k: kill };

addEventListener("keydown", (event) => {
  const isTaken = event.ctrlKey || event.metaKey || event.altKey || event.target.closest(".part");
  const isChoice = event.target.matches("input") && event.key.startsWith("Arrow");
  const act = KEYS[event.key] ?? KEYS[event.key.toLowerCase()];
  if (!act || isTaken || isChoice) return;
  event.preventDefault();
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
  drawWords();
  let isNew = true; // a page that was loaded again goes on where the story is
  source.follow((news) => {
    if (isNew && news.at !== undefined && news.at !== chapter) {
      chapter = news.at;
      drawWords();
    }
    isNew = false;
    if (news.at === chapter) show(news);
  }, lost);
});
