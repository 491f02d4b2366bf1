"""Compiles the chain's own contracts: `python -m chandlery.node.chain.contract.build`.

Only this module needs the Vyper compiler (the extra `dev`).
"""

import hashlib
import json
from pathlib import Path
from typing import Any

CONTRACT_DIRECTORY = Path(__file__).resolve().parent
VALIDATORS_SOURCE_PATH = CONTRACT_DIRECTORY / "Validators.vy"
VALIDATORS_ARTIFACT_PATH = CONTRACT_DIRECTORY / "Validators.json"
CONTRACT_SOURCE_PATHS = (VALIDATORS_SOURCE_PATH, CONTRACT_DIRECTORY / "Changes.vy")
EVM_VERSION = "prague"  # This must match the pragma in the Vyper source files.


def compile_vyper_source(source: str) -> dict[str, Any]:
    """Compile Vyper source code, and return its ABI, bytecode and storage layout."""
    import vyper
    from vyper.compiler import compile_code

    output = compile_code(
        source, output_formats=["abi", "bytecode", "bytecode_runtime", "layout"]
    )
    return {
        "abi": output["abi"],
        "bytecode": output["bytecode"],
        "deployed_bytecode": output["bytecode_runtime"],
        "storage_layout": output["layout"]["storage_layout"],
        "compiler": vyper.__long_version__,
        "evm_version": EVM_VERSION,
        "source_sha256": hashlib.sha256(source.encode()).hexdigest(),
    }


def main() -> None:
    """Compile each contract, and write the JSON output next to its source file."""
    for source in CONTRACT_SOURCE_PATHS:
        text = json.dumps(compile_vyper_source(source.read_text()), indent=1) + "\n"
        artifact = source.with_suffix(".json")
        artifact.write_text(text)
        print(f"wrote {artifact} ({len(text)} bytes)")


if __name__ == "__main__":
    main()
