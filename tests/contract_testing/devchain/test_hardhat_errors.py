"""Tests that `--compat hardhat` reports failures as Hardhat Network does."""

import json
import os
import subprocess

import pytest
from eth_abi.abi import encode

from chandlery.contract_testing.devchain.hardhat_errors import PANIC_DESCRIPTIONS
from chandlery.contract_testing.sources.registry import ContractRegistry
from chandlery.contract_testing.sources.source_map import SourceMap
from chandlery.node.primitives.keccak import keccak256
from chandlery.testing import DevChain
from tests import programs
from tests.contract_testing.devchain.asking import Asked, dev_chain

SENDER = "0xf39Fd6e51aad88F6F4ce6aB8827279cffFb92266"
CONTRACT = "0x" + "77" * 20
REVERT_WITH_CALLDATA = "0x365f5f37365ffd"
OUT_OF_GAS = "0x63ffffffff51"
HARDHAT_SCRIPT = """
const hre = require("hardhat");
(async () => {
  const server = await hre.run("node:create-server",
    {hostname: "127.0.0.1", port: 0, provider: hre.network.provider});
  const {port} = await server.listen();
  for (const [method, ...params] of JSON.parse(require("fs").readFileSync(0))) {
    const body = JSON.stringify({jsonrpc: "2.0", id: 1, method, params});
    const response = await fetch(`http://127.0.0.1:${port}`, {method: "POST", body});
    console.log(await response.text());
  }
  await server.close();
})();
"""


def revert_data(name, types, values):
    selector = keccak256(f"{name}({','.join(types)})".encode())[:4]
    return f"0x{(selector + encode(types, values)).hex()}"


def failing_requests():
    outputs = [
        "0x",
        "0xc0ffee01",
        *(revert_data("Error", ["string"], [text]) for text in ("", "it's né")),
        *(revert_data("Panic", ["uint256"], [n]) for n in (*PANIC_DESCRIPTIONS, 0x99)),
    ]
    failures = [(REVERT_WITH_CALLDATA, output) for output in outputs]
    failures += [
        (code, "0x") for code in (OUT_OF_GAS, "0xfe", "0x0c", "0x5f56", "0x50")
    ]
    for code, data in failures:
        yield "hardhat_setCode", CONTRACT, code
        for method in ("eth_call", "eth_estimateGas", "eth_sendTransaction"):
            yield method, {"from": SENDER, "to": CONTRACT, "data": data}
    too_large = "0x6170005ff3"
    yield "eth_sendTransaction", {"from": SENDER, "data": too_large}
    # The code is too expensive to store, invalid, or it reverts.
    for data in ("0x6150005ff3", "0x60ef5f5360015ff3", "0x5f5ffd"):
        yield "eth_sendTransaction", {"from": SENDER, "data": data, "gas": "0x20000"}


def comparable(code, message, data):
    # The two chains choose different fees, so the hashes differ.
    return code, message, data | {"txHash": bool(data.get("txHash"))}


@pytest.fixture(scope="module")
def hardhat_responses(tmp_path_factory):
    node, packages = programs.javascript("javascript")
    root = tmp_path_factory.mktemp("hardhat")
    (root / "node_modules").symlink_to(packages)
    (root / "hardhat.config.js").write_text("module.exports = {};")
    output = subprocess.check_output(
        [node, "-e", HARDHAT_SCRIPT],
        input=json.dumps([*failing_requests(), ["eth_blockNumber"]]).encode(),
        cwd=root,
        env=os.environ | {"HOME": str(root)},
    )
    return list(map(json.loads, output.splitlines()))


@pytest.mark.slow
async def test_errors_equal_those_of_hardhat_network(hardhat_responses):
    *responses, height = hardhat_responses
    async with dev_chain(compat="hardhat") as ask:
        for request, response in zip(failing_requests(), responses, strict=True):
            if "error" not in response:
                await ask(*request)
                continue
            with pytest.raises(Asked) as caught:
                await ask(*request)
            actual = comparable(caught.value.code, str(caught.value), caught.value.data)
            assert actual == comparable(**response["error"]), request
        assert await ask("eth_blockNumber") == height["result"]


async def test_a_failing_raw_transaction_is_an_error_only_with_automine():
    async with dev_chain(compat="hardhat") as ask:
        await ask("hardhat_setCode", CONTRACT, REVERT_WITH_CALLDATA)
        request = {"to": CONTRACT, "data": "0xc0ffee01", "gas": "0x10000"}
        signed = await ask("eth_signTransaction", request)
        with pytest.raises(Asked) as caught:
            await ask("eth_sendRawTransaction", signed["raw"])
        assert caught.value.data["data"] == "0xc0ffee01"
        receipt = await ask("eth_getTransactionReceipt", caught.value.data["txHash"])
        assert receipt["status"] == "0x0"
        await ask("evm_setAutomine", False)
        sent = await ask("eth_sendTransaction", request)
        await ask("evm_mine")
        assert (await ask("eth_getTransactionReceipt", sent))["status"] == "0x0"


async def test_a_custom_error_of_the_sources_is_named():
    types = ["address", "uint8[]", "bool", "bytes"]
    error = {"type": "error", "name": "No", "inputs": [{"type": t} for t in types]}
    sources = ContractRegistry([SourceMap("No.sol", b"", {}, {}, (), abi=(error,))])
    data = revert_data("No", types, [SENDER, [1, 2], True, b"\xab"])
    async with dev_chain(compat="hardhat", sources=sources) as ask:
        await ask("hardhat_setCode", CONTRACT, REVERT_WITH_CALLDATA)
        with pytest.raises(Asked) as caught:
            await ask("eth_call", {"to": CONTRACT, "data": data})
    assert str(caught.value).endswith(f"""'No("{SENDER}", [1, 2], true, "0xab")'""")


def test_the_python_api_still_matches_reasons(tmp_path):
    request = {"to": CONTRACT, "data": revert_data("Error", ["string"], ["no"])}
    reasons = {
        REVERT_WITH_CALLDATA: "no",
        OUT_OF_GAS: "out of gas",
        "0xfe": "invalid opcode",
    }
    with DevChain(tmp_path, compat="hardhat") as chain:
        for code, reason in reasons.items():
            chain.request("hardhat_setCode", CONTRACT, code)
            for method in ("eth_call", "eth_sendTransaction"):
                with chain.reverts(reason):
                    chain.request(method, request)
            for send in (chain.w3.eth.call, chain.w3.eth.send_transaction):
                with chain.reverts(reason):
                    send(request | {"to": chain.w3.to_checksum_address(CONTRACT)})
