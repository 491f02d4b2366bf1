// Ignores a pointer press on a pay button (one with `data-pays`) that was aimed at something else:
// - the second half of a double tap whose first half hit another control, and
// - a press right after a background update moved the button there or changed its amount.
// The keyboard cannot miss in these ways, so it is never ignored.

const REACTION_MS = 600;
const DOUBLE_TAP_MS = 3_000; // A busy device can deliver the second tap this late.
const FINGER_PX = 40;

let previous = { at: -Infinity, x: 0, y: 0, id: "" };
const shifts = new Map(); // By button id: {at, before, after}.

/** @param {Element} button */
const measure = (button) => ({ box: button.getBoundingClientRect(), amount: button.getAttribute("data-pays") });

const measureAll = () => new Map([...document.querySelectorAll("[data-pays]")].map((one) => [one.id, measure(one)]));

const isRecent = (event) => Boolean(event) && performance.now() - event.at < REACTION_MS;

const contains = (box, x, y) => x >= box.left && x <= box.right && y >= box.top && y <= box.bottom;

// Runs a change of the page that the shopper did not ask for, and notes how it moved pay buttons.
export function inBackground(change) {
  const earlier = measureAll();
  change();
  for (const [id, after] of measureAll()) {
    if (JSON.stringify(earlier.get(id)) === JSON.stringify(after)) continue;
    // Changes in quick succession count as one.
    const before = isRecent(shifts.get(id)) ? shifts.get(id).before : earlier.get(id);
    shifts.set(id, { at: performance.now(), before, after });
  }
}

function hasShifted(button, x, y) {
  if (!isRecent(shifts.get(button.id))) return false;
  const { before, after } = shifts.get(button.id);
  // A shopper who has scrolled since then has seen the new page.
  if (button.getBoundingClientRect().top !== after.box.top) return false;
  return !before || before.amount !== after.amount || !contains(before.box, x, y);
}

// `onShift` is called when a press was ignored because the page had just changed.
export function guardPayButtons(onShift) {
  const check = (event) => {
    if (!event.detail) return; // The keyboard, or assistive technology.
    const { clientX: x, clientY: y } = event;
    const button = event.target.closest("[data-pays]");
    const isNear = performance.now() - previous.at < DOUBLE_TAP_MS && Math.hypot(x - previous.x, y - previous.y) < FINGER_PX;
    const isSecondTap = button && isNear && previous.id !== button.id;
    if (!isSecondTap && !(button && hasShifted(button, x, y))) {
      previous = { at: performance.now(), x, y, id: button?.id ?? "" };
      return;
    }
    event.stopImmediatePropagation();
    if (!isSecondTap || !isRecent(previous)) onShift(button);
  };
  addEventListener("click", check, { capture: true });
}
