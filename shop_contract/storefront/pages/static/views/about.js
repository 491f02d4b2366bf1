// The About view: what a shopper can expect and, for experts, where orders are kept, when they are
// final, whom the shopper trusts, and what erasure means.

import { linkTo } from "../anchor.js";
import { folded, h, heading } from "../dom.js";
import { CLAIM_DAYS, SEEN } from "../words.js";
import { writeTo } from "./orders.js";

export async function aboutView({ world }) {
  const isChain = world.kind === "chain";
  const told = sections("panel", shoppersWords(world));
  const experts = sections("", isChain ? chainWords(world) : centralWords(world));
  return [
    heading("about", "About this shop"),
    told,
    folded("experts", "For experts: where orders are kept, and whom you trust", experts),
  ];
}

const sections = (kind, parts) =>
  parts.map(([title, ...texts]) =>
    h(
      "section",
      { class: kind },
      h("h2", {}, title),
      texts.map((text) => h("p", {}, text)),
    ),
  );

function shoppersWords(world) {
  const { contact, deliveryDays } = world;
  const usual = deliveryDays ? ` It takes about ${deliveryDays} days to arrive.` : "";
  return [
    [
      "Your candle",
      `It is made for you once you order.${usual} You can cancel until the shop starts making it.`,
      ...(contact ? [["A question? ", writeTo(world, "A question"), "."]] : []),
    ],
    [
      "Your money",
      `It is set aside when you order, and the shop gets it after delivery. If the shop is late, you can get back what the candle cost on your order's page. For a candle that was sent but is overdue, you have ${CLAIM_DAYS} days to do so; after that, the shop may take the money.`,
    ],
    ["Your address", `Only the shop can read it. ${ERASED[world.kind]}`],
    ["What others see", SEEN[world.kind]],
  ];
}

const ERASED = {
  chain:
    "If you want it erased, ask the shop to throw away the key to it. A locked copy stays, which nobody can open any more.",
  central: "It is deleted when you close your account.",
};

function chainWords({ config, contract, rpc }) {
  const nodes = rpc.nodes.length > 1 ? `${rpc.nodes.length} nodes` : "one node";
  const whole = config.isFile
    ? "This file is itself the link to the shop."
    : ["The link to exactly this shop, to keep or pass on: ", link(linkTo(config)), "."];
  return [
    [
      "Where you are",
      `This page knows ${nodes} of chain ${config.chain_id}, and switches to another when one fails. The shop is the contract at ${config.shop.address}.`,
      whole,
    ],
    [
      "When an order is final",
      "When it is in a block, usually within a second: blocks here are signed by more than two thirds of the validators before anybody sees them, and none is ever taken back. On a development chain one program makes the blocks, and nobody vouches for them.",
    ],
    ["Whom you trust", ...(contract.state.isProven ? PROVEN : TOLD), ...anyway()],
    [
      "What erasing means",
      "Nothing on a chain is ever deleted. Your address is sealed in this page for the shop's key, and only the sealed envelope goes on the chain. Erasing means making it unreadable: the shop destroys the key of a period, and every envelope sealed for it is noise from then on. That you ordered, what, when, and from which account stays public for ever.",
    ],
  ];
}

const link = (href) => h("a", { href, id: "link" }, href);

const PROVEN = [
  "Not the nodes. This page checks what nodes say against the signatures of the validators: prices and stock, the key that your address is sealed for, your money, what you are owed, each order and each of its steps. A node that says anything else is asked last from then on. Several nodes are asked for lists and for the newest block, so no single node can hide an order or pass off an old state as new.",
  "More than two thirds of the validators, both current and former: they decide what is true on this chain.",
];

const TOLD = [
  "Only the node that you ask. This is a development chain, nobody signs its blocks, and nothing that this page shows is proven.",
];

const anyway = () => [
  "The contract holds your money until you or the courier confirm the delivery, or until your time to claim an overdue parcel has run out. If the shop misses a deadline you take the money back without asking. A courier appointed by the shop can confirm a delivery that never came: the contract cannot protect you from that.",
  [
    "Whoever gave you this page: it could have been changed to say anything. To avoid that trust, keep the shop as one file (",
    h("code", {}, "chandlery shop page"),
    ") and compare its SHA-256 with the one that the shop names. Your wallet asks a node of its own choice; ",
    h("code", {}, "chandlery gateway"),
    " checks what that one says.",
  ],
];

const centralWords = ({ config }) => [
  [
    "Where you are",
    `This page talks to the shop's own servers (topology “${config.rung}”). The shop keeps accounts, orders and money.`,
  ],
  ["When an order is final", `When the server acknowledges it. ${config.durability}`],
  [
    "Whom you trust",
    "The shop, completely: it can change its database. Its rules are the same as on the chain, but nobody else enforces them.",
  ],
  [
    "What erasing means",
    "Your address is sealed in this page for the shop's key; its database and backups hold only the sealed envelope. Closing the account (under “Account”) deletes the name, the password and every envelope; what was ordered stays in the books, under a number. Copies in backups end with the backups, or become unreadable when the key is destroyed.",
  ],
];
