"""Tests that responses have the shape of the examples in ethereum/execution-apis.

The examples come from another chain, so the transactions, blocks and contracts that
they name are replaced by equivalents on a dev chain.
"""

import json
import re
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from tests.contract_testing.devchain.asking import Asked, Asker, dev_chain
from tests.contract_testing.devchain.conftest import executor
from tests.vectors import PUBLIC_VECTORS

# The shape of a response is its set of keys and the kind of each value.

QUANTITY = re.compile(r"0x(0|[1-9a-f][0-9a-f]*)\Z")
DATA = re.compile(r"0x([0-9a-f]{2})*\Z")
FIXED = {66: "32 bytes", 42: "address", 514: "bloom"}
DATA_KEYS = {"input", "data", "returnValue", "raw", "extraData", "returnData"}
QUANTITY_KEYS = {"r", "s", "value", "balance"}
LATER_KEYS = {
    "parentBeaconBlockRoot",
    "requestsHash",
    "blobGasUsed",
    "excessBlobGas",
    "withdrawalsRoot",
    "withdrawals",
    "baseFeePerGas",
    "chainId",
    "status",
}
"""Keys from forks newer than some examples, which this chain always includes."""
EARLIER_KEYS = {"root"}
"""Keys from older forks, in which receipts had a state root."""
SOMETIMES_KEYS = {"storage", "error"}
"""Keys that a trace step has only if it touches storage or fails."""
MAY_BE_EMPTY = {"withdrawals"}


def differences(expected: Any, actual: Any, path: str = "") -> list[str]:
    """Return the places where the shape of `actual` differs from that of `expected`."""
    if isinstance(expected, dict) and isinstance(actual, dict):
        if expected and all(key.startswith("0x") for key in expected):
            return _values(list(expected.values()), list(actual.values()), path)
        return _objects([expected], actual, path)
    if isinstance(expected, list) and isinstance(actual, list):
        return _values(expected, actual, path)
    kinds = kind_of(path, expected), kind_of(path, actual)
    return [] if kinds[0] == kinds[1] else [f"{path}: {kinds[1]}, expected {kinds[0]}"]


def _values(expected: list[Any], actual: list[Any], path: str) -> list[str]:
    may_be_empty = not actual and path.rsplit(".", 1)[-1] in MAY_BE_EMPTY
    if bool(expected) != bool(actual) and not may_be_empty:
        return [f"{path}: {len(actual)} items, expected {len(expected)}"]
    found = []
    for at, value in enumerate(actual):
        where = f"{path}[{at}]"
        if isinstance(value, dict) and isinstance(expected[0], dict):
            found += _objects(expected, value, where)
        else:
            found += differences(expected[0], value, where)
    return found


def _objects(
    examples: list[Mapping[str, Any]], actual: Mapping[str, Any], path: str
) -> list[str]:
    """Compare objects. Keys in all examples are required, and the others
    are optional.
    """
    needed = set.intersection(*(set(example) for example in examples))
    allowed = set.union(*(set(example) for example in examples)) | LATER_KEYS
    allowed |= SOMETIMES_KEYS
    missing = needed - set(actual) - EARLIER_KEYS
    found = [f"{path}.{key}: missing" for key in sorted(missing)]
    found += [f"{path}.{key}: not expected" for key in sorted(set(actual) - allowed)]
    for key, value in actual.items():
        known = [example[key] for example in examples if key in example]
        tries = [differences(example, value, f"{path}.{key}") for example in known]
        if tries and all(tries):
            found += tries[0]
    return found


def kind_of(path: str, value: Any) -> str:
    """Return the kind of a scalar value."""
    if not isinstance(value, str):
        return type(value).__name__
    key = path.rsplit(".", 1)[-1].split("[", 1)[0]
    if key in QUANTITY_KEYS:
        return "quantity" if QUANTITY.match(value) else "no quantity"
    if len(value) in FIXED and key not in DATA_KEYS:
        return FIXED[len(value)]
    if key == "nonce" and len(value) == 18:
        return "8 bytes"
    is_quantity, is_data = bool(QUANTITY.match(value)), bool(DATA.match(value))
    if key in DATA_KEYS or not is_quantity:
        return "data" if is_data else "text"
    return "quantity or data" if not key else "quantity"


__all__ = ["executor"]

ROOT = Path(__file__).resolve().parents[3]
VECTORS = PUBLIC_VECTORS / "execution-apis"
EXAMPLES = sorted(VECTORS.glob("*/*.io"))
EXAMPLE_HEAD = {"number": 0x36, "time": 0x21C}
"""The head of the example chain, on which the example simulations build."""

EMITTER = "0x7dcd17433742f4c0ca53122ab541d0ba67fc27df"
ENVIRONMENT = "0x9344b07175800259691961298ca11c824e65032d"
TWO_BYTES = "0x17e7eedce4ac02ef114a7ed9fe6e2f33feba1667"
CALLER = "0x14e46043e63d0e3cdcf2530519f4cfaf35058cb2"
CODES = {
    # Counts in slot 0 and emits; from the example of eth_getCode.
    EMITTER: "0x3680600080376000206000548082558060010160005560005263656d697460206000a2",
    ENVIRONMENT: "0x435f5246602052604060" + "00f3",
    # Returns 0xffee for two bytes of calldata, and otherwise reverts with one byte.
    TWO_BYTES: "0x36600214600b5760015ffd5b61ffee5f526002601ef3",
}
STORES = "0x5f546001015f55"  # initcode that counts in slot 0 and deploys nothing
TOPIC = "0x95b7276947f6331672b0c63eca28c1d39f25286d5e2793d6a487837ff1475ba0"

pytestmark = pytest.mark.skipif(not EXAMPLES, reason="the public vectors are not here")


async def fill_chain(ask: Asker) -> dict[str, Any]:
    """Mine every kind of transaction. Return a map from the examples' names to ours."""
    for at, code in CODES.items():
        await ask("anvil_setCode", at, code)
        await ask("anvil_setBalance", at, "0x76")
    await ask("anvil_setBalance", CALLER, hex(10**18))
    create = await ask.send(data="0x600060005500", gasPrice="0x77359400")
    await ask.send(data=STORES, gas="0x20000")
    logs = await ask.send(to=EMITTER, data="0x01")
    await ask.send(to=EMITTER, data="0x02", maxFeePerGas="0x77359400")
    listed = {
        "to": EMITTER,
        "gasPrice": "0x77359400",
        "accessList": [{"address": EMITTER, "storageKeys": ["0x" + "0" * 64]}],
    }
    access = await ask.send(**listed)
    dynamic = await ask.send(to=EMITTER, data="0x03", accessList=listed["accessList"])
    await ask("anvil_setNextBlockBaseFeePerGas", "0x1")
    newest = await ask.send(data="0x600060005500", gasPrice="0x77359400")
    to = "0x" + "aa" * 20
    raw = []
    for at, fees in ((1, {"gasPrice": "0x77359400"}), (2, {})):
        request = {"from": ask.accounts[at], "to": to, "value": "0x1", **fees}
        raw.append((await ask("eth_signTransaction", request))["raw"])
    return {
        "0xc1d605c6612a5fe84dc95810030bfe5b1d327652b381bc695e28f50d13b2b09e": create[
            "transactionHash"
        ],
        "0x695ad02907c9e13ab7c69963f723fa46ac13cd5e2314f61eab2cb2f07b946faa": access[
            "transactionHash"
        ],
        "0x205405746564cbcf1dd53fb5ac92c7622d3792d82f03c59d9baddf2443d91864": dynamic[
            "transactionHash"
        ],
        "0x80e911b62f552f563a2544dfef5eb39ec8863d9082c998ca6b657f76e19de38e": create[
            "blockHash"
        ],
        "0x98f797a6af91ea770ab3a99d89c17a3a46d14c76db6bb711b18156a3493d2c94": logs[
            "blockHash"
        ],
        "0xd226371d0b1551adb03fb52b71f08e3e11247fe9b1af994768af8cdaa8e7dcd7": newest[
            "blockHash"
        ],
        "0x44fd89d504659cd58f48f4796b77a7e7012cf296a2409afa2f6c3cb99b5b3d99": (
            await ask.block("earliest")
        )["hash"],
        TOPIC: logs["logs"][0]["topics"][1],
        "0x2d": "0x3",
        "0x27": "0x3",
        "0x36": "0x3",
        "0x35": "0x3",
        "legacy": raw[0],
        "dynamic": raw[1],
    }


async def on_our_head(ask: Asker, value: Any) -> Any:
    """Shift block numbers and timestamps from the example chain's head to ours."""
    head = await ask.block()
    ours = {"number": int(head["number"], 16), "time": int(head["timestamp"], 16)}

    def moved(item: Any, key: str = "") -> Any:
        if isinstance(item, dict):
            return {name: moved(inner, name) for name, inner in item.items()}
        if isinstance(item, list):
            return [moved(inner) for inner in item]
        if key in EXAMPLE_HEAD:
            return hex(int(item, 16) - EXAMPLE_HEAD[key] + ours[key])
        return item

    return moved(value)


def replaced(value: Any, names: dict[str, Any]) -> Any:
    """Return the value with the examples' names replaced by ours."""
    if isinstance(value, dict):
        return {key: replaced(item, names) for key, item in value.items()}
    if isinstance(value, list):
        return [replaced(item, names) for item in value]
    return names.get(value, value) if isinstance(value, str) else value


def _words(message: str) -> str:
    """Mask the numbers in a message, because they depend on the chain's clock."""
    return re.sub(r"\d+", "#", message)


def read(path: Path) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return an example's first request and its response."""
    lines = path.read_text().splitlines()
    request = next(line[3:] for line in lines if line.startswith(">>"))
    answer = next(line[3:] for line in lines if line.startswith("<<"))
    return {"params": [], **json.loads(request)}, json.loads(answer)


@pytest.fixture
async def ask() -> AsyncIterator[Asker]:
    async with dev_chain(gas_limit=200_000_000) as asker:
        yield asker


async def test_every_method_in_the_spec_examples_is_implemented(ask: Asker) -> None:
    known = set(ask.node.dispatcher.method_names)
    assert {path.parent.name for path in EXAMPLES} <= known


@pytest.mark.slow
async def test_responses_have_the_shape_of_the_spec_examples(ask: Asker) -> None:
    names = await fill_chain(ask)
    found = {}
    for path in EXAMPLES:
        before = await ask("evm_snapshot")
        found[f"{path.parent.name}/{path.stem}"] = await differing(ask, path, names)
        await ask("evm_revert", before)
    assert {name: wrong for name, wrong in found.items() if wrong} == {}


async def differing(ask: Asker, path: Path, names: dict[str, Any]) -> Any:
    """Return how the shape of our response differs from the example's."""
    request, expected = read(path)
    params = replaced(request["params"], names)
    if request["method"] == "eth_simulateV1":
        params = await on_our_head(ask, params)
    if request["method"] == "eth_sendRawTransaction":
        params = [names["legacy" if "legacy" in path.stem else "dynamic"]]
    try:
        actual = {"result": await ask(request["method"], *params)}
    except Asked as error:
        actual = {"error": {"code": error.code, "message": str(error)}}
        if error.data is not None:
            actual["error"]["data"] = error.data
    if "error" not in expected:
        is_answered = "result" in actual
        return (
            differences(expected["result"], actual["result"]) if is_answered else actual
        )
    ours, theirs = actual.get("error", {}), expected["error"]
    said, right = ours.get("message", ""), theirs["message"]
    is_alike = said.startswith(right) or _words(said) == _words(right)
    is_same = ours.get("code") == theirs["code"] and ("data" in ours) == (
        "data" in theirs
    )
    return None if is_alike and is_same else actual
