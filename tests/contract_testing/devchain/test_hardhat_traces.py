"""Compares the opcode traces and accounts of `--compat hardhat` with Hardhat's own."""

import json
import subprocess

import pytest

from chandlery.contract_testing.devchain import hardhat_traces
from chandlery.contract_testing.devchain.node import DevSettings
from tests import programs
from tests.contract_testing.devchain.asking import Asked, dev_chain

SENDER = "0xf39Fd6e51aad88F6F4ce6aB8827279cffFb92266"
MAIN, STORER, CALLER_BACK, REVERTER = ("0x" + byte * 40 for byte in "6789")
STORE = "6007600155"


def call(opcode: str, address: str) -> str:
    """Return code that calls `address`, with no value if the opcode takes one."""
    return (
        "5f" * (5 if opcode in ("f1", "f2") else 4) + f"73{address[2:]}61ffff{opcode}"
    )


OTHER_CODE = {
    STORER: "600960035560045450",
    CALLER_BACK: call("f1", MAIN),
    REVERTER: "60056005555f5ffd",
}
PROGRAMS = {
    "memory and storage": STORE + "602a5f52600254505f5f2050",
    "return": "602a5f5260205ff3",
    "revert": "602a5f5260205ffd",
    "stop": "00",
    "invalid": "6001fe",
    "undefined": "0c",
    "bad jump": "600156",
    "calls": STORE + "".join(call(op, STORER) for op in ("f1", "f4", "f2", "f1")),
    "failed call": STORE + call("f1", REVERTER) * 2,
    "precompile": call("fa", "0x" + "4".zfill(40)),
    # Only the outer call, whose sender is the origin, jumps over the STOP.
    "reentry": "333214600757005b" + STORE + call("f1", CALLER_BACK),
    # The constructor stores a word, and returns one byte of code that is then called.
    "creation": "68600160015560015ff35f525f5f5f5f5f600960175ff061fffff1",
}
OPTIONS = [
    {},
    {"disableStack": True},
    {"disableMemory": True, "disableStorage": True},
]
SCRIPT = """
const {provider} = require("hardhat").network;
(async () => {
  const answers = [];
  for (const [method, ...params] of JSON.parse(require("fs").readFileSync(0))) {
    if (method === "debug_traceTransaction") params[0] = answers.findLast(
      answer => typeof answer === "string");
    answers.push(await provider.request({method, params}));
  }
  require("fs").writeFileSync("answers.json", JSON.stringify(answers));
})();
"""
CONFIG = "module.exports = {networks: {hardhat: {throwOnTransactionFailures: false}}};"


def requests():
    yield ["eth_accounts"]
    for address, code in OTHER_CODE.items():
        yield ["hardhat_setCode", address, f"0x{code}"]
    message = {"from": SENDER, "to": MAIN, "gas": "0x100000"}
    for code in PROGRAMS.values():
        yield ["hardhat_setCode", MAIN, f"0x{code}"]
        yield ["debug_traceCall", message]
        yield ["eth_sendTransaction", message]
        for options in OPTIONS:
            yield ["debug_traceTransaction", None, options]


@pytest.fixture(scope="module")
def hardhats_answers(tmp_path_factory):
    node, packages = programs.javascript("javascript")
    root = tmp_path_factory.mktemp("hardhat")
    (root / "node_modules").symlink_to(packages)
    (root / "package.json").write_text("{}")
    (root / "hardhat.config.js").write_text(CONFIG)
    sent = json.dumps(list(requests()))
    subprocess.run([node, "-e", SCRIPT], input=sent, text=True, cwd=root, check=True)
    return json.loads((root / "answers.json").read_text())


@pytest.mark.slow
async def test_traces_and_accounts_equal_those_of_hardhat(hardhats_answers):
    async with dev_chain(compat="hardhat") as ask:
        for (method, *params), expected in zip(
            requests(), hardhats_answers, strict=True
        ):
            if method == "debug_traceTransaction":
                block = await ask("eth_getBlockByNumber", "latest", False)
                params[0] = block["transactions"][0]
            try:
                actual = await ask(method, *params)
            except Asked:
                assert method == "eth_sendTransaction"  # It was mined, and has failed.
                continue
            if method == "eth_accounts":
                assert [address.lower() for address in actual] == expected
            elif method.startswith("debug_"):
                assert actual == expected


async def test_a_trace_that_repeats_too_much_storage_is_refused(monkeypatch):
    monkeypatch.setattr(hardhat_traces, "MAX_STORAGE_ENTRIES", 1)
    async with dev_chain(compat="hardhat") as ask:
        await ask("hardhat_setCode", MAIN, f"0x{STORE}")
        with pytest.raises(Asked, match="disableStorage"):
            await ask("debug_traceCall", {"to": MAIN})
        options = {"tracer": "callTracer"}
        assert (await ask("debug_traceCall", {"to": MAIN}, "latest", options))["to"]


def test_the_number_of_accounts_follows_the_mode_unless_it_is_given(tmp_path):
    assert DevSettings().accounts == DevSettings(compat="anvil").accounts == 10
    assert DevSettings(compat="hardhat").accounts == 20
    assert DevSettings(compat="hardhat", accounts=10).accounts == 10
    assert DevSettings(compat="hardhat", directory=tmp_path).accounts == 10
