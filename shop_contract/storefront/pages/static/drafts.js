// What the person has entered and not yet sent. It stays in this tab through reloads, other views
// and the end of a session, until that person signs out or another signs in.

import { inBrowser, inTab } from "./kept.js";

const DRAFTS = "chandlery drafts";
export const SIGNED_OUT = "chandlery signed out"; // The last buyer who signed out, in any tab.

export const draft = (name) => inTab.json(DRAFTS)?.[name];

// An undefined value removes the draft.
export const setDraft = (name, value) => inTab.set(DRAFTS, JSON.stringify({ ...inTab.json(DRAFTS), [name]: value }));

// Fills a form field with its draft, and keeps what is typed into it. Never use it for a secret.
export function drafted(field, name = field.id) {
  field.value = draft(name) ?? "";
  field.addEventListener("input", () => setDraft(name, field.value));
  return field;
}

// Drops the drafts of anybody else. `buyer` is null while nobody is signed in; see Checkout.buyer.
export function keepDraftsOf(buyer) {
  const author = draft("author");
  if (author && author !== buyer && (buyer || inBrowser.get(SIGNED_OUT) === author)) inTab.remove(DRAFTS);
  if (buyer) setDraft("author", buyer);
}
