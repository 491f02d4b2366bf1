"""Generates the JSON-RPC reference: the methods and the error codes.

The list of methods is read from the servers' real dispatch tables, for which a
temporary dev chain is started. A method's description is the docstring of its handler.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple
from unittest.mock import sentinel

from chandlery.contract_testing.devchain.cheats import CHEAT_METHOD_PREFIXES
from chandlery.contract_testing.devchain.node import DevNode, DevSettings
from chandlery.node.app.admin_methods import private_port_rpc_methods
from chandlery.node.config import RpcConfig
from chandlery.node.gateway.gateway import Gateway
from chandlery.node.rpc import errors
from chandlery.node.rpc.access import select_public_rpc_methods
from chandlery.node.rpc.dispatch import HandlersByMethod
from chandlery.node.rpc.service import RpcService
from chandlery.node.rpc.websocket import Subscriptions
from tools.reference.markdown import format_code_spans, format_table
from tools.reference.source import (
    docstring_after_summary,
    docstring_summary,
    docstrings_by_name,
    read_docstring,
)

STANDARD_METHOD_PREFIXES = ("eth_", "net_", "web3_")
"""Prefixes of the standard Ethereum methods. Such a method needs no docstring; without
one, the reference describes it as "Standard."
"""
SERVER_COLUMN_NAMES = ("Node", "Public port", "Dev chain", "Gateway")
CHEAT_METHODS_GROUP = "cheats"
INTRODUCTION = """\
Every server speaks JSON-RPC 2.0 over HTTP and WebSocket on one port, and accepts
batches. Parameters are positional. Quantities are hex strings unless a description says
otherwise, and a `block` is a number, a hash or a tag such as `latest`. A method that is
marked "Standard" follows the usual Ethereum JSON-RPC API.

- **Node** is a node's private port, `[rpc]` in the [configuration](configuration.md).
- **Public port** is the optional `[public]` port for untrusted clients.
- **Dev chain** is `chandlery dev`, or `DevChain` in the [Python API](python.md).
- **Gateway** is `chandlery gateway`."""


class RpcMethodDoc(NamedTuple):
    """One JSON-RPC method in the reference: its names (including aliases), whether each
    server in `SERVER_COLUMN_NAMES` offers it, and its description.
    """

    name_and_aliases: list[str]
    availability_per_server: tuple[bool, ...]
    description: str


def markdown_blocks() -> Iterator[str]:
    """Yield a section for each namespace, and the error codes."""
    yield (
        INTRODUCTION
        + " "
        + " ".join(docstring_after_summary(read_docstring(Gateway)).split())
    )
    namespaces = defaultdict[str, list[RpcMethodDoc]](list)
    for method in asyncio.run(_collect_rpc_methods()):
        prefix = method.name_and_aliases[0].split("_")[0] + "_"
        namespaces[
            CHEAT_METHODS_GROUP if prefix in CHEAT_METHOD_PREFIXES else prefix
        ].append(method)
    cheats = namespaces.pop(CHEAT_METHODS_GROUP)
    for namespace in sorted(
        namespaces, key=lambda n: (n not in STANDARD_METHOD_PREFIXES, n)
    ):
        yield f"## `{namespace}*`"
        yield from _namespace_section(namespaces[namespace], SERVER_COLUMN_NAMES)
    yield "## Cheat methods of the dev chain"
    yield (
        f"A leading `*_` stands for any of {format_code_spans(CHEAT_METHOD_PREFIXES)}. "
        "The result is null unless a description names one."
    )
    yield from _namespace_section(cheats, ())
    yield "## Error codes"
    yield docstring_after_summary(read_docstring(errors))
    texts = docstrings_by_name(errors)
    names = [name for name in texts if type(getattr(errors, name)) is int]
    # `MIN_LEGACY_TX_FIRST_BYTE` is the only integer in `errors` that is not an error
    # code.
    names.remove("MIN_LEGACY_TX_FIRST_BYTE")
    rows = ((str(getattr(errors, name)), texts[name]) for name in names)
    yield format_table(("Code", "Meaning"), rows)


async def _collect_rpc_methods() -> list[RpcMethodDoc]:
    """Return the methods of all servers, sorted by name."""
    dev = await DevNode.open(DevSettings())
    try:
        common = _rpc_handlers_by_method(RpcService(dev.chain, RpcConfig()))
        ws_methods = Subscriptions(dev.chain, sentinel.send, 0).method_table()
        node = {**common, **private_port_rpc_methods(dev.chain, sentinel.mesh)}
        servers = (
            node,
            select_public_rpc_methods(node),
            _rpc_handlers_by_method(dev.rpc_service),
            common,
        )
    finally:
        await dev.close()
    methods: dict[Any, RpcMethodDoc] = {}
    for name, handler in sorted({**servers[2], **node, **ws_methods}.items()):
        availability = tuple(name in server or name in ws_methods for server in servers)
        is_standard = name.startswith(STANDARD_METHOD_PREFIXES) and not handler.__doc__
        text = "Standard." if is_standard else read_docstring(handler)
        methods.setdefault(
            (handler, availability), RpcMethodDoc([], availability, text)
        ).name_and_aliases.append(name)
    return list(methods.values())


def _rpc_handlers_by_method(service: RpcService) -> HandlersByMethod:
    return service.dispatcher.handlers(service.dispatcher.method_names)


def _namespace_section(
    methods: list[RpcMethodDoc], servers: Sequence[str]
) -> Iterator[str]:
    """Yield a table of methods. A method whose description contains a list or a code
    block also gets its own subsection.
    """
    rows = []
    subsections = []
    for names, availability, text in methods:
        if "\n- " in text or "\n    " in text:
            subsections += [f"### `{names[0]}`", text]
            text = f"{docstring_summary(text)} [Details](#{names[0].lower()})."
        cells = ["yes" if is_offered else "no" for is_offered in availability]
        rows.append(
            (
                format_code_spans(_collapse_aliases_to_wildcard(names)),
                *cells[: len(servers)],
                text,
            )
        )
    yield format_table(("Method", *servers, "Description"), rows)
    yield from subsections


def _collapse_aliases_to_wildcard(names: list[str]) -> list[str]:
    """Shorten a method's list of aliases. If the method exists under every prefix in
    `CHEAT_METHOD_PREFIXES` (such as `anvil_`), those aliases are replaced by a single
    name with a wildcard prefix, such as `*_mine`.
    """

    def abbreviate(name: str) -> str:
        suffix = name.partition("_")[2]
        return (
            f"*_{suffix}"
            if all(p + suffix in names for p in CHEAT_METHOD_PREFIXES)
            else name
        )

    return list(dict.fromkeys(map(abbreviate, names)))
