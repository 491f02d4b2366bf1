// Forms of the centralized shop: signing in, changing the password, and closing the account.

import { button, confirmed, field, folded, h } from "../dom.js";
import { drafted } from "../drafts.js";

export function centralEntry(app) {
  const name = drafted(nameInput("name"));
  const password = h("input", {
    id: "password",
    type: "password",
    autocomplete: "current-password",
  });
  const signIn = h("button", { type: "submit", class: "primary", id: "sign-in" }, "Sign in");
  const register = button("Register", "register", "quiet");
  const with_ = (action) => () =>
    app.enter(() => app.world[action](name.value, password.value));
  register.addEventListener("click", () => app.attempt(register, with_("register")));
  const onsubmit = (event) => {
    event.preventDefault();
    app.attempt(signIn, with_("signIn"));
  };
  // Enter does not say which button is meant, and a typing mistake must not create an account.
  const signInOrRegister = () =>
    app.world.signIn(name.value, password.value).catch(async (refused) => {
      const question = `No account has this name and password. Do you want to register “${name.value}” as a new one?`;
      if (refused.reason !== "not_signed_in" || !(await confirmed(password, question, "Register", "No, I have an account"))) throw refused;
      return app.world.register(name.value, password.value);
    });
  const onkeydown = (event) => {
    if (event.key !== "Enter" || ![name, password].includes(event.target)) return;
    event.preventDefault();
    if (!password.value) password.focus();
    else if (!signIn.disabled) app.attempt(signIn, () => app.enter(signInOrRegister));
  };
  return [
    h("p", {}, "New here? Choose a name and a password, and register."),
    h(
      "form",
      { class: "panel", onsubmit, onkeydown },
      field(
        "Name",
        name,
        "Your e-mail address, or a name of at least 3 letters and digits. Capitals make no difference.",
      ),
      field("Password", password, "At least 10 characters, if you register."),
      h("div", { class: "buttons" }, signIn, register),
    ),
    passwordPart(app),
    staffEntry(app),
  ];
}

// The forms for somebody who is signed in.
export const ownPart = (app, name) => [passwordPart(app, name), closingPart(app, name)];

function staffEntry(app) {
  const token = h("input", { id: "token", type: "password", autocomplete: "off" });
  const use = h("button", { type: "submit", id: "use-token" }, "Use this token");
  const onsubmit = (event) => {
    event.preventDefault();
    app.attempt(use, () => app.enter(() => app.world.useToken(token.value)));
  };
  const hint = "It is kept in this tab until you sign out.";
  const form = h("form", { onsubmit }, field("Token from the shop's operator", token, hint), use);
  return folded("staff", "For those who work here", form);
}

// Password managers look for a name field in every form that has a password.
const nameInput = (id, value = "") =>
  h("input", { id, value, autocomplete: "username", autocapitalize: "none" });

// Changes the password of `name`, or without a name resets a forgotten one.
function passwordPart(app, name = "") {
  const whose = nameInput("password-of", name);
  const present = h("input", {
    id: "present-password",
    type: "password",
    autocomplete: "current-password",
  });
  const chosen = h("input", {
    id: "new-password",
    type: "password",
    autocomplete: "new-password",
  });
  const change = h("button", { type: "submit", id: "change-password" }, "Change it");
  const onsubmit = (event) => {
    event.preventDefault();
    app.attempt(change, async () => {
      await app.world.changePassword(whose.value, present.value, chosen.value);
      await app.done(
        "password-changed",
        "Your password has been changed, and all other devices are signed out.",
      );
    });
  };
  const at = app.world.contact ? ` at ${app.world.contact}` : "";
  const words = name
    ? "This signs you out on all other devices."
    : `Ask the shop for a code${at}, and choose a new password with it here.`;
  const form = h(
    "form",
    { onsubmit },
    h("p", {}, words),
    name ? h("div", { hidden: true }, whose) : field("Your name", whose),
    field(name ? "Current password" : "Code from the shop", present),
    field("New password", chosen, "At least 10 characters."),
    change,
  );
  return folded("change", name ? "Change the password" : "Forgotten your password?", form);
}

function closingPart(app, name) {
  const password = h("input", {
    id: "closing-password",
    type: "password",
    autocomplete: "current-password",
  });
  const close = h("button", { type: "submit", id: "close-account" }, "Close the account");
  const onsubmit = (event) => {
    event.preventDefault();
    const action = () => app.world.close(password.value);
    app.change(close, () => app.leave(action, "account-closed", "Your account is closed."));
  };
  const form = h(
    "form",
    { onsubmit },
    h(
      "p",
      {},
      "This cannot be undone: the shop erases your name, your password and your addresses. Your orders stay in its books, under a number.",
    ),
    h("div", { hidden: true }, nameInput("closing-name", name)),
    field("Password", password),
    close,
  );
  return folded("closing", "Close the account", form);
}
