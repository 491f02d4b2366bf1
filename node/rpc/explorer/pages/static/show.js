// Formats chain values for display, and links to blocks, transactions and addresses.

import { h } from "./dom.js";

const WEI_IN_ETHER = 10n ** 18n;
const WEI_IN_GWEI = 10n ** 9n;

export const names = new Map(); // Node names by address.

export const number = (quantity) => Number(BigInt(quantity)).toLocaleString("en");

export const short = (hex) => (hex.length > 20 ? `${hex.slice(0, 10)}…${hex.slice(-6)}` : hex);

function decimal(wei, unit) {
  const whole = wei / unit;
  const rest = (wei % unit).toString().padStart(unit.toString().length - 1, "0");
  const fraction = rest.replace(/0+$/, "");
  return `${whole.toLocaleString("en")}${fraction ? `.${fraction}` : ""}`;
}

// Formats an amount in wei, gwei or ether, depending on its size.
export function amount(quantity) {
  const wei = BigInt(quantity);
  if (wei === 0n) return "0";
  if (wei < WEI_IN_GWEI / 1000n) return `${wei} wei`;
  if (wei < WEI_IN_ETHER / 100_000n) return `${decimal(wei, WEI_IN_GWEI)} gwei`;
  return `${decimal(wei, WEI_IN_ETHER)} ether`;
}

// Formats a fee in gwei with up to four decimals, or in wei if it is tiny. The tooltip shows the exact value in wei.
export function gwei(quantity) {
  const wei = BigInt(quantity);
  const rounded = Number(wei) / Number(WEI_IN_GWEI);
  const words = rounded.toLocaleString("en", { maximumFractionDigits: 4 });
  return h("span", { title: `${wei.toLocaleString("en")} wei` }, wei < WEI_IN_GWEI / 1000n ? `${wei} wei` : `${words} gwei`);
}

// Formats a timestamp as an age if `isShort`, else as a date. The tooltip shows the other form.
export function moment(quantity, isShort = false) {
  const date = new Date(Number(BigInt(quantity)) * 1000);
  const whole = date.toLocaleString("en", { dateStyle: "medium", timeStyle: "medium", hourCycle: "h23" });
  const at = { datetime: date.toISOString(), title: isShort ? whole : age(date) };
  return h("time", isShort ? { ...at, class: "age" } : at, isShort ? age(date) : whole);
}

/** @param {Date} date */
function age(date) {
  const past = Math.round((Date.now() - date.getTime()) / 1000);
  // The clock of a dev chain can be far ahead. Other clocks differ only by seconds.
  return past <= -120 ? `in ${span(-past)}` : `${span(Math.max(0, past))} ago`;
}

function span(seconds) {
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7_200) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 172_800) return `${Math.floor(seconds / 3_600)} h`;
  return `${Math.floor(seconds / 86_400)} days`;
}

// Updates the ages that are shown on the page.
export function grow() {
  for (const shown of document.querySelectorAll("time.age")) {
    const words = age(new Date(shown.getAttribute("datetime")));
    if (shown.textContent !== words) shown.textContent = words;
  }
}

export const hasFailed = (receipt) => receipt?.status === "0x0";

export const outcome = (receipt, success = "done") =>
  receipt ? h("span", { class: hasFailed(receipt) ? "bad" : "good" }, hasFailed(receipt) ? "failed" : success) : "unknown";

// The contract that a transaction created. The receipt of a failed deployment names an address too.
export const created = (receipt) => (hasFailed(receipt) ? null : receipt?.contractAddress);

export const code = (text) => h("code", {}, text);

export const blockLink = (quantity) => h("a", { href: `#block/${BigInt(quantity)}` }, number(quantity));

export const transactionLink = (hash, whole = false) =>
  h("a", { href: `#tx/${hash}`, title: hash }, code(whole ? hash : short(hash)));

export function addressLink(address, whole = false) {
  if (!address) return "–";
  const name = names.get(address);
  const words = whole ? [code(address), name ? ` (${name})` : ""] : (name ?? code(short(address)));
  return h("a", { href: `#address/${address}`, title: address }, words);
}
