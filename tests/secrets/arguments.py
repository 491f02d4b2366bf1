"""A classification of every command's arguments by how they may carry a secret.

Add each new argument to one of the sets below, or
`test_secret_leak_tests_list_every_cli_text_argument_exactly_once` fails.
"""

import argparse
from collections.abc import Iterator
from importlib.metadata import EntryPoint
from pathlib import Path

from chandlery.common.commands import RedactingArgumentParser
from chandlery.common.documents import read_toml
from tests.closed_port import CLOSED_PORT

PROJECT = Path(__file__).parents[2] / "pyproject.toml"
GROUP = "chandlery.commands"

# These arguments name a file to read, which could be a secret file by mistake.
FILES = {
    *("keys import --from", "keys show file", "replay log", "verify receipt"),
    *("verify --trust", "shop deploy --key", "shop deploy --accounts"),
    *("shop deploy --catalogue", "shop deploy --delivery-key", "dev --sources"),
    *("bench run scenario", "bench cost --prices", "bench reproduce manifest"),
    *("compare --scenario", "trace --sources", "gateway --trust"),
    *("join --key", "dev --state", "dev --load-state"),
    *("restore file", "join --snapshot", "init --config", "init --load-state"),
    "compare --workload",
}
# These arguments name a directory whose files are read.
FOLDERS = {
    *("start directory", "recover directory", "network status directory"),
    *("network down directory", "fault directory", "validators propose --node"),
    *("shop deploy --network", "shop receipt --network", "bench sustained directory"),
    *("shop page --network", "network add directory", "network logs directory"),
    *("bench diff a", "bench diff b", "bench gate folder", "bench gate --against"),
    *("bench publish folder", "bench report folder", "compare --resume"),
    *(f"central {verb} --dir" for verb in ("up", "down", "status", "switchover")),
    *(f"central {verb} --dir" for verb in ("restart", "bench", "password", "copy")),
    "central undelete --dir",
    *(
        "central copy --to",
        "central restore backup",
        "central manifests --out",
        "init directory",
        "network up directory",
    ),
    *(
        "node new directory",
        "node line directory",
        "node manifests directory",
        "genesis agree --node",
        "genesis continue --node",
    ),
    *("peers allow directory", "peers list directory", "join --dir"),
    *("central up --service-dir", "bench example folder"),
    *("snapshot directory", "restore directory", "peers remove directory"),
}
# These arguments may contain a secret, or may be given one by mistake.
TEXTS = {
    *("doctor url", "status url", "validators list url", "validators propose --rpc"),
    *("validators propose address", "shop deploy --rpc", "shop deploy --moulder"),
    *("shop deploy --rate", "central up --service", "central up --service-health"),
    *(f"central up --service-{name}" for name in ("env", "prepare", "sql", "worker")),
    *("shop deploy --courier", "shop receipt --rpc", "shop receipt --shop"),
    *("shop page --rpc", "shop page --shop", "shop page --node"),
    *("bench run --target", "compare --target", "bench cost targets"),
    *("bench spof targets", "bench spof --component", "bench spof --fault"),
    *("compare --sites", "bench run --sites", "bench spof --sites", "arena --sites"),
    *("central up --database-dsn", "central manifests --database-dsn", "lab lesson"),
    *("central manifests --etcd", "central manifests --address", "simulate --keep"),
    *("central manifests --domain", "central up rung", "central manifests rung"),
    *("bench sustained --shop", "fault kill component", "central restart --component"),
    "central restore --time",
    *("central switchover --to", "central down rung", "verify --shop"),
    *("central password name", "central up --database-name", "central up --host"),
    *("trace hash", "trace --url", "arena --target", "gateway --node"),
    *("genesis agree lines", "genesis agree --fund", "genesis agree --time"),
    *("join genesis", "join --peer", "join --hash", "join --address"),
    *("node new --address", "peers allow line"),
    *("changes propose --at", "genesis continue --without"),
    *("verify --continued", "gateway --continued", "dev --fork-transaction-hash"),
    *("recover --branch", "gateway --branch"),
    *("snapshot --endpoint", "snapshot --blocks", "peers remove line"),
    *("init --fund", "init --hardfork", "init --mnemonic", "fault delay delay"),
    *("compare --service", "compare --variant"),
    *("central up --trusted-proxy", "central manifests --trusted-proxy"),
}
# These arguments are handled by the same code as one above.
VERBS = ("vote", "remove", "retract", "accept", "leave", "drop")
ALIKE = {
    *(f"validators {verb} address" for verb in VERBS[:3]),
    "validators drop address",
    *(f"validators {verb} --rpc" for verb in VERBS),
    *(f"validators {verb} --node" for verb in VERBS),
    *(f"changes {verb} --rpc" for verb in ("propose", "vote", "withdraw")),
    *(f"changes {verb} --node" for verb in ("propose", "vote", "withdraw")),
    *("changes list url", "bench reproduce --scenario", "bench reproduce --target"),
    *(
        f"bench {verb} --{option}"
        for verb in ("run", "reproduce", "spof", "cost")
        for option in ("workload", "variant", "service")
    ),
    *(f"{words} --rpc" for words in ("status", "doctor")),
    *(f"{words} list --rpc" for words in ("validators", "changes")),
    *(f"network up --{name}" for name in ("config", "load-state", "fund")),
    *("network up --hardfork", "network up --mnemonic", "network remove directory"),
    *("network add name", "network remove name", "network logs names"),
    *("fault partition groups", "fault delay nodes"),
    *(f"fault {verb} component" for verb in ("pause", "resume", "restart")),
    *(f"fault {kind} components" for kind in ("disk-loss", "power-loss", "corruption")),
    *("fault compromise components", "fault compromise --customer"),
    *(f"central {verb} rung" for verb in ("status", "switchover", "restart", "bench")),
    *(
        "central password rung",
        "central copy rung",
        "central undelete rung",
        "central undelete --time",
        "central manifests --database-name",
    ),
}
# These arguments are echoed as given: host names, pages and output paths. Those of a
# running dev chain, and accounts, are tested with real runs.
AS_GIVEN = {
    "shop deploy --contact",  # shown on the page
    *("dev --host", "dev --allow-host", "dev --cors", "dev --mnemonic", "init --host"),
    *("network up --host", "start --rpc-host", "shop demo --dir", "keys new file"),
    *("keys import file", "shop receipt --out", "simulate --log", "replay --host"),
    *("shop page --out", "dev --derivation-path"),
    *("bench run --out", "compare --out", "bench cost --out", "bench spof --out"),
    *(
        "bench reproduce --out",
        "lab --out",
        "story --out",
        "story --record",
        "bench publish --to",
        "bench cost --into",
    ),
    *("bench spof --into", "dev --dir", "dev --dump-state", "gateway --dir"),
    *("bench run --accounts", "compare --accounts", "bench run --workers"),
    *("compare --cluster", "bench run --cluster", "bench reproduce --cluster"),
    *("compare --workers", "bench reproduce --workers", "validators list --block"),
    *("arena --out", "genesis agree --out", "join --rpc-host", "node new --rpc-host"),
    *("snapshot file", "story --host", "central manifests --host"),
    *("central up --backup", "central manifests --backup", "central restore --dir"),
    *("node manifests --host", "node manifests --out"),
}
# tests/contract_testing/devchain/test_fork_client.py tests these against a real node.
OF_FORKS = {"dev --rpc-url", "dev --fork-header"}
# These commands need other arguments besides the one under test.
CHAIN = f"--rpc http://{CLOSED_PORT}"
SHOP = f"shop deploy {CHAIN} --key own.txt"
ACCOUNT = "0x" + "12" * 20
AGREE = "genesis agree line --time 1900000000"
JOIN = f"join genesis.json --peer {ACCOUNT}@{CLOSED_PORT}"
LINES = {
    "keys import --from": "keys import --from {} made.json",
    "verify receipt": "verify {} --trust genesis.json",
    "verify --trust": "verify order.json --trust {}",
    "verify --continued": "verify order.json --trust genesis.json --continued {}",
    "verify --shop": "verify order.json --trust genesis.json --shop {}",
    "shop deploy --rpc": "shop deploy --key own.txt --rpc {}",
    "shop deploy --key": f"shop deploy {CHAIN} --key {{}}",
    "shop deploy --accounts": f"shop deploy {CHAIN} --accounts {{}}",
    "shop deploy --catalogue": f"{SHOP} --catalogue {{}}",
    "shop deploy --delivery-key": f"{SHOP} --delivery-key {{}}",
    "shop deploy --moulder": f"{SHOP} --moulder {{}}",
    "shop deploy --courier": f"{SHOP} --courier {{}}",
    "shop receipt --rpc": "shop receipt --order 1 --out o.json --rpc {}",
    "shop receipt --network": "shop receipt --order 1 --out o.json --network {}",
    "shop receipt --shop": f"shop receipt {CHAIN} --order 1 --out o.json --shop {{}}",
    "shop page --rpc": "shop page --out p.html --rpc {}",
    "shop page --network": "shop page --out p.html --network {}",
    "shop page --shop": "shop page --out p.html --network nowhere --shop {}",
    "shop page --node": "shop page --out p.html --network nowhere --node {}",
    "trace hash": f"trace {{}} --url http://{CLOSED_PORT}",
    "trace --url": f"trace {'12' * 32} --url {{}}",
    "trace --sources": f"trace {'12' * 32} --sources {{}}",
    "gateway --trust": f"gateway --node http://{CLOSED_PORT} --trust {{}}",
    "gateway --continued": (
        f"gateway --node http://{CLOSED_PORT} --trust genesis.json --continued {{}}"
    ),
    "gateway --node": "gateway --trust genesis.json --node {}",
    "gateway --branch": (
        f"gateway --node http://{CLOSED_PORT} --trust genesis.json --branch {{}}"
    ),
    "recover --branch": "recover nowhere --branch {}",
    "genesis agree lines": "genesis agree {} --time 1900000000",
    "genesis agree --time": "genesis agree line --time {}",
    "genesis agree --fund": f"{AGREE} --fund {{}}",
    "genesis agree --node": f"{AGREE} --node {{}}",
    "genesis continue --node": f"genesis continue --without {ACCOUNT} --node {{}}",
    "genesis continue --without": "genesis continue --node nowhere --without {}",
    "join genesis": f"join {{}} --peer {ACCOUNT}@{CLOSED_PORT}",
    "join --dir": f"join genesis.json --dir {{}} --peer {ACCOUNT}@{CLOSED_PORT}",
    "join --peer": "join genesis.json --peer {}",
    "join --hash": f"{JOIN} --hash {{}}",
    "join --key": f"{JOIN} --key {{}}",
    "join --address": f"{JOIN} --address {{}}",
    "node new directory": f"node new {{}} --address {CLOSED_PORT}",
    "node new --address": "node new made --address {}",
    "peers allow line": "peers allow nowhere {}",
    "peers allow directory": f"peers allow {{}} {ACCOUNT}@{CLOSED_PORT}",
    "peers remove line": "peers remove nowhere {}",
    "peers remove directory": f"peers remove {{}} {ACCOUNT}",
    "snapshot directory": "snapshot {} made.snapshot",
    "snapshot --endpoint": "snapshot nowhere made.snapshot --endpoint {}",
    "snapshot --blocks": "snapshot nowhere made.snapshot --blocks {}",
    "restore directory": "restore {} made.snapshot",
    "restore file": "restore nowhere {}",
    "join --snapshot": f"{JOIN} --snapshot {{}}",
    **{
        f"init --{name}": f"init made --rpc-port 0 --p2p-port 0 --{name} {{}}"
        for name in ("config", "load-state", "fund", "hardfork", "mnemonic")
    },
    "network logs directory": "network logs {} --no-follow",
    "fault delay delay": "fault nowhere delay {}",
    "fault directory": "fault {} kill node1",
    "fault kill component": "fault nowhere kill {}",
    "validators propose address": "validators propose {} --node node",
    "validators propose --node": f"validators propose {ACCOUNT} --node {{}}",
    "validators propose --rpc": f"validators propose {ACCOUNT} --node node --rpc {{}}",
    "bench diff a": "bench diff {} run",
    "bench diff b": "bench diff run {}",
    "bench gate --against": "bench gate run --against {}",
    "bench publish folder": "bench publish {} --to page",
    "bench sustained directory": f"bench sustained {{}} --shop {ACCOUNT}",
    "bench sustained --shop": "bench sustained nowhere --shop {}",
    "bench run --target": "bench run quick --target {}",
    "bench cost --prices": "bench cost single --prices {}",
    "bench run --sites": "bench run quick --sites {}",
    "bench spof --sites": "bench spof single --sites {}",
    "bench spof --fault": "bench spof single --fault {}",
    "bench spof --component": "bench spof single --component {}",
    "simulate --keep": "simulate --seed 1 --keep {}",
    "central up --host": "central up database --host {}",
    # The missing folder or file is refused last, so that nothing is started.
    "central up --service": "central up single --service {} --service-dir missing",
    "central up --service-dir": (
        "central up single --service x --service-sql missing --service-dir {}"
    ),
    **{
        f"central up --service-{name}": (
            f"central up single --service x --service-dir missing --service-{name} {{}}"
        )
        for name in ("env", "health", "prepare", "sql", "worker")
    },
    "central up --dir": "central up database --dir {}",
    "central up --database-dsn": "central up database --database-dsn {}",
    "central up --database-name": "central up database --database-name {}",
    "central manifests --out": "central manifests database --out {}",
    "central manifests --database-dsn": "central manifests database --database-dsn {}",
    "central manifests --etcd": "central manifests replicated --etcd {}",
    "central manifests --address": "central manifests cdn --address {}",
    "central manifests --domain": "central manifests cdn --domain {}",
    "central up --trusted-proxy": "central up database --trusted-proxy {}",
    "central manifests --trusted-proxy": "central manifests cdn --trusted-proxy {}",
    "central restart --component": "central restart database --component {}",
    "central restore backup": "central restore {}",
    "central restore --time": "central restore missing --time {}",
    "central undelete --dir": "central undelete --dir {} --time 2027-01-31",
    "central copy --dir": "central copy --dir {} --to elsewhere",
    "central copy --to": "central copy database --to {}",
    "central switchover --to": "central switchover replicated --to {}",
    "central password --dir": "central password --dir {} nina",
    "central password name": "central password replicated {}",
}
Command = tuple[str, argparse.ArgumentParser]


def commands() -> Iterator[Command]:
    """Yield every leaf command with the words that invoke it."""
    # Read the checkout's entry points, because the installed ones may be outdated.
    entries = read_toml(PROJECT)["project"]["entry-points"][GROUP]
    for name, value in sorted(entries.items()):
        parser = RedactingArgumentParser(prog=f"chandlery {name}")
        EntryPoint(name, value, GROUP).load()(parser)
        yield from _leaves(name, parser)


def _leaves(words: str, parser: argparse.ArgumentParser) -> Iterator[Command]:
    yield words, parser
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, inner in action.choices.items():
                yield from _leaves(f"{words} {name}", inner)


def name_of(words: str, action: argparse.Action) -> str:
    """Return the argument's name as the sets above spell it, using its last alias."""
    return f"{words} {[action.dest, *action.option_strings][-1]}"


def line(argument: str, value: str) -> list[str]:
    """Return a command line that passes this value for the argument."""
    words, _, name = argument.rpartition(" ")
    usual = f"{words} {name} {{}}" if name.startswith("-") else f"{words} {{}}"
    return [
        value if word == "{}" else word for word in LINES.get(argument, usual).split()
    ]
