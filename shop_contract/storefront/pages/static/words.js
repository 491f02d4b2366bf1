// Reasons and statuses in everyday words. The keys are the shop's own names, and a test checks
// that each of them is explained here.

import { ShopError } from "./errors.js";
import RULES from "./rules.js";

export const CLAIM_DAYS = RULES.claim_window_s / 86_400;

export const REASONS = {
  already_placed: "Some of this had already been ordered, and is under “My orders”. Nothing else was ordered: check your basket before you pay again.",
  missing_reference:
    "Part of the order was lost on its way. Reload the page and try again.",
  paused: "The shop is not taking new orders at the moment.",
  unknown_option: "There is no such shape, size or scent. Reload the page.",
  not_for_sale: "This candle is not for sale.",
  zero_quantity: "Order at least one candle.",
  quantity_too_large: "You can order at most 1,000 candles of one kind.",
  price_above_maximum: "The price has risen since you saw it. This attempt ordered nothing.",
  out_of_stock: "There are not that many of these candles left.",
  missing_delivery: "Where should it go? Please enter a delivery address.",
  delivery_too_long: "The delivery address is too long.",
  delivery_not_encrypted: "The shop accepts only encrypted delivery addresses.",
  wrong_payment: "The price has changed since you saw it. This attempt ordered nothing.",
  empty_batch: "There is nothing to change.",
  batch_too_large: "That is too much at once.",
  unknown_order: "There is no such order.",
  not_your_order: "Only the buyer of this order can do that.",
  not_authorized: "Your role at the shop does not allow that.",
  wrong_status: "The order has moved on in the meantime. See its status.",
  deadline_passed: "It is too late for that: this order can only be refunded now.",
  too_early: "It is too early for that: the other side still has time.",
  nothing_owed: "The shop owes you nothing at the moment.",
  payment_failed: "Your account refused the money; it stays yours in the shop.",
  invalid_account: "There is no such account.",
  price_too_large: "That price is too large.",
  stock_too_large: "That stock is too large.",
  too_many_options: "There is no room for another option of this kind.",
  invalid_name: "That name is empty or too long.",
  // Reasons that the web API adds.
  not_signed_in: "The name or password is wrong, or you have been signed out.",
  wrong_password: "The password, or the shop's code, is not right for this name.",
  account_in_use:
    "You cannot close the account yet. First wait for your orders or cancel them, take what the shop owes you, and hand over the shop if you own it.",
  csrf_token_missing: "You are not signed in here any more. Sign in again.",
  name_taken:
    "This name is taken, perhaps with different capitals. If it is yours, sign in; otherwise choose another.",
  too_many_attempts: "Too many attempts. Wait a minute.",
  overloaded: "The shop is overloaded. This attempt did nothing; try again in a moment.",
  database_unavailable:
    "The shop cannot reach its books. This attempt did nothing; try again in a moment.",
  shop_moved: "The shop has moved. This attempt did nothing; try again later, or at its new address.",
  outcome_unknown:
    "The shop gave no clear answer, so this may or may not have been done. Check before you do it again.",
  no_answer: "The shop is not answering at the moment. Try again later.",
  reference_closed: "That attempt was called off, perhaps in another tab, and ordered nothing. Please order again.",
  wrong_account_name: "Use your e-mail address, or a name of at least 3 letters or digits without spaces.",
  wrong_new_password: "A password needs 10 to 128 characters.",
  // Reasons that this page and wallets add.
  basket_full: "The basket holds at most 16 kinds of candles.",
  basket_changed: "Your basket has changed in another tab, so this attempt ordered nothing. Check it and pay again.",
  page_changed: "The page changed just as you pressed, so nothing was done. Check it and press again.",
  no_play_money: "No play money arrived, so this attempt ordered nothing. Please try again.",
  no_delivery_key: "The shop cannot accept delivery addresses yet.",
  broken_link: "The link to this shop is incomplete. Ask the shop for it again.",
  wrong_key_file: "This is not the shop's key file. Choose the one named delivery.pem.",
  other_key: "This is not the key that the shop uses for new addresses. Unless it is an earlier key of this shop, it opens none.",
  wrong_token: "The shop does not know this token. Ask its operator for a new one.",
  address_replaced: "The buyer may have saved another address since this order was shipped. The parcel's label has the right one.",
  wrong_demo_key: "This is not a key. A key has 64 hexadecimal digits.",
  unreadable_address: "This address cannot be read with the key file that you chose.",
  node_behind: "The shop is catching up. Try again in a moment.",
  history_pruned: "This order is so old that the shop's computers no longer keep all of its history.",
  address_pruned: "The shop's computers no longer have this address. Ask the buyer to enter it again on the order's page.",
  unproven: "The shop's answer could not be verified, so it is not shown. Try again later.",
  refused: "The shop refused this, and this attempt did nothing.",
  unexpected: "Something went wrong on this page. Reload it, and check “My orders” if you were ordering.",
  earlier_order_open:
    "Nothing was ordered this time. First look at your earlier order at the top of the page.",
  still_under_way:
    "An earlier attempt is still being recorded, so this one sent nothing. Wait a little.",
  no_wallet_account: "Your wallet did not share an account with this page.",
  declined: "You declined in the wallet: this attempt did nothing.",
  wrong_chain:
    "Your wallet is on another network, so nothing was sent. Choose this shop's network in the wallet.",
  insufficient_funds: "The account does not hold enough money for this and its fee.",
  fee_too_high: "The network asks for an unreasonable fee, so nothing was sent. Try again later.",
  no_secure_context:
    "You cannot order here, because this connection is not secure enough to protect your address. Open the page with https, or on the computer that runs the shop.",
};

// Why a basket line cannot be ordered, given the stock of its design.
export const OBSTACLES = {
  "not-for-sale": () => "This candle is no longer for sale",
  "sold-out": () => "This candle is sold out",
  "too-few": (stock) => `Only ${stock} of these can be made`,
};

// The ids of the form fields that a reason can be about.
export const FIELDS = {
  missing_delivery: ["address", "redirect", "profile-address"],
  delivery_too_long: ["address", "redirect", "profile-address"],
  zero_quantity: ["quantity"],
  quantity_too_large: ["quantity"],
  out_of_stock: ["quantity"],
  wrong_token: ["token"],
  wrong_demo_key: ["demo-key"],
  name_taken: ["name"],
  invalid_name: ["name"],
  wrong_account_name: ["name", "password-of"],
  wrong_new_password: ["password", "new-password"],
  not_signed_in: ["password"],
  wrong_password: ["closing-password", "present-password", "password"],
};

export const STATUSES = {
  placed: "Placed",
  paid: "Paid, waiting to be made",
  moulding: "Being made",
  shipped: "On its way",
  delivered: "Delivered",
  cancelled: "Cancelled by the buyer",
  refunded: "Refunded by the shop",
  expired: "Expired: a deadline was missed",
};

export const STEPS = {
  placed: "Ordered",
  paid: "Paid: your money is held until the candle is with you",
  moulding: "Being made",
  shipped: "On its way, with the courier",
  delivered: "Delivered",
  cancelled: "Cancelled: the buyer gets the money back",
  refunded: "Refunded: the buyer gets the money back",
  expired: "Ended because it took too long: the buyer gets the money back",
};

// Where the refund of an order is.
export const REFUNDS = {
  waiting: "waiting for you to take it",
  taken: "paid out to you",
  unclear: "credited to you; “Account” shows what is left to take",
};

// What a buyer can expect next; `by` is the deadline for it.
export const NEXT = {
  placed: (by) => `Please pay by ${by}.`,
  paid: (by) =>
    `The shop will make your candle. Until it starts, you can cancel and get back what the candle cost. If it has not started by ${by}, you can also get that money back here.`,
  moulding: (by) =>
    `The shop is making your candle, and will then hand it to the courier. If that has not happened by ${by}, you can get back what the candle cost here.`,
  shipped: (by) =>
    `Your candle is on its way. Once you have it, click “Confirm delivery”: then the shop gets its money. If it has not come by ${by}, you have ${CLAIM_DAYS} days to take your money back here. After that, the shop may take it.`,
  delivered: () => "Your candle is with you, and the shop is paid. Enjoy the light.",
  cancelled: () => "This order is cancelled.",
  refunded: () => "The shop gave your money back.",
  expired: () => "It took too long, and this order has ended.",
};

export const ACTIONS = {
  pay: "Pay",
  cancel: "Cancel the order",
  mould: "Start moulding",
  ship: "Hand to the courier",
  deliver: "Confirm delivery",
  release: "Claim the payment",
  refund: "Refund",
  expire: "The shop is late: take the money back",
  redirect: "Change the address",
};

// Completes "Order 7 …" after an action.
export const DONE = {
  pay: "is paid",
  cancel: "is cancelled",
  mould: "is being made",
  ship: "is with the courier",
  deliver: "is delivered",
  release: "is paid out to the shop",
  refund: "is refunded",
  expire: "has ended, and its buyer gets the money back",
  redirect: "goes to the new address",
};

export const OTHER_TAB = "You signed out, or changed account, in another tab.";
export const PLAY_MONEY = "Play money, which is worth nothing";

export const NOTHING_SENT = "This shop is a demonstration: no candle is sent.";

// What other people can learn about orders.
export const SEEN = {
  chain:
    "Others can see which candles are ordered, when and for how much, but no names and no addresses.",
  central: "Only you and the shop can see your orders.",
};

// The question before an irreversible action, and the label of the button that declines. `fees` is
// a further sentence, on a chain.
export const CONFIRMED = {
  cancel: (id, total, fees) => [
    `Cancel order ${id}? You get ${total} back${fees ? `, but not the payment fee. ${fees}` : "."}`,
    "Keep the order",
  ],
  refund: (id, total) => [
    `Refund order ${id}? Its buyer gets ${total}, and the order ends.`,
    "Do not refund",
  ],
};

// Messages about purchases whose outcome is not known.
export const PURCHASES = {
  unknown:
    "The shop gave no clear answer, so it is not known yet whether your order was placed. See the top of the page for what you can do.",
  open: "It is not known yet whether this order was placed:",
  again:
    "Ordering the same again on this page is safe: however often you try, it is placed and paid once.",
  elsewhere:
    "In another browser it could become a second order: look under “My orders” there first. It may take a while to be listed.",
  unkept:
    "This browser does not let the page store anything. Keep this tab open, without reloading it, until you know.",
  known: (orders) => `Your earlier attempt was placed after all, as ${orders}. See the top of the page.`,
  redirect: (orders, earlier, address) =>
    `Your earlier attempt had already been placed as ${orders}, ${earlier ? `for “${earlier}”` : "perhaps for another address"}. Change the address to “${address}”? For a second order, keep the earlier address and order again.`,
  redirected: (orders) => ` The address of ${orders} is changed.`,
  kept: (orders) => `The address of ${orders} is unchanged, and nothing more was ordered. If you order now, it is a new order.`,
  mayGoElsewhere: (orders) => ` But ${orders} may go to the address of your earlier attempt: check that under “My orders”.`,
  stillOpen: (candles) => ` But your earlier attempt also had ${candles}, which may still be placed for its address: check “My orders”.`,
  notThere: "The shop does not have this order yet. It may still arrive.",
  placed: "An earlier order was placed after all.",
  gone: "An earlier order was not placed, and none of it can arrive any more:",
};

// An error in words for a shopper, and its name for programs. Raw messages are never shown.
export function explain(error) {
  const reason = reasonOf(error);
  return { words: error?.words ?? REASONS[reason], reason };
}

function reasonOf(error) {
  if (!(error instanceof ShopError)) return "unexpected";
  if (error.reason && (error.words || Object.hasOwn(REASONS, error.reason))) return error.reason;
  return "refused";
}
