"""Generates the configuration reference: the keys of node.toml and genesis.json, and
the environment variables.
"""

from collections.abc import Iterator
from dataclasses import asdict, fields

from chandlery.node import config
from chandlery.node.chain.genesis import ConsensusConfig, Genesis, GenesisAccount
from tools.reference.markdown import field_table, table, value
from tools.reference.source import details, docstring


def blocks() -> Iterator[str]:
    """Yield the Markdown blocks of the configuration reference."""
    yield "## Sources and precedence"
    yield details(docstring(config))
    yield "## node.toml"
    yield "A key such as `rpc.port` is written as `port` in the table `[rpc]`."
    for section, record in config.SECTIONS.items():
        yield f"### `[{section}]`"
        yield docstring(record)
        keys = {field.name: f"{section}.{field.name}" for field in fields(record)}
        yield field_table(record, types=_restricted_types(section), keys=keys)
    yield "## genesis.json"
    yield details(docstring(Genesis.to_json))
    yield "### `config.qbft`"
    yield docstring(ConsensusConfig)
    schedule = asdict(ConsensusConfig())["fork_schedule"]
    yield field_table(ConsensusConfig, defaults={"fork_schedule": schedule})
    yield "### Accounts in `alloc`"
    yield field_table(GenesisAccount, defaults={"code": "0x", "storage": {}})
    yield "## Environment variables"
    yield "Besides one variable for each key of node.toml, chandlery reads these."
    yield table(
        ("Variable", "Description"),
        ((f"`{config.PREFIX}{name}`", text) for name, text in config.VARIABLES.items()),
    )


def _restricted_types(section: str) -> dict[str, str]:
    """Describe the allowed values of each node.toml key in `section` that has a fixed
    set of choices or a minimum.
    """
    types = {key: f"integer, {n:,} or more" for key, n in config.MINIMUMS.items()}
    types |= {key: ", ".join(map(value, all_)) for key, all_ in config.CHOICES.items()}
    return {key.removeprefix(f"{section}."): text for key, text in types.items()}
