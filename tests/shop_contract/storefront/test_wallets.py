"""Tests of wallet and chain selection, and that no payment goes to another chain."""

import json
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from chandlery.shop_contract.artifact import encode_call
from chandlery.shop_contract.page import write_storefront_html
from tests.browser import Shopper
from tests.common.wording import mentions
from tests.shop_contract.storefront.conftest import (
    ChainShop,
    Visit,
    design,
    fill_basket,
    notice,
)
from tests.shop_contract.storefront.liars import Liar

ELSEWHERE = 1  # a chain that is not the shop's

# This fake EIP-1193 wallet knows the chains in `chains` and switches on request while
# `obeys` is set. It records payment requests without sending them.
WALLETS = """
class Wallet {
  listeners = {};
  asked = [];
  chains = [1];
  obeys = true;
  constructor(address, chain) {
    Object.assign(this, { address, chain });
  }
  on(event, listener) {
    this.listeners[event] = listener;
  }
  removeListener(event) {
    delete this.listeners[event];
  }
  goTo(chain) {
    this.chain = chain;
    this.listeners.chainChanged?.("0x" + chain.toString(16));
  }
  async request({ method, params }) {
    this.asked.push({ method, params });
    const [{ chainId } = {}] = params ?? [];
    if (method === "eth_requestAccounts") return [this.address];
    if (method === "eth_accounts") return [this.address];
    if (method === "eth_chainId") return "0x" + this.chain.toString(16);
    if (method === "wallet_addEthereumChain") this.chains.push(Number(chainId));
    if (method === "wallet_switchEthereumChain") {
      if (!this.chains.includes(Number(chainId))) throw this.unknownChain;
      if (this.obeys) this.goTo(Number(chainId));
    }
    if (method === "eth_sendTransaction") {
      throw Object.assign(new Error("User rejected the request."), { code: 4001 });
    }
    return null;
  }
  unknownChain = { code: -32603, data: { originalError: { code: 4902 } } };
}
const announce = (uuid, name, provider, icon = "") => {
  const detail = Object.freeze({ info: { uuid, name, icon, rdns: "x" }, provider });
  const tell = () =>
    window.dispatchEvent(new CustomEvent("eip6963:announceProvider", { detail }));
  window.addEventListener("eip6963:requestProvider", tell);
  tell();
};
"""
# Stub gas estimation, which a node would refuse for these unfunded accounts.
ESTIMATE = """
const send = window.fetch;
window.fetch = async (url, init) =>
  init?.body?.includes("eth_estimateGas")
    ? new Response(JSON.stringify({ jsonrpc: "2.0", id: 1, result: "0x30d40" }))
    : send(url, init);
"""
ONE = "0x" + "11" * 20
OTHER = "0x" + "22" * 20


def asked(shopper: Shopper, method: str) -> list[Any]:
    """Return the parameters of the page's calls of this wallet method."""
    script = "return ethereum.asked.filter(({ method }) => method === arguments[0])"
    return [each["params"] for each in shopper.driver.execute_script(script, method)]


@pytest.fixture
def shopper(chain_shop: ChainShop, visit: Visit) -> Shopper:
    """Open the shop with one wallet that is on another chain and does not know this
    one.
    """
    only = f"window.ethereum = new Wallet('{ONE}', {ELSEWHERE});"
    return visit(f"{chain_shop.urls[0]}/shop/", "#account", before=WALLETS + only)


def test_wallet_never_pays_on_the_wrong_chain(
    chain_shop: ChainShop, shopper: Shopper
) -> None:
    chain_id: str = chain_shop.rpc.call("eth_chainId")
    shopper.driver.execute_script("ethereum.obeys = false")
    shopper.click("#wallet")  # It adds the chain but does not switch.
    assert mentions(notice(shopper, "wrong_chain"), "another network")
    assert len(asked(shopper, "wallet_addEthereumChain")) == 1
    shopper.driver.execute_script("ethereum.obeys = true")
    shopper.click("#wallet")
    notice(shopper, "signed-in")

    design(shopper, "taper", "small", "none", 1)
    shopper.type("#address", "12 Tallow Lane")
    shopper.driver.execute_script(ESTIMATE)
    shopper.click("#buy")
    notice(shopper, "declined")
    ((sent,),) = asked(shopper, "eth_sendTransaction")
    assert sent["chainId"] == chain_id

    # The wallet leaves the chain and refuses to return, and the page reports that.
    leave = f"ethereum.obeys = false; ethereum.goTo({ELSEWHERE})"
    shopper.driver.execute_script(leave)
    assert mentions(notice(shopper, "wallet-left"), str(ELSEWHERE))
    shopper.click("#buy")
    notice(shopper, "wrong_chain")
    assert len(asked(shopper, "eth_sendTransaction")) == 1


def test_wallet_is_prompted_once_per_basket(shopper: Shopper) -> None:
    shopper.click("#wallet")
    notice(shopper, "signed-in")
    fill_basket(shopper)
    shopper.driver.execute_script(ESTIMATE)
    shopper.click("#buy-basket")
    notice(shopper, "declined")
    ((sent,),) = asked(shopper, "eth_sendTransaction")
    assert sent["data"].startswith("0x" + encode_call("place_batch", []).hex()[:8])
    shopper.open("#design")
    assert "3 \u00d7 small jar" in shopper.text("#basket")  # nothing was ordered


def test_a_wallet_stays_connected_without_a_prompt_until_its_owner_signs_out(
    shopper: Shopper,
) -> None:
    shopper.click("#wallet")
    notice(shopper, "signed-in")
    shopper.open("#account")
    assert ONE in shopper.text("#who")
    assert asked(shopper, "eth_requestAccounts") == []
    shopper.click("#leave")
    notice(shopper, "signed-out")
    shopper.open("#account")
    shopper.wait_for("#wallet")
    assert asked(shopper, "eth_accounts") == []


def test_storefront_reports_when_the_wallet_switches_account_or_disconnects(
    shopper: Shopper,
) -> None:
    shopper.click("#wallet")
    notice(shopper, "signed-in")
    shopper.driver.execute_script(
        "ethereum.listeners.accountsChanged([arguments[0]])", OTHER
    )
    assert OTHER in notice(shopper, "wallet-account")
    assert OTHER in shopper.text("#who")
    # MetaMask sends code 1013 when it reconnects automatically, as after a chain
    # switch.
    shopper.driver.execute_script("ethereum.listeners.disconnect({ code: 1013 })")
    assert OTHER in shopper.text("#who")
    shopper.driver.execute_script("ethereum.listeners.disconnect({ code: 4900 })")
    notice(shopper, "wallet-disconnected")
    shopper.wait_for("#wallet:not(:disabled)")


# Wallets throw these errors for an unknown chain.
UNKNOWN_CHAIN = [
    {"code": 4902},
    {"code": -32603, "data": {"originalError": {"code": 4902}}},
    {"code": -32603, "message": 'Unrecognized chain ID "0x1bbd".'},
    {"code": 5000, "cause": {"code": "4902"}},
    {"code": "UNKNOWN_ERROR", "error": {"data": {"code": 4902}}},
    {"code": "UNKNOWN_ERROR", "info": {"error": {"code": 4902}}},
]


def test_unknown_chain_error_is_recognized_in_every_wallet_format(
    in_modules: Any,
) -> None:
    connected = in_modules(
        WALLETS
        + """
        const { WalletSigner } = await load("chain/wallets");
        const connected = [];
        for (const error of given[0]) {
          const wallet = Object.assign(new Wallet("0xab", 1), { unknownChain: error });
          await WalletSigner.connect(wallet, 7101n);
          connected.push(wallet.chain);
        }
        return connected;
        """,
        UNKNOWN_CHAIN,
    )
    assert connected == [7101] * len(UNKNOWN_CHAIN)


def test_rpc_urls_sent_to_the_wallet_list_secure_ones_first(
    in_modules: Any,
) -> None:
    urls = in_modules(
        WALLETS
        + """
        const { WalletSigner } = await load("chain/wallets");
        const wallet = new Wallet("0xab", 1);
        const nodes = given.map((url) => ({ url }));
        await WalletSigner.connect(wallet, 7101n, { nodes });
        const added = wallet.asked.find((each) => each.method.includes("addEthereum"));
        return added.params[0].rpcUrls;
        """,
        *("http://far.example/a", "https://one.example/rpc", "http://127.0.0.1:8545"),
    )
    assert urls == [
        "https://one.example/rpc",
        "http://127.0.0.1:8545/",
        "http://far.example/a",
    ]


def test_storefront_opened_from_disk_gives_the_wallet_only_http_rpc_urls(
    chain_shop: ChainShop, visit: Visit, tmp_path: Path
) -> None:
    out = tmp_path / "shop.html"
    only = f"window.ethereum = new Wallet('{ONE}', {ELSEWHERE});"
    with Liar(chain_shop.urls[0]) as node:
        write_storefront_html(node.url, {"address": chain_shop.shop}, [node.url], out)
        shopper = visit(out.as_uri(), "#account", before=WALLETS + only)
        shopper.others.add(urlsplit(node.url).netloc)
        shopper.click("#wallet")
        notice(shopper, "signed-in")
    ((added,),) = asked(shopper, "wallet_addEthereumChain")
    assert f"{node.url}/" in added["rpcUrls"]
    assert all(url.startswith("http") for url in added["rpcUrls"])


def test_wallet_error_other_than_rejection_leaves_transaction_outcome_unknown(
    in_modules: Any,
) -> None:
    errors = [
        {"code": 4001},
        {"code": 4100},
        {"code": -32603, "data": {"originalError": {"code": 4001}}},
        {"code": -32603, "message": "Internal JSON-RPC error."},
        {"message": "the extension was reloaded"},
    ]
    names = in_modules(
        """
        const { WalletSigner } = await load("chain/wallets");
        const names = [];
        for (const error of given[0]) {
          const request = async ({ method }) => {
            if (method === "eth_chainId") return "0x1";
            throw error;
          };
          const signer = new WalletSigner({ request }, 1n, "0xab");
          const fields = { to: "0xcd", data: new Uint8Array(), value: 0n, gas: 0n };
          const found = await signer.send(fields).catch((error) => error);
          names.push(found.constructor.name);
        }
        return names;
        """,
        errors,
    )
    assert names == ["Refused"] * 3 + ["OutcomeUnknown"] * 2


# This script fakes the server's Content Security Policy for icons, per tab.
POLICY = """
const ask = window.fetch;
window.fetch = async (url, init) => {
  const answer = await ask(url, init);
  if (!String(url).endsWith("config.json")) return answer;
  const policy = sessionStorage.getItem("policy") ?? "default-src 'self'";
  const headers = { "Content-Security-Policy": policy };
  return new Response(await answer.text(), { headers });
};
"""
ICON = "data:image/svg+xml,<svg xmlns='http://www.w3.org/2000/svg'/>"


def test_customer_can_choose_among_several_wallets(
    chain_shop: ChainShop, visit: Visit
) -> None:
    chain = int(chain_shop.rpc.call("eth_chainId"), 16)
    several = f"""
    window.ethereum = new Wallet("0x{"33" * 20}", {chain});
    announce("a", "Fox", new Wallet("{ONE}", {chain}), {json.dumps(ICON)});
    window.late = () => announce("b", "<b>Owl</b>", new Wallet("{OTHER}", {chain}));
    """
    before = WALLETS + several + POLICY
    shopper = visit(f"{chain_shop.urls[0]}/shop/", "#account", before=before)
    assert "Fox" in shopper.text("#wallets")
    assert len(shopper.driver.find_elements("css selector", "#wallets button")) == 1
    assert shopper.find("#wallets img") is None  # the policy would refuse it

    shopper.driver.execute_cdp_cmd("Page.setBypassCSP", {"enabled": True})
    allow = "sessionStorage.setItem('policy', \"img-src 'self' data:\")"
    shopper.driver.execute_script(allow)
    shopper.open("#account")
    assert shopper.wait_for("#wallets img").get_attribute("src") == ICON

    shopper.driver.execute_script("late()")
    assert "<b>Owl</b>" in shopper.text("#wallet-2")
    shopper.click("#wallet-2")
    notice(shopper, "signed-in")
    assert OTHER in shopper.text("#who")
