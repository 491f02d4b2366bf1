"""Finds opcodes and precompiles in a trace that the chain's hard fork does not have
yet.

An unsupported opcode fails with a bare "invalid opcode". An unsupported precompile acts
as an empty account that accepts every call. Neither symptom tells the user that the
hard fork is the cause, so this module produces hints.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from chandlery.node.chain.hardforks import Hardfork
from chandlery.node.rpc.methods.chain import P256_PRECOMPILE, PRECOMPILES

INVALID_OPCODE_MESSAGE = "invalid opcode"
POST_MERGE_OPCODES = {
    "PUSH0": (0x5F, Hardfork.SHANGHAI),
    "BLOBHASH": (0x49, Hardfork.CANCUN),
    "BLOBBASEFEE": (0x4A, Hardfork.CANCUN),
    "TLOAD": (0x5C, Hardfork.CANCUN),
    "TSTORE": (0x5D, Hardfork.CANCUN),
    "MCOPY": (0x5E, Hardfork.CANCUN),
    "CLZ": (0x1E, Hardfork.OSAKA),
}
OPCODE_NAMES_BY_TRACE_LABEL = {
    spelling: name
    for name, (code, _) in POST_MERGE_OPCODES.items()
    for spelling in (name, f"opcode {code:#x} not defined")
}
"""Maps an opcode's label in a trace to its key in POST_MERGE_OPCODES. The label is
either the opcode's name or a text such as "opcode 0x1e not defined".
"""
POST_MERGE_PRECOMPILES = {
    f"0x{address:040x}": (name, fork)
    for prefix, fork in (
        ("KZG", Hardfork.CANCUN),
        ("BLS12", Hardfork.PRAGUE),
        ("P256", Hardfork.OSAKA),
    )
    for name, address in (PRECOMPILES | P256_PRECOMPILE).items()
    if name.startswith(prefix)
}


def has_invalid_opcode(call: Mapping[str, Any]) -> bool:
    """Return whether a call or any of its subcalls hit an invalid opcode."""
    errors = (str(frame.get("error", "")) for frame in _walk_call_frames(call))
    return any(error.startswith(INVALID_OPCODE_MESSAGE) for error in errors)


def hardfork_upgrade_hints(
    fork: Hardfork, call: Mapping[str, Any], steps: Sequence[Mapping[str, Any]]
) -> tuple[str, ...]:
    """Return hints about opcodes and precompiles that need a later hard fork.

    There is one hint for each such feature that the traced call used. `fork` is the
    chain's hard fork, and `call` is the callTracer result. `steps` is the opcode-level
    trace, and may be empty.
    """
    forks_by_feature = {}
    for step in steps:
        if name := OPCODE_NAMES_BY_TRACE_LABEL.get(step["op"]):
            forks_by_feature[f"the opcode {name}"] = POST_MERGE_OPCODES[name][1]
    for frame in _walk_call_frames(call):
        lacks_output = (
            frame.get("input", "0x") != "0x" and frame.get("output", "0x") == "0x"
        )
        if lacks_output and (
            precompile := POST_MERGE_PRECOMPILES.get(frame.get("to", ""))
        ):
            forks_by_feature[f"the precompile {precompile[0]}"] = precompile[1]
    return tuple(
        f"this chain runs {fork.lowercase_name} and lacks {feature}, which --hardfork "
        f'{since.lowercase_name} (in Python, hardfork="{since.lowercase_name}") enables'
        for feature, since in forks_by_feature.items()
        if since > fork
    )


def _walk_call_frames(call: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    stack = [call]
    while stack:
        yield (frame := stack.pop())
        stack += frame.get("calls", ())
