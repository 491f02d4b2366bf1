"""Static checks of the page's sources, without a browser.

The page duplicates some of the shop's signatures, rules and reasons in JavaScript.
These tests keep the copies in line with the originals.
"""

import hashlib
import json
import re
from pathlib import Path
from typing import Any

import pytest
from eth_utils.address import to_checksum_address
from web3 import Web3

from chandlery.common.ethereum.keccak import keccak256
from chandlery.shop_contract.artifact import load_artifact
from chandlery.shop_contract.rules import reasons as limits
from chandlery.shop_contract.rules.orders import (
    FINAL_STATUSES,
    TRANSITION_RULES,
    OrderAction,
    OrderStatus,
)
from chandlery.shop_contract.rules.reasons import RejectionReason
from chandlery.shop_contract.storefront import directory

STATIC = directory() / "static"
OURS = [path for path in sorted(STATIC.rglob("*.js")) if "vendor" not in path.parts]
MAX_LINES = 400
# These are the hashes of the npm files for the versions in vendor/LICENSE.txt.
VENDORED = {
    "noble-secp256k1.js": (
        "ba5aadb469e9208f2da1c9878ab6bb93d2c894f84e6c7ebf9dbf9462741b9fb7"
    ),
    "sha3.js": "9a81e1edb24eae27b335533220167609cfb58008c5690e140ce478acdc669f32",
    "_u64.js": "b09da8c07fe8187c07649494cdb7cd0bcf13df90b506a9473d19e4d5f8c2e102",
    "utils.js": "037ad49adb78168b6b699598fd33f85f7877456b1d28b4d032e2a1a16807947c",
}


def name_of(path: Path) -> str:
    return path.relative_to(STATIC).as_posix()


def source(name: str) -> str:
    return (STATIC / name).read_text()


def canonical(item: dict[str, Any]) -> str:
    """Return an ABI type in the form that signatures use."""
    kind: str = item["type"]
    if not kind.startswith("tuple"):
        return kind
    inner = ",".join(canonical(part) for part in item["components"])
    return f"({inner}){kind.removeprefix('tuple')}"


def signatures(kind: str) -> dict[str, str]:
    """Map each function or event signature in the artifact to its result types."""
    return {
        f"{e['name']}({','.join(map(canonical, e['inputs']))})": ",".join(
            map(canonical, e.get("outputs", []))
        )
        for e in load_artifact().abi
        if e["type"] == kind
    }


def test_function_signatures_in_the_storefront_match_the_contract_abi() -> None:
    text = source("chain/contract.js")
    (order,) = re.findall(r'const ORDER =\s*"([^"]+)"', text)
    block = text.partition("const FUNCTIONS = {")[2].partition("};")[0]
    rows = re.findall(r'"([^"]+)": ("[^"]*"|ORDER|`[^`]*`)', block)
    assert len(rows) == 28
    known = signatures("function")
    for signature, result in rows:
        plain = result.strip('"`').replace("${ORDER}", order).replace("ORDER", order)
        assert known[signature] == plain, signature


def test_event_signatures_in_the_storefront_match_the_contract_abi() -> None:
    block = source("chain/contract.js").partition("EVENTS = {")[2].partition("};")[0]
    declared = re.findall(r'(\w+):\s*"([^"]+)"', block)
    assert len(declared) == 4
    for name, signature in declared:
        assert signature in signatures("event")
        assert signature.startswith(name + "(")


def test_storage_slots_read_by_the_storefront_match_the_contract_layout() -> None:
    text = source("chain/storage.js")
    block = text.partition("SLOTS = {")[2].partition("};")[0]
    slots = {name: int(slot) for name, slot in re.findall(r"(\w+): (\d+)", block)}
    artifact = load_artifact()
    assert len(slots) == 15
    assert slots.items() <= artifact.storage_layout.items()
    assert f'"0x{keccak256(artifact.deployed_bytecode).hex()}": 0' in text


def test_storefront_accepts_the_code_of_every_released_contract():
    released = {
        "0xc1f990f8a504cf2be068ffc8e1ec3f496e56d36f1405e7694e8ff13f3efdd962": 0,
        "0xd6b899f40025435668b2aa8179554a7c245c3b5de8612dbe42acfa78a1ade8dc": 1,
    }
    for code, offset in released.items():
        assert f'"{code}": {offset}' in source("chain/storage.js")


@pytest.mark.devchain(hardfork="london")
def test_storefront_shifts_storage_slots_by_one_for_bytecode_for_older_evms(
    devchain_w3: Web3,
) -> None:
    made = devchain_w3.eth.send_transaction(
        {"from": devchain_w3.eth.accounts[3], "data": load_artifact().older_bytecode}
    )
    shop = devchain_w3.eth.get_transaction_receipt(made)["contractAddress"]
    assert shop is not None
    code = devchain_w3.eth.get_code(shop)
    assert f'"0x{keccak256(code).hex()}": 1' in source("chain/storage.js")
    owner = devchain_w3.eth.get_storage_at(shop, 1)
    assert to_checksum_address(owner[12:]) == devchain_w3.eth.accounts[3]


def test_order_transitions_and_limits_are_the_same_in_javascript_and_python() -> None:
    text = source("rules.js").partition("export default ")[2].rstrip().rstrip(";")
    quoted = re.sub(r"(\w+):", r'"\1":', text)
    assert json.loads(re.sub(r",(\s*[}\]])", r"\1", quoted)) == {
        "statuses": [status.value for status in OrderStatus],
        "final": [status.value for status in FINAL_STATUSES],
        "windows_s": {
            "paid": limits.MOULD_WINDOW_S,
            "moulding": limits.SHIP_WINDOW_S,
            "shipped": limits.DELIVERY_WINDOW_S,
        },
        "claim_window_s": limits.CLAIM_WINDOW_S,
        "max_quantity": limits.MAX_QUANTITY,
        "max_stock": limits.MAX_STOCK,
        "max_changes": limits.MAX_CHANGES_PER_CALL,
        "actions": {
            action.value: {
                "sources": [status.value for status in rule.source_statuses],
                "parties": {
                    p.value: t.value for p, t in rule.deadline_rules_by_role.items()
                },
            }
            for action, rule in TRANSITION_RULES.items()
        },
    }


def words(table: str) -> set[str]:
    block = source("words.js").partition(f"export const {table} = {{")[2]
    return set(re.findall(r"^  (\w+):", block.partition("\n};")[0], re.MULTILINE))


def test_storefront_has_text_for_each_rejection_reason_order_status_and_action() -> (
    None
):
    assert {reason.value for reason in RejectionReason} <= words("REASONS")
    assert (
        {status.value for status in OrderStatus} == words("STATUSES") == words("STEPS")
    )
    assert {action.value for action in OrderAction} == words("ACTIONS")


@pytest.mark.parametrize("path", OURS, ids=name_of)
@pytest.mark.lint
def test_scripts_have_a_header_comment_and_limited_length(path: Path) -> None:
    lines = path.read_text().splitlines()
    assert len(lines) <= MAX_LINES
    assert lines[0].startswith("//")


@pytest.mark.parametrize("path", OURS, ids=name_of)
def test_scripts_use_no_inner_html_eval_or_external_urls(path: Path) -> None:
    text = path.read_text()
    for forbidden in (
        "innerHTML",
        "outerHTML",
        "insertAdjacentHTML",
        "eval(",
        "style=",
    ):
        assert forbidden not in text
    assert not re.search(r"https?://(?!\*)", text.replace("http://www.w3.org/", ""))


def test_index_page_has_no_inline_code_or_external_resources() -> None:
    page = (directory() / "index.html").read_text()
    assert "<style" not in page
    assert not re.search(r"\son\w+=|\sstyle=|<script>|//", page.partition("<html")[2])
    for script in re.findall(r"<script[^>]*>([^<]*)</script>", page):
        assert script == ""


def test_vendored_files_are_unmodified() -> None:
    vendor = STATIC / "vendor"
    found = {
        path.name: hashlib.sha256(path.read_bytes()).hexdigest()
        for path in vendor.glob("*.js")
    }
    assert found == VENDORED
    licence = (vendor / "LICENSE.txt").read_text()
    assert "MIT License" in licence
    assert "Paul Miller" in licence
