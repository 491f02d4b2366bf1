// Browser wallets: discovery (EIP-6963, or else window.ethereum) and signing (EIP-1193).
//
// A wallet may stay on its chain although it was asked to add or switch to another (EIP-3085).
// So the page checks the wallet's chain right before each transaction, and the transaction
// names the chain id.

import { toHex } from "../bytes.js";
import { OutcomeUnknown, Refused } from "../errors.js";
import { revertWord } from "./rpc.js";

const MAX_WALLETS = 20;
const MAX_NAME = 60; // Characters of a wallet's name that are shown.
const MAX_ICON = 100_000; // Characters.
const LOOKS = 5; // Checks of the chain after a wallet was asked to switch.
const LOOK_MS = 200;

const REFUSED = "Your wallet could not do this. Open it to see why, then try again.";
const DECLINED = 4001;
const UNKNOWN_CHAIN = 4902;
const RECONNECTING = 1013; // MetaMask reconnects by itself, also when it switches chains.
// EIP-1193 and EIP-1474 errors that mean nothing was sent. Others can occur after sending.
const NOT_SENT = [4100, 4200, 4900, 4901, UNKNOWN_CHAIN, -32002, -32601, -32602];

const announced = new Map(); // By the UUID that each wallet announces.
const awaited = new Map(); // Callbacks by wallet name; see walletNamed.
let viewListener = () => {};

function listener() {
  viewListener();
  for (const wallet of wallets()) awaited.get(wallet.name)?.(wallet);
}

// Wallets may announce themselves at any time; see onWallets.
export function findWallets() {
  window.addEventListener("eip6963:announceProvider", (event) => {
    const { info, provider } = /** @type {CustomEvent} */ (event).detail ?? {};
    const isNew = info?.uuid && !announced.has(info.uuid);
    if (!isNew || announced.size >= MAX_WALLETS || !isProvider(provider)) return;
    const name = String(info.name || "a wallet without a name").slice(0, MAX_NAME);
    announced.set(info.uuid, { name, icon: iconOf(info), provider });
    listener();
  });
  window.addEventListener("ethereum#initialized", () => listener());
  window.dispatchEvent(new Event("eip6963:requestProvider"));
}

// Sets the one view that is notified when another wallet appears.
export const onWallets = (wanted) => (viewListener = wanted);

// Resolves when a wallet of this name is present, which may be never.
export const walletNamed = (name) =>
  new Promise((resolve) => {
    awaited.set(name, resolve);
    listener();
  });

// The account that a wallet already shares with this page, without prompting. A wallet that is
// locked or refuses shares none.
export async function connectedAccount(provider) {
  const accounts = await ask(provider, "eth_accounts").catch(() => null);
  return accounts?.[0] ?? null;
}

// [{name, icon, provider}]. `icon` is a data URI or null. Use it only in an <img>, because an SVG
// can contain scripts.
export function wallets() {
  if (announced.size) return [...announced.values()];
  const provider = Reflect.get(window, "ethereum");
  return isProvider(provider) ? [{ name: "the wallet", icon: null, provider }] : [];
}

const isProvider = (provider) => typeof provider?.request === "function";

function iconOf({ icon }) {
  const isImage = /^data:image\/(svg\+xml|png|webp|jpeg|gif)[;,]/i.test(icon);
  return isImage && icon.length <= MAX_ICON ? icon : null;
}

export class WalletSigner {
  kind = "browser wallet";
  questions = []; // A wallet gets the nonce and fees from its own node.
  #provider;
  #chainId;
  #rpc;

  // The nodes of `rpc` are offered to a wallet that does not know the chain.
  constructor(provider, chainId, address, rpc) {
    this.#provider = provider;
    this.#chainId = chainId;
    this.#rpc = rpc;
    this.address = address.toLowerCase();
  }

  static async connect(provider, chainId, rpc) {
    const [address] = await ask(provider, "eth_requestAccounts");
    if (!address) throw new Refused("the wallet shares no account", "no_wallet_account");
    await moveTo(provider, chainId, rpc);
    return new WalletSigner(provider, chainId, address, rpc);
  }

  // Sends one transaction and returns its hash. See Contract.transact for `note`.
  async send({ to, data, value, gas }, note = (_) => {}) {
    const fields = {
      from: this.address,
      to,
      data: toHex(data),
      value: hex(value),
      gas: hex(gas),
      chainId: hex(this.#chainId),
    };
    await moveTo(this.#provider, this.#chainId, this.#rpc);
    try {
      const hash = await ask(this.#provider, "eth_sendTransaction", [fields]);
      note({ hash });
      return hash;
    } catch (error) {
      const isCertain =
        error.reason || error.codes?.some((code) => NOT_SENT.includes(code));
      throw isCertain ? error : new OutcomeUnknown(error.message);
    }
  }
}

// Calls `on.account(address or null)` and `on.chain(number)` when the wallet changes. Returns a
// function that stops listening.
export function watch(provider, on) {
  const listeners = {
    accountsChanged: ([address]) => on.account(address ?? null),
    chainChanged: (id) => on.chain(Number(id)),
    disconnect: (error) => error?.code !== RECONNECTING && on.account(null),
  };
  const all = Object.entries(listeners);
  all.forEach(([event, heard]) => provider.on?.(event, heard));
  return () => all.forEach(([event, heard]) => provider.removeListener?.(event, heard));
}

const hex = (number) => "0x" + number.toString(16);

// Asks a wallet on another chain to switch. Throws unless it is then on this chain.
async function moveTo(provider, chainId, rpc) {
  const isThere = async () => BigInt(await ask(provider, "eth_chainId")) === chainId;
  if (await isThere()) return;
  try {
    await switchTo(provider, hex(chainId), rpc);
  } catch (error) {
    if (error.reason === "declined") throw error;
  }
  for (let look = 1; !(await isThere()); look += 1) {
    if (look === LOOKS) throw new Refused("the wallet is on another chain", "wrong_chain");
    await new Promise((resolve) => setTimeout(resolve, LOOK_MS));
  }
}

async function switchTo(provider, chainId, rpc) {
  try {
    await ask(provider, "wallet_switchEthereumChain", [{ chainId }]);
  } catch (error) {
    if (!error.isUnknownChain) throw error;
    const chain = {
      chainId,
      chainName: `chandlery ${BigInt(chainId)}`,
      rpcUrls: urlsOf(rpc),
      nativeCurrency: { name: "Ether", symbol: "ETH", decimals: 18 },
    };
    await ask(provider, "wallet_addEthereumChain", [chain]);
    await ask(provider, "wallet_switchEthereumChain", [{ chainId }]);
  }
}

// The nodes' URLs, starting with those that wallets accept: HTTPS or localhost.
function urlsOf({ nodes = [] } = {}) {
  const urls = nodes.map(({ url }) => new URL(url, location.href));
  const isTaken = ({ protocol, hostname }) =>
    protocol === "https:" || ["localhost", "127.0.0.1"].includes(hostname);
  const ordered = [...urls.filter(isTaken), ...urls.filter((url) => !isTaken(url))];
  return ordered.map(({ href }) => href);
}

async function ask(provider, method, params = []) {
  try {
    return await provider.request({ method, params });
  } catch (error) {
    throw refusal(error);
  }
}

function refusal(error) {
  const layers = layersOf(error);
  const codes = layers.map(({ code }) => Number(code));
  if (codes.includes(DECLINED)) return new Refused("you declined", "declined");
  const isPoor = layers.some(({ message }) => /insufficient funds/.test(message));
  const reason = isPoor ? "insufficient_funds" : (layers.map(({ data }) => revertWord(data)).find(Boolean) ?? null);
  const isUnknownChain =
    codes.includes(UNKNOWN_CHAIN) ||
    layers.some(({ message }) => /unrecognized chain|addEthereumChain/i.test(message));
  const message = error?.message || String(error);
  return Object.assign(new Refused(message, reason), { codes, isUnknownChain, words: reason ? undefined : REFUSED });
}

// Wallets nest errors in different ways, for example
// {code: -32603, data: {originalError: {code: 4902}}}.
function layersOf(error, depth = 4) {
  if (typeof error !== "object" || error === null || depth === 0) return [];
  const inner = [error.data, error.originalError, error.cause, error.error, error.info];
  return [error, ...inner.flatMap((each) => layersOf(each, depth - 1))];
}
