// Makes a click count once, and only for the control at which the person aimed. Two kinds are
// ignored:
// - a repeated click, until the person has had time to see the result of the first, and
// - a click on a control that a background update has just put in the place of another.
// Updates also keep the control under the pointer where it is.

const REACTION_MS = 600;
const FINGER_PX = 40;
const MAX_UPDATES = 16;
const CONTROLS = "button, a, summary, input, textarea, select";

let previous = null; // The last click that counted: {at, x, y, id}.
let pointer = { x: -1, y: -1 };
let updates = []; // The latest background updates: {at, before, after}.

// What a click on a control would do. `data-pays` is the amount that a button spends.
const meaningOf = (control) => [control.id, control.ariaLabel, control.textContent, control.dataset.pays].join();

const layout = () => new Map([...document.querySelectorAll(CONTROLS)].map((one) => [meaningOf(one), one.getBoundingClientRect()]));

const contains = (box, { x, y }) => x >= box.left && x <= box.right && y >= box.top && y <= box.bottom;

// Restarts the time in which a click is a repetition, because its result has only just appeared.
export function onResultShown() {
  if (previous) previous.at = performance.now();
}

// Runs a change of the page, and then scrolls the thing under the pointer back to where it was.
export function steadily(change) {
  const pointed = document.elementFromPoint(pointer.x, pointer.y)?.closest(`#main :is(${CONTROLS}, .card)`);
  const before = pointed?.getBoundingClientRect();
  change();
  const anchor = pointed?.isConnected ? pointed : document.getElementById(pointed?.id);
  if (!anchor || anchor.getBoundingClientRect().left !== before.left) return;
  const drift = () => Math.round(anchor.getBoundingClientRect().top - before.top);
  const list = /** @type {HTMLElement | null} */ (anchor.closest(".cards"));
  list?.scrollBy(0, drift());
  // A list that cannot scroll back keeps a gap for the cards that have left, until the pointer leaves.
  if (list && anchor === pointed && drift() < 0) {
    list.style.paddingTop = `${parseFloat(list.style.paddingTop || "0") - drift()}px`;
    list.onpointerleave = () => inBackground(() => list.style.removeProperty("padding-top"));
  }
  scrollBy(0, drift());
}

// Runs a change of the page that the person did not ask for.
export function inBackground(change) {
  const before = layout();
  steadily(change);
  updates = [...updates, { at: performance.now(), before, after: layout() }].slice(-MAX_UPDATES);
}

function isRepeated(click, count) {
  if (!previous) return false;
  const isSamePlace = (click.id && click.id === previous.id) || Math.hypot(click.x - previous.x, click.y - previous.y) < FINGER_PX;
  return isSamePlace && (count > 1 || click.at - previous.at < REACTION_MS);
}

function isMisdirected(click, control) {
  const meaning = meaningOf(control);
  // A person who has scrolled since the update has seen the new page.
  if (updates.at(-1)?.after.get(meaning)?.top !== control.getBoundingClientRect().top) return false;
  const isHit = (boxes, name) => boxes.has(name) && contains(boxes.get(name), click);
  const tookAnother = ({ before, after }) => [...before.keys()].some((other) => isHit(before, other) && !isHit(after, other));
  return updates.some((update) => click.at - update.at < REACTION_MS && tookAnother(update) && !isHit(update.before, meaning));
}

// `onMisdirected(button)` is called when a click was ignored because the page had just changed.
export function guardClicks(onMisdirected) {
  const check = (event) => {
    if (!event.isTrusted) return; // A script names its control, so it cannot miss.
    const control = event.target.closest("button, a, summary");
    // The keyboard's clicks have no `detail` and no position. `timeStamp` is when the person
    // clicked, however late a busy device delivers the event.
    const { x, y } = event.detail ? event : { x: NaN, y: NaN };
    const click = { at: event.timeStamp, x, y, id: control?.id };
    const isSecond = control && isRepeated(click, event.detail);
    if (!isSecond && !(control?.matches("#main button") && isMisdirected(click, control))) {
      previous = click;
      return;
    }
    event.preventDefault();
    event.stopImmediatePropagation();
    if (!isSecond) onMisdirected(control);
  };
  addEventListener("click", check, { capture: true });
  addEventListener("input", () => (previous = null));
  for (const type of ["pointermove", "pointerdown"]) addEventListener(type, (/** @type {PointerEvent} */ { x, y }) => (pointer = { x, y }));
  // A key that is held down would press whichever control gets the focus next.
  addEventListener("keydown", (event) => {
    if (event.repeat && event.key === "Enter" && !(event.target instanceof HTMLTextAreaElement)) event.preventDefault();
  });
}
