// Who signs on the chain: a demo key or a browser wallet. The choice survives reloads, and tabs
// follow each other's signing in and out, unless a tab was given a key of its own.

import { logUnexpected } from "../errors.js";
import { inBrowser } from "../kept.js";
import { OTHER_TAB } from "../words.js";
import * as signers from "./signers.js";
import { checksummed } from "./transaction.js";
import { connectedAccount, findWallets, WalletSigner, walletNamed, watch } from "./wallets.js";

const WALLET = "chandlery wallet"; // The name of the connected wallet.
const RESTORE_MS = 1_000; // The page opens without a wallet that takes longer to answer.

export class Identity {
  /** @type {signers.DemoSigner | WalletSigner | null} */
  signer = null;
  #rpc;
  #chainId;
  #onChange;
  #strayed = null; // The other chain that the wallet has switched to.
  #unwatch = () => {};

  // `onChange(event, words)` is called for changes that this tab did not ask for.
  constructor(rpc, chainId, onChange) {
    this.#rpc = rpc;
    this.#chainId = chainId;
    this.#onChange = onChange;
  }

  // Restores the signer of the last visit, without any prompt from a wallet.
  async restore() {
    findWallets();
    addEventListener("storage", ({ key }) => {
      if (key === WALLET || signers.SHARED_NAMES.includes(key)) this.#followOtherTab();
    });
    this.#take(signers.keptDemoSigner(this.#rpc, this.#chainId));
    const timeout = new Promise((resolve) => setTimeout(resolve, RESTORE_MS));
    await Promise.race([this.#restoreWallet(), timeout]);
  }

  async #restoreWallet() {
    const name = inBrowser.get(WALLET);
    if (!name || this.signer) return;
    const { provider } = await walletNamed(name);
    const address = await connectedAccount(provider);
    if (!address || this.signer || inBrowser.get(WALLET) !== name) return;
    this.#takeWallet(provider, new WalletSigner(provider, this.#chainId, address, this.#rpc));
    this.#onChange();
  }

  #followOtherTab() {
    const kept = signers.keptDemoSigner(this.#rpc, this.#chainId);
    const keepsWallet = this.signer instanceof WalletSigner && inBrowser.get(WALLET);
    if (!keepsWallet && kept?.address !== this.signer?.address) {
      const words = this.signer ? OTHER_TAB : "";
      this.#take(kept);
      this.#onChange("other-tab", words);
    }
    this.#restoreWallet().catch(logUnexpected);
  }

  async useWallet({ name, provider }) {
    this.#takeWallet(provider, await WalletSigner.connect(provider, this.#chainId, this.#rpc));
    inBrowser.set(WALLET, name);
  }

  // Uses the given key, or without one the play-money key that this browser makes.
  useDemoKey(text = "") {
    if (text) signers.keepDemoKey(text);
    else signers.makeDemoKey();
    this.#take(signers.keptDemoSigner(this.#rpc, this.#chainId));
  }

  leave() {
    if (this.signer instanceof WalletSigner) inBrowser.remove(WALLET);
    signers.forgetDemoKey();
    this.#take(null);
  }

  #takeWallet(provider, signer) {
    this.#take(signer);
    this.#unwatch = watch(provider, {
      account: (address) => this.#accountChanged(provider, address),
      chain: (number) => this.#chainChanged(number),
    });
  }

  // A transaction in progress keeps the signer that it began with.
  #accountChanged(provider, address) {
    if (address?.toLowerCase() === this.signer.address) return;
    if (address) {
      this.signer = new WalletSigner(provider, this.#chainId, address, this.#rpc);
      this.#onChange("wallet-account", `Your wallet changed to account ${checksummed(address)}.`);
    } else {
      this.#take(null);
      this.#onChange("wallet-disconnected", "Your wallet is no longer connected.");
    }
  }

  #chainChanged(number) {
    const isHere = number === Number(this.#chainId);
    if (isHere && !this.#strayed) return;
    this.#strayed = isHere ? null : number;
    const away = `Your wallet switched to another network, number ${number}. Nothing is sent there: it will be asked to switch back before you pay.`;
    if (isHere) this.#onChange("wallet-returned", "Your wallet is back on this shop's network.");
    else this.#onChange("wallet-left", away);
  }

  #take(signer) {
    this.#unwatch();
    this.#unwatch = () => {};
    this.#strayed = null;
    this.signer = signer;
  }
}
