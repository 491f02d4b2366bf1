"""Compiles source text as if it were a file of a project, without writing into it."""

import hashlib
import re
import textwrap

from chandlery.contract_testing.sources.imports import scan_solidity
from chandlery.contract_testing.sources.project import SmartContractProject
from chandlery.contract_testing.sources.solc import compile_solidity
from chandlery.contract_testing.sources.source_map import CompiledContract, SourcesError

SOLIDITY_START_PATTERN = re.compile(
    r"""\s*(?://|/\*|import\s*["'{*]|(?:interface|struct|enum)\s[^:{]*\{"""
    r"|(?:event|error)\s+\w+\s*\(|\w+\s+constant\s"
    r"|(?:pragma|abstract|contract|library|function|type|using)\s+[\w{])"
)
"""Matches the ways in which a Solidity file can begin. None of them is valid Vyper."""


def compile_source_text(text: str, project: SmartContractProject) -> CompiledContract:
    """Return the last deployable contract in Solidity or Vyper source text.

    The text counts as a file in the project's root. Raises SourcesError.
    """
    text = textwrap.dedent(text.removeprefix("\N{BYTE ORDER MARK}"))
    if not text.strip():
        raise SourcesError("the source text is empty")
    stem = f"Mock_{hashlib.sha256(text.encode()).hexdigest()[:8]}"
    if not SOLIDITY_START_PATTERN.match(text):
        return project.compile_vyper(f"{stem}.vy", text)
    name = f"{stem}.sol"
    source = scan_solidity(text)
    contracts = {
        contract.name: contract
        for contract in compile_solidity(
            name, project.root, project.may_install_compilers, source
        )
        if contract.path == name and contract.creation_code_hex
    }
    for contract_name in reversed(source.deployability_by_contract):
        if contract_name in contracts:
            return contracts[contract_name]
    raise SourcesError("the source text defines no contract that can be deployed")
