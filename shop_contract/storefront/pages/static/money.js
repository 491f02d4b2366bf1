// Amounts are integers in the smallest unit: 10^-18 of an ether or coin.

const DECIMALS = 18;

export function shown(amount, unit) {
  const digits = amount.toString().padStart(DECIMALS + 1, "0");
  const fraction = digits.slice(-DECIMALS).replace(/0+$/, "");
  const whole = digits.slice(0, -DECIMALS);
  return `${fraction ? `${whole}.${fraction}` : whole} ${unit}`;
}

const MICRO = 10n ** 12n; // Rough amounts are rounded down to a multiple of this.

export const rounded = (amount) => (amount > MICRO ? amount - (amount % MICRO) : amount);

/**
 * An amount in the shop's display currency, or without a rate in the backend's own unit.
 * @param {bigint} amount
 * @param {{unit: string, rate?: {currency: string, per_coin: number}}} world
 */
export function familiar(amount, { unit, rate }) {
  if (!rate) return shown(rounded(amount), unit);
  return formatOf(rate).format(inCurrency(amount, rate));
}

const formatOf = ({ currency }) => new Intl.NumberFormat(undefined, { style: "currency", currency });

const inCurrency = (amount, rate) => (Number(amount) / 10 ** DECIMALS) * rate.per_coin;

const decimalsOf = (rate) => formatOf(rate).resolvedOptions().maximumFractionDigits;

// An amount for a shopper. Wallet users also see the amount that their wallet will ask for.
export const price = (amount, world) =>
  world.paysFromWallet ? exact(amount, world) : familiar(amount, world);

const exact = (amount, world) =>
  world.rate
    ? `${familiar(amount, world)} (${shown(rounded(amount), world.unit)})`
    : shown(rounded(amount), world.unit);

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
  const format = { useGrouping: false, minimumFractionDigits: digits, maximumFractionDigits: digits };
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
