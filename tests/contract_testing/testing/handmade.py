"""Contracts in raw EVM bytecode, so that tests need no compiler."""

import json
from pathlib import Path

from chandlery.node.primitives.keccak import keccak256

ECHO = "600436038060045f375ff3"
"""Code that returns its arguments."""
REVERT_WITH_CALLDATA = "365f5f37365ffd"
"""Code that reverts with a custom error with the called function's signature."""
STOP = "00" * 8


def returning(code):
    """Append code that returns the word that `code` leaves on the stack."""
    return f"{code}5f5260205ff3"


def logging(signature=None):
    """Return code that logs its arguments under an event's topic, or anonymously."""
    topic = f"7f{keccak256(signature.encode()).hex()}" if signature else ""
    return f"6004360360045f37{topic}600436035f{'a1' if signature else 'a0'}"


def parameters(text):
    """Parse ABI parameters from text such as "address indexed to, uint256"."""
    found = []
    for words in (part.split() for part in text.split(",") if part):
        name = words[-1] if len(words) > 1 and words[-1] != "indexed" else ""
        found.append({"type": words[0], "name": name, "indexed": "indexed" in words})
    return found


def item(kind, name="", inputs="", outputs="", mutability="nonpayable", **more):
    inputs, outputs = (
        parameters(each) if isinstance(each, str) else each
        for each in (inputs, outputs)
    )
    fields = {"inputs": inputs, "outputs": outputs, "stateMutability": mutability}
    return {"type": kind, "name": name, **fields, **more}


def function(name, inputs="", outputs="", mutability="nonpayable"):
    return item("function", name, inputs, outputs, mutability)


def creation(runtime):
    return f"61{len(runtime) // 2:04x}80600a3d393df3{runtime}"


def write_artifact(folder: Path, name, abi, runtime):
    document = {
        "contractName": name,
        "abi": abi,
        "bytecode": f"0x{creation(runtime)}",
        "deployedBytecode": f"0x{runtime}",
    }
    (folder / f"{name}.json").write_text(json.dumps(document))


def deploy_proxy(chain, implementation):
    """Deploy an ERC-1167 proxy for a contract, and return its address."""
    target = implementation.address[2:]
    runtime = f"363d3d373d3d3d363d73{target}5af43d82803e903d91602b57fd5bf3"
    receipt = chain.transact({"data": f"0x3d602d80600a3d3981f3{runtime}"})
    return receipt.raw["contractAddress"]
