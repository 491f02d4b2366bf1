"""Compiles the contract into its artifact: `python -m chandlery.shop_contract.build`.

Only this module needs the Vyper compiler (the extra `dev`). With `--check`, it writes
nothing and exits with code 1 if the artifact is out of date.
"""

import argparse
import hashlib
import json
import sys
from functools import cache
from pathlib import Path
from typing import Any

PACKAGE_DIR = Path(__file__).resolve().parent
SOURCE_PATH = PACKAGE_DIR / "contract" / "Shop.vy"
ARTIFACT_PATH = PACKAGE_DIR / "artifact" / "Shop.json"
EVM_VERSION = "prague"  # This must match the pragma in the contract's source.
# The EVM version of a second build, for older chains. That build also runs on Berlin
# chains, because it uses no opcode that is new in London.
PRE_SHANGHAI_EVM_VERSION = "london"


@cache
def compile_source(source: str, for_older: bool = True) -> dict[str, Any]:
    """Compile the contract's source text, and return the content of Shop.json.

    `for_older=False` skips the second build for older EVMs, which halves the compile
    time.
    """
    import vyper
    from vyper.compiler import compile_code

    formats = ["abi", "bytecode", "bytecode_runtime", "layout"]
    output = compile_code(source, output_formats=formats)
    layout = output["layout"]["storage_layout"]
    pragma = "#pragma evm-version "
    legacy_output = output
    if for_older:
        text = source.replace(pragma + EVM_VERSION, pragma + PRE_SHANGHAI_EVM_VERSION)
        legacy_output = compile_code(text, output_formats=["bytecode"])
    return {
        "abi": output["abi"],
        "bytecode": output["bytecode"],
        "deployed_bytecode": output["bytecode_runtime"],
        "older_bytecode": legacy_output["bytecode"],
        "storage_layout": {name: location["slot"] for name, location in layout.items()},
        "compiler": vyper.__long_version__,
        "evm_version": EVM_VERSION,
        "source_sha256": hashlib.sha256(source.encode()).hexdigest(),
    }


def main(words: list[str] | None = None) -> int:
    """Write or check the artifact, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m chandlery.shop_contract.build")
    parser.add_argument(
        "--check",
        action="store_true",
        help="exit with code 1 if the artifact is out of date, and write nothing",
    )
    arguments = parser.parse_args(words)
    text = json.dumps(compile_source(SOURCE_PATH.read_text()), indent=1) + "\n"
    if arguments.check:
        if ARTIFACT_PATH.read_text() == text:
            return 0
        print(f"{ARTIFACT_PATH} does not match {SOURCE_PATH}: build it again")
        return 1
    ARTIFACT_PATH.write_text(text)
    print(f"wrote {ARTIFACT_PATH} ({len(text)} bytes)")
    return 0


if __name__ == "__main__":
    sys.exit(main())
