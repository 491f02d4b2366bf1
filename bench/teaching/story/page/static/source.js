// Where the story's states come from: the shops that are running now, or a recording of them.

/**
 * @typedef {object} Source
 * @property {any} book The chapters, as in chapters.toml.
 * @property {boolean} isLive
 * @property {(show: (state: any) => void, lost: () => void) => void} follow
 * @property {(view: number, chapter: number) => Promise<{error?: string}>} go
 *   `view` names the visit to a chapter that is on screen. The request is refused if it has ended.
 * @property {(view: number, shop: number, part: string, action: string) => Promise<{error?: string, event?: number}>} act
 *   Resolves to the number of the shop's event once the action is done.
 * @property {(state: any, shop: number) => string | undefined} primary The database to kill.
 */

const FRAME_MS = 1_000;
const REPAIRS = ["restart", "resume", "join", "restore"];
const NO_ANSWER = "The story's server did not answer. Look at the terminal where it runs.";

// What a tab keeps over a reload. Each run of the story has its own path.
export const recall = (name) => JSON.parse(sessionStorage.getItem(`${location.pathname} ${name}`));
export const remember = (name, value) => sessionStorage.setItem(`${location.pathname} ${name}`, JSON.stringify(value));

const leaderIn = (state, shop) => state.shops?.[shop]?.picture.parts.find(({ leads }) => leads)?.id;

async function send(body) {
  try {
    return await (await fetch("act", { method: "POST", body: JSON.stringify(body) })).json();
  } catch {
    return { error: NO_ANSWER };
  }
}

/** @returns {Promise<Source>} */
async function live() {
  const book = await (await fetch("book.json")).json();
  return {
    book,
    isLive: true,
    follow(show, lost) {
      const events = new EventSource("events");
      events.addEventListener("message", ({ data }) => show(JSON.parse(data)));
      events.addEventListener("error", lost);
    },
    go: (view, chapter) => send({ view, chapter }),
    act: (view, shop, part, action) => send({ view, shop, part, action }),
    primary: leaderIn,
  };
}

/**
 * A recording holds the states of a live page, about one per second. It plays up to the next
 * action of its presenter, and continues when the viewer does the same.
 * @returns {Source}
 */
function recorded({ book, frames }) {
  let position = Math.min(recall("position") ?? 0, frames.length - 1);
  let show = (_) => {};
  const isSameSegment = (one, other) => one.at === other?.at && one.acts.length === other.acts.length;

  function tell() {
    remember("position", position);
    show(frames[position]);
  }

  function seek(wanted) {
    const found = frames.findIndex(wanted);
    if (found >= 0) position = found;
    tell();
    return found >= 0;
  }

  return {
    book,
    isLive: false,
    follow(draw) {
      show = draw;
      setInterval(() => {
        if (isSameSegment(frames[position], frames[position + 1])) position += 1;
        tell();
      }, FRAME_MS);
      tell();
    },
    async go(_, chapter) {
      return seek(({ at }) => at === chapter) ? {} : { error: "This chapter was not recorded." };
    },
    async act(_, shop, part, action) {
      const now = frames[position];
      const isAfter = ({ at, acts }) => at === now.at && acts.at(-1) === `${action} ${shop} ${part}`;
      // A repair continues from here. Anything else starts at its first occurrence, which is
      // the one that its own trial recorded.
      const isLater = (frame) => REPAIRS.includes(action) && isAfter(frame) && frame.acts.length > now.acts.length;
      if (seek(isLater) || seek(isAfter)) return { event: frames[position].shops[shop].event };
      return { error: "This was not tried when the story was recorded." };
    },
    // Only the kill of the chapter's first primary was recorded.
    primary: ({ at }, shop) => leaderIn(frames.findLast((one) => one.at === at && !one.acts.length), shop),
  };
}

async function unpack(text) {
  const bytes = Uint8Array.from(atob(text), (letter) => letter.charCodeAt(0));
  const plain = new Blob([bytes]).stream().pipeThrough(new DecompressionStream("gzip"));
  return new Response(plain).json();
}

export async function openSource() {
  const recording = document.getElementById("recording");
  return recording ? recorded(await unpack(recording.textContent)) : live();
}
