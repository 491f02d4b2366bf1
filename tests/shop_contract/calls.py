"""Builds a minimal call of each contract function from the artifact's ABI."""

from collections.abc import Mapping
from typing import Any

from chandlery.shop_contract.artifact import encode_call, load_artifact


def plain_calls(*mutabilities: str) -> dict[str, bytes]:
    """Return calls with zero or empty arguments for the functions with these
    mutabilities (payable, nonpayable, view, pure), keyed by name and arity.
    """
    return {
        f"{entry['name']}/{len(entry['inputs'])}": encode_call(
            entry["name"], *(_plain(item) for item in entry["inputs"])
        )
        for entry in load_artifact().abi
        if entry["type"] == "function" and entry["stateMutability"] in mutabilities
    }


def _plain(item: Mapping[str, Any]) -> object:
    kind = str(item["type"])
    if kind.endswith("]"):
        return []
    plain = {"address": bytes(20), "bool": False, "string": "", "bytes": b""}
    if kind == "bytes32":
        return bytes(32)
    return plain.get(kind, 0)
