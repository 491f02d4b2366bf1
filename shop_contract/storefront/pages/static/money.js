// Amounts are integers in the smallest unit: 10^-18 of an ether or coin.

const DECIMALS = 18;

export function shown(amount, unit) {
  const digits = amount.toString().padStart(DECIMALS + 1, "0");
  const fraction = digits.slice(-DECIMALS).replace(/0+$/, "");
  const whole = digits.slice(0, -DECIMALS);
  return `${fraction ? `${whole}.${fraction}` : whole} ${unit}`;
}

const MICRO = 1e12; // Fees and balances are rounded to a multiple of this.
const EXTRA_DECIMALS = 2; // A price may have this many more decimals than its currency.

const formatOf = ({ currency }, maximumFractionDigits = undefined) =>
  new Intl.NumberFormat(undefined, { style: "currency", currency, maximumFractionDigits });

const inCurrency = (amount, rate) => (Number(amount) / 10 ** DECIMALS) * rate.per_coin;

const decimalsOf = (rate) => formatOf(rate).resolvedOptions().maximumFractionDigits;

/**
 * An amount plus fees in the shop's display currency, or without a rate in the backend's own unit.
 * Wallet users see both. Prices keep their fractions of a cent, and each fee is rounded before it
 * is added, so that the amounts on a page add up.
 * @param {bigint} amount
 * @param {{unit: string, rate?: {currency: string, per_coin: number}, paysFromWallet?: boolean}} world
 * @param {bigint[]} [fees]
 */
export function price(amount, { unit, rate, paysFromWallet }, fees = []) {
  const own = shown(fees.reduce((sum, fee) => sum + BigInt(Math.round(Number(fee) / MICRO)) * BigInt(MICRO), amount), unit);
  if (!rate) return own;
  const decimals = decimalsOf(rate);
  const total = fees.reduce((sum, fee) => sum + Number(inCurrency(fee, rate).toFixed(decimals)), inCurrency(amount, rate));
  const familiar = formatOf(rate, decimals + EXTRA_DECIMALS).format(total);
  return paysFromWallet ? `${familiar} (${own})` : familiar;
}

// A fee or a balance.
export const approximate = (amount, world) => price(0n, world, [amount]);

// A sentence that announces the fee of an action; null where there are no fees.
export function feeNote(world, action, subject = "This") {
  const fee = world.feeFor(action);
  return fee ? `${subject} costs a fee of about ${approximate(fee, world)}.` : null;
}

// A decimal such as "0.0043" or "12,50" in the smallest unit; null for anything else.
export function parsed(text, maxDecimals = DECIMALS) {
  const [, whole, fraction = ""] = text.trim().match(/^(\d{1,12})(?:[.,](\d+))?$/) ?? [];
  if (whole === undefined || fraction.length > maxDecimals) return null;
  return BigInt(whole + fraction.padEnd(DECIMALS, "0"));
}

// A price as the owner edits it: the number that customers see, without a currency sign.
export function editable(amount, { rate }) {
  if (!rate) return shown(amount, "").trim();
  const digits = decimalsOf(rate);
  const format = { useGrouping: false, minimumFractionDigits: digits, maximumFractionDigits: digits + EXTRA_DECIMALS };
  return inCurrency(amount, rate).toLocaleString("en", format);
}

// The inverse of `editable`; null if the text is not a price. More decimals than the currency
// has are refused, because "1,250" may mean either a thousand or one and a quarter.
export function entered(text, { rate }) {
  if (!rate) return parsed(text);
  const sign = formatOf(rate).formatToParts(0).find(({ type }) => type === "currency").value;
  const value = parsed(text.replace(rate.currency, "").replace(sign, ""), decimalsOf(rate));
  const scale = 1e9; // The rate need not be an integer.
  return value === null ? null : (value * BigInt(scale)) / BigInt(Math.round(rate.per_coin * scale));
}
