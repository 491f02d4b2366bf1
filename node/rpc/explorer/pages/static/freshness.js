// The label in the header that says whether the page shows the chain's present state.

const STALE_MS = 10_000;

const label = document.getElementById("live");
let updated_ms = performance.now();
let problem = "";
let status = null;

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

export function showFreshness() {
  const age_ms = performance.now() - updated_ms;
  if (age_ms > STALE_MS) say("stale", `stale: not updated for ${duration(age_ms / 1000)}`);
  else if (problem) say("stale", "stale: trying again");
  else if (status?.head?.overdue) say("halted", `no block for ${status.head.age_s < 10 ? "too long" : duration(status.head.age_s)}`);
  else if (status?.syncing) say("stale", "stale: the node is catching up");
  else say("live", "live");
}

function say(state, words) {
  label.title = problem;
  if (label.textContent === words) return; // Screen readers announce every change.
  label.textContent = words;
  label.dataset.state = state;
  label.className = state === "live" ? "chip good" : "chip bad";
}
