"""What a build records about a contract's variables, beyond its ABI and its code."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple


class SolidityDetails(NamedTuple):
    """The parts of a Solidity build from which a storage layout can be obtained."""

    source_name: str
    """solc's name for the contract's file."""
    storage_layout: Mapping[str, Any] | None
    syntax_trees: Mapping[str, Any]
    """The syntax tree of each source file, if the build has them."""
    compiler_input: Callable[[], Mapping[str, Any]]
    """Returns the sources and settings that were compiled. Raises SourcesError."""


class VyperSource(NamedTuple):
    """A Vyper file as it was when its contract was loaded."""

    path: Path
    text: str
    imports: dict[tuple[int, str], VyperSource]
    """The imported files, by the import's number of leading dots and module name."""


class VyperDetails(NamedTuple):
    """The output of `vyper -f layout`, and the source that declares its types."""

    layout: Mapping[str, Any] | None
    source: VyperSource | None
    settings: Mapping[str, str | bool]
    """The settings with which the contract was compiled, as far as they are known."""
