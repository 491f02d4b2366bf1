// The label in the header that says whether the page shows the chain's present state.

import { missingValidators } from "./outage.js";

const STALE_MS = 10_000;

const label = document.getElementById("live");
let updated_ms = performance.now();
let problem = "";
let status = null;
let hasMouse = false; // After a tap, `:hover` stays true although nothing points at the link.
addEventListener("pointerover", ({ pointerType }) => (hasMouse = pointerType === "mouse"));

// Records that the page shows the node's state as of `asked_ms`. `found` is its qbft_status, if known.
export function onUpdated(asked_ms, found) {
  [updated_ms, problem, status] = [Math.max(updated_ms, asked_ms), "", found];
  showFreshness();
}

export function onFailed(error) {
  problem = error.message;
  showFreshness();
}

const duration = (seconds) => (seconds < 60 ? `${Math.max(1, Math.floor(seconds / 10)) * 10} s` : `${Math.floor(seconds / 60)} min`);

// Whether updates wait, because they could move a link that is being aimed at or pressed.
export const isHeld = () =>
  document.querySelector("#main :is(a, button):active") !== null ||
  (hasMouse && document.querySelector("#main tbody a:hover") !== null);

export function showFreshness() {
  const age_ms = performance.now() - updated_ms;
  const missing = missingValidators(status).length;
  if (age_ms > STALE_MS) say("stale", `stale: not updated for ${duration(age_ms / 1000)}`);
  else if (problem) say("stale", "stale: trying again");
  else if (status?.head?.overdue) say("halted", `no block for ${status.head.age_s < 10 ? "too long" : duration(status.head.age_s)}`);
  else if (status?.syncing) say("stale", "stale: the node is catching up");
  else if (isHeld()) say("paused", "paused");
  else if (missing) say("degraded", `live, ${missing} of ${status.validators.length} validators missing`);
  else say("live", "live");
}

function say(state, words) {
  label.title = problem;
  if (label.textContent === words) return; // Screen readers announce every change.
  label.textContent = words;
  label.dataset.state = state;
  label.className = { live: "chip good", paused: "chip" }[state] ?? "chip bad";
}
