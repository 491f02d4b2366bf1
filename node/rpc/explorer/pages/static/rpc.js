// A JSON-RPC client for the node that served this page: requests by POST, events by WebSocket.

const TIMEOUT_MS = 15_000;
const FIRST_RETRY_MS = 500;
const LAST_RETRY_MS = 10_000;
const MAX_BATCH = 40;
const RETRIES = 5; // Of a request that an overloaded node refused.
// The node's URL is the page's parent folder, which also works behind a proxy with a sub-path.
const ENDPOINT = new URL("../", location.href).href;

// The requested thing cannot be shown. The message is meant for the user.
export class Refused extends Error {}

// The node did not respond, or responded with an error.
export class Failed extends Refused {}

// Sends the requests [[method, ...params], ...] and returns their results in order.
export async function ask(questions) {
  const answers = [];
  for (let from = 0; from < questions.length; from += MAX_BATCH) {
    answers.push(...(await batch(questions.slice(from, from + MAX_BATCH))));
  }
  return answers;
}

export const one = async (method, ...params) => (await ask([[method, ...params]]))[0];

async function batch(questions, retries = RETRIES) {
  const body = questions.map(([method, ...params], id) => ({ jsonrpc: "2.0", id, method, params }));
  const response = await fetch(ENDPOINT, {
    method: "POST",
    headers: { "Content-Type": "application/json" },
    body: JSON.stringify(body),
    signal: AbortSignal.timeout(TIMEOUT_MS),
  }).catch(() => {
    throw new Failed("The node does not answer.");
  });
  if (response.status === 429 && retries) {
    const wait_s = Number(response.headers.get("Retry-After")) || 1;
    await new Promise((resolve) => setTimeout(resolve, 1_000 * wait_s));
    return batch(questions, retries - 1);
  }
  const answers = await response.json().catch(() => null); // A proxy may send an error page.
  if (!Array.isArray(answers)) throw new Failed(answers?.error?.message ?? `The node does not answer (HTTP ${response.status}).`);
  const found = new Map(answers.map((answer) => [answer.id, answer]));
  return questions.map((_, id) => {
    const answer = found.get(id);
    if (answer?.error) throw new Failed(answer.error.message);
    return answer?.result ?? null;
  });
}

// Calls `onNews` for new blocks and pending transactions, and when the connection changes.
export function listen(onNews) {
  let wait_ms = FIRST_RETRY_MS;
  const open = () => {
    const socket = new WebSocket(ENDPOINT.replace(/^http/, "ws"));
    socket.onopen = () => {
      wait_ms = FIRST_RETRY_MS;
      ["newHeads", "newPendingTransactions"].forEach((kind, id) => {
        socket.send(JSON.stringify({ jsonrpc: "2.0", id, method: "eth_subscribe", params: [kind] }));
      });
    };
    socket.onmessage = onNews;
    socket.onclose = () => {
      onNews();
      setTimeout(open, wait_ms);
      wait_ms = Math.min(wait_ms * 2, LAST_RETRY_MS);
    };
  };
  open();
}
