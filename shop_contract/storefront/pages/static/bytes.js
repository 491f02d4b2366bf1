// Converts bytes to and from hex, UTF-8 and big-endian numbers.

export function fromHex(text) {
  const digits = text.startsWith("0x") ? text.slice(2) : text;
  if (digits.length % 2 || !/^[0-9a-fA-F]*$/.test(digits)) {
    throw new Error("not bytes in hexadecimal digits");
  }
  const bytes = new Uint8Array(digits.length / 2);
  for (let at = 0; at < bytes.length; at += 1)
    bytes[at] = 16 * valueOf(digits, 2 * at) + valueOf(digits, 2 * at + 1);
  return bytes;
}

// Ten times as fast as parseInt, which matters for long proofs.
function valueOf(digits, at) {
  const code = digits.charCodeAt(at);
  return code < 58 ? code - 48 : (code | 32) - 87;
}

const PAIRS = Array.from({ length: 256 }, (_, byte) => byte.toString(16).padStart(2, "0"));

export function toHex(bytes) {
  let text = "0x";
  for (const byte of bytes) text += PAIRS[byte];
  return text;
}

export function concat(...parts) {
  const joined = new Uint8Array(parts.reduce((sum, part) => sum + part.length, 0));
  let at = 0;
  for (const part of parts) {
    joined.set(part, at);
    at += part.length;
  }
  return joined;
}

export const utf8 = (text) => new TextEncoder().encode(text);

export const textOf = (bytes) => new TextDecoder("utf-8", { fatal: true }).decode(bytes);

// A BigInt in as few big-endian bytes as possible; 0 is the empty array.
export function minimalBytes(number) {
  if (number === 0n) return new Uint8Array();
  const digits = number.toString(16);
  return fromHex(digits.length % 2 ? "0" + digits : digits);
}

export function randomBytes(count) {
  return crypto.getRandomValues(new Uint8Array(count));
}

export const equal = (left, right) => toHex(left) === toHex(right);
