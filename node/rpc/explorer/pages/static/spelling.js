// Turns the usual spellings of an address, hash or number into the form that a node returns.
// Each function returns null if the text is something else.

function hexOf(text, digits) {
  const bare = text.trim().toLowerCase().replace(/^["']|["']$/g, "").replace(/^0x/, "");
  return bare.length === digits && /^[0-9a-f]+$/.test(bare) ? `0x${bare}` : null;
}

export const addressOf = (text) => hexOf(text, 40);

export const hashOf = (text) => hexOf(text, 64);

// Accepts 1234, #1234, 1,234 and 0x4d2.
export function numberOf(text) {
  const bare = text.toLowerCase().replace(/^\s*#|[\s,_]/g, "");
  return /^(\d{1,18}|0x[0-9a-f]{1,15})$/.test(bare) ? String(BigInt(bare)) : null;
}
