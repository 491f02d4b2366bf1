"""Generates the configuration reference: the keys of node.toml, the network file and
genesis.json, and the environment variables.
"""

from collections.abc import Iterator
from dataclasses import asdict, fields

from chandlery.node import config
from chandlery.node.chain.genesis import ConsensusConfig, Genesis
from chandlery.node.chain.genesis_state import GenesisAccount
from chandlery.node.networks.settings import NetworkSettings
from tools.reference.markdown import field_table, format_table
from tools.reference.source import docstring_after_summary, read_docstring


def markdown_blocks() -> Iterator[str]:
    """Yield the Markdown blocks of the configuration reference."""
    yield "## Sources and precedence"
    yield docstring_after_summary(read_docstring(config))
    yield "## node.toml"
    yield "A key such as `rpc.port` is written as `port` in the table `[rpc]`."
    for section, class_ in config.CONFIG_SECTION_CLASSES.items():
        yield f"### `[{section}]`"
        yield read_docstring(class_)
        keys = {field.name: f"{section}.{field.name}" for field in fields(class_)}
        yield field_table(class_, keys=keys)
    yield "## Network file"
    yield docstring_after_summary(read_docstring(NetworkSettings))
    yield field_table(
        NetworkSettings, types={"alloc": "path", "fund": "table", "nodes": "table"}
    )
    yield "## genesis.json"
    yield docstring_after_summary(read_docstring(Genesis.to_json))
    yield "### `config.qbft`"
    yield read_docstring(ConsensusConfig)
    schedule = asdict(ConsensusConfig())["fork_schedule"]
    yield field_table(ConsensusConfig, defaults={"fork_schedule": schedule})
    yield "### Accounts in `alloc`"
    yield field_table(GenesisAccount, defaults={"code": "0x", "storage": {}})
    yield "## Environment variables"
    yield "Besides one variable for each key of node.toml, chandlery reads these."
    yield format_table(
        ("Variable", "Description"),
        (
            (f"`{config.ENV_PREFIX}{name}`", text)
            for name, text in config.NON_CONFIG_ENV_VAR_HELP.items()
        ),
    )
