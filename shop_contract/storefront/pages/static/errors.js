// Why something failed. The central distinction is whether a request certainly had no effect,
// or may have had one although no response says so.

// An expected failure. `reason` is a key of REASONS in words.js; `words` overrides that text.
// `message` is for developers and is never shown to a shopper.
export class ShopError extends Error {
  /** @type {string | null} */
  reason = null;
  /** @type {string | undefined} */
  words;
  /** @type {boolean | undefined} False if the centralized shop has no order for the purchase. */
  placed;
}

// The shop, a node, the wallet or this page said no: the request had no effect.
export class Refused extends ShopError {
  /** @type {number | undefined} The JSON-RPC error code. */
  code;

  constructor(message, reason = null) {
    super(message);
    this.reason = reason;
  }
}

// Nobody responded, and nothing was sent that could change the shop.
export class NoAnswer extends ShopError {
  reason = "no_answer";
}

// A change was sent, and no response can be relied on.
export class OutcomeUnknown extends ShopError {
  reason = "outcome_unknown";
}

// A refusal by this page, explained by REASONS[reason] or by `words`.
export const refusal = (reason, words = undefined) =>
  Object.assign(new Refused(words ?? reason, reason), { words });

// Logs an error unless it is expected, such as a server being down. A refusal without a known
// reason is shown in general words, so its message goes to the console.
export function logUnexpected(error) {
  if (!(error instanceof ShopError)) console.error(error);
  else if (!error.reason && !error.words) console.warn(error);
}
