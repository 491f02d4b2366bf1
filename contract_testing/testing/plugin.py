"""The pytest plugin's fixtures, marks and options. Heavy imports wait until first use.

| fixture | provides |
|---|---|
| `devchain` | an in-process dev chain, restored after each test |
| `devchain_w3`, `devchain_async_w3` | a web3.py client for it, without a socket |
| `devchain_accounts` | its funded accounts as `eth_account` objects |
| `devchain_session` | the same chain, for fixtures with a wider scope |
| `qbft_network` | real validators, each in its own process |
| `make_qbft_network` | a function that starts such networks |
| `qbft_simulation` | a network in virtual time, with faults that the test schedules |

The mark `devchain(chain_id=..., executor=..., fork_url=..., fork_block=...)` gives a
test a chain with those settings, which override the `devchain_*` ini options. The mark
`qbft(validators=4, seed=7)` configures `qbft_network` and `qbft_simulation`.

The report of a failed test shows the state of every validator that it used, and why
transactions failed on its dev chains. Contracts' console output appears in the test's
captured output. See docs/testing.md.
"""

import argparse
import contextlib
import importlib
import os
import sys
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from glob import glob
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from eth_account.signers.local import LocalAccount
    from web3 import AsyncWeb3, Web3

    from chandlery.contract_testing.sources.project import SmartContractProject
    from chandlery.contract_testing.sources.registry import ContractRegistry
    from chandlery.contract_testing.testing.chain import ChainCache, InProcessChain
    from chandlery.contract_testing.testing.isolated import Isolated
    from chandlery.contract_testing.testing.network import QbftNetwork
    from chandlery.contract_testing.testing.projects import ProjectCache
    from chandlery.contract_testing.testing.simulated import QbftSimulation


TEST_SCOPE_DEPTH = 4
"""The nesting depth of a test function. The session has depth 0, a package 1, a module
2 and a class 3.
"""


def _open_chains() -> "Sequence[InProcessChain]":
    """Return the open dev chains, without importing anything if there are none."""
    module = sys.modules.get("chandlery.contract_testing.testing.chain")
    return module.OPEN_CHAINS if module else ()


class _SavedChainsForScope:
    """The saved dev chain states of one pytest scope: a test, class, module or package.

    The states are restored when the scope ends.
    """

    def __init__(self, depth: int) -> None:
        self.depth = depth
        self.isolation_by_chain: "dict[InProcessChain, Isolated]" = {}
        self.is_isolation_suspended = False
        """True while pytest sets up a fixture that outlives this scope."""

    def begin(self) -> None:
        """Save the state of each open dev chain, unless it is already saved for this
        scope.
        """
        for chain in _open_chains():
            if chain not in self.isolation_by_chain:
                self.isolation_by_chain[chain] = chain.isolated().__enter__()

    def end(self) -> None:
        """Restore each dev chain to its state at the start of this pytest scope."""
        for isolated in reversed(self.isolation_by_chain.values()):
            isolated.__exit__(None, None, None)

    @contextmanager
    def suspend_isolation(self) -> Iterator[None]:
        """Return a context manager for setting up a fixture that outlives this scope.

        The fixture's changes to dev chains are not undone when this scope ends.
        """
        with ExitStack() as exit_stack:
            for isolated in self.isolation_by_chain.values():
                exit_stack.enter_context(isolated.preserve_changes())
            self.is_isolation_suspended = True
            try:
                yield
            finally:
                self.is_isolation_suspended = False


class IsolationPlugin:
    """A pytest plugin that undoes each test's changes to dev chains.

    A test's changes are undone after the test. A fixture's changes are undone when the
    fixture's scope ends, for example at the end of the module, no matter when the
    fixture was set up. This applies to every open dev chain in the process.
    """

    def __init__(self) -> None:
        self._snapshots_by_scope: dict[
            pytest.Item | pytest.Collector, _SavedChainsForScope
        ] = {}

    @property
    def chains(self) -> "list[InProcessChain]":
        """The chains that the current test may have changed."""
        scopes = [
            scope
            for scope in self._snapshots_by_scope.values()
            if scope.depth == TEST_SCOPE_DEPTH
        ]
        return [chain for scope in scopes for chain in scope.isolation_by_chain]

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(
        self, fixturedef: pytest.FixtureDef[Any], request: pytest.FixtureRequest
    ) -> Generator[None, object, object]:
        """Keep a fixture's changes to the chains for as long as its scope lasts."""
        __tracebackhide__ = True
        self._begin_scope(request.node)
        depth = _scope_depth(request.node)
        deeper = [
            scope for scope in self._snapshots_by_scope.values() if scope.depth > depth
        ]
        with ExitStack() as stack:
            for scope in deeper:
                if not scope.is_isolation_suspended:
                    stack.enter_context(scope.suspend_isolation())
            result = yield
        # The fixture may have opened new dev chains. Save the state of those chains, so
        # that they are restored at the end of the fixture's scope and of each narrower
        # scope.
        for scope in self._snapshots_by_scope.values():
            if scope.depth >= depth and not scope.is_isolation_suspended:
                scope.begin()
        return result

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self) -> None:
        """Let the chains' clocks keep the time that earlier tests have taken."""
        for chain in _open_chains():
            chain.on_test_started()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_call(self, item: pytest.Item) -> None:
        """Save the dev chains' state before a test, unless a fixture already did so."""
        self._begin_scope(item)

    def _begin_scope(self, node: pytest.Item | pytest.Collector) -> None:
        depth = _scope_depth(node)
        if depth and node not in self._snapshots_by_scope:
            scope = self._snapshots_by_scope[node] = _SavedChainsForScope(depth)
            scope.begin()
            node.addfinalizer(lambda: self._snapshots_by_scope.pop(node).end())


def _scope_depth(node: pytest.Item | pytest.Collector) -> int:
    """Return a pytest node's nesting depth, from 0 (the session) to 4 (a test)."""
    kinds = (pytest.Session, pytest.Package, pytest.Module, pytest.Class)
    return next(
        (depth for depth, kind in enumerate(kinds) if isinstance(node, kind)),
        TEST_SCOPE_DEPTH,
    )


GAS_COVERAGE_PLUGIN_NAME = "chandlery-measuring"
ISOLATION_PLUGIN_NAME = "chandlery-isolating"
FIXTURE_OVERRIDES_PLUGIN_NAME = "chandlery-overridden-fixtures"
CONFTEST_FILE_NAME = "conftest.py"
FORK_URL_OPTION = "--fork-url"
HYPOTHESIS_SETTINGS_ATTRIBUTE = "_hypothesis_internal_use_settings"
MODULES_HIDDEN_FROM_TRACEBACKS = (
    "web3.",
    "chandlery.contract_testing.testing.",
    "chandlery.contract_testing.sources.",
    "cytoolz.",
    "toolz.",
)
NETWORKS_STASH_KEY: "pytest.StashKey[list[QbftNetwork | QbftSimulation]]" = (
    pytest.StashKey()
)
PROJECTS_STASH_KEY: "pytest.StashKey[ProjectCache]" = pytest.StashKey()
TEST_FOLDER_STASH_KEY: pytest.StashKey[Path] = pytest.StashKey()
INI_SETTINGS_HELP = {
    "executor": ("The EVM implementation: auto (default), native or pyevm"),
    "hardfork": (
        "The hard fork, such as cancun (default: osaka, or the forked chain's)"
    ),
    "code_size_limit": (
        "The maximum size of a contract's code in bytes (default: 24576)"
    ),
    "enable_tx_gas_limit": (
        "Whether Osaka caps a transaction's gas (EIP-7825): true or false (default: "
        "true, unless foundry.toml names an older EVM version)"
    ),
    "chain_id": ("The chain id (default: 31337, or the forked chain's)"),
    "gas_limit": ("The block gas limit (default: 30000000, or the forked chain's)"),
    "timestamps": (
        "rising (default), or shared to let a block have its parent's timestamp"
    ),
    "clock": (
        "virtual to let time move only with blocks and on request, wall, or auto "
        "(default), which is wall until a test sets or advances the time"
    ),
    "timestamp": ("The Unix time of the first block"),
    "base_fee": ("The first block's base fee, in wei or as in 2 gwei; 0 stays 0"),
    "fork_url": ("The JSON-RPC URL to fork, such as $NODE_URL or URL@BLOCK"),
    "fork_block": ("The number of the block to fork (default: the latest)"),
    "fork_transaction_hash": (
        "The hash of the transaction to fork at, instead of a block"
    ),
}
"""The help texts of the ini options, whose names have the prefix `devchain_`."""
BOOLEANS_BY_TEXT = {"true": True, "false": False}
FORK_POINT_SETTING_NAMES = frozenset({"fork_block", "fork_transaction_hash"})
"""The mutually exclusive settings for the point at which a fork starts."""
MARKER_SETTINGS_STASH_KEY: pytest.StashKey[dict[str, dict[str, Any]]] = (
    pytest.StashKey()
)
PYTEST_MARKER_DEFINITIONS = (
    "devchain(**settings): run the test on a dev chain with these settings, which "
    "override the ini options (chain_id, executor, automine, block_time_s, "
    "clock, timestamps, gas_limit, hardfork, code_size_limit, compat, "
    "enable_tx_gas_limit, mnemonic, fork_url, fork_block, fork_transaction_hash)",
    "qbft(validators=4, seed=None, **settings): set the size and seed of qbft_network "
    "or qbft_simulation; qbft_network also takes chain_id, hardfork, executor, "
    "consensus and the keys of a network file",
)


def pytest_configure(config: pytest.Config) -> None:
    """Register the marks, and enable the gas and coverage reports if requested."""
    for mark in PYTEST_MARKER_DEFINITIONS:
        config.addinivalue_line("markers", mark)
    _let_other_plugins_override_fixtures(config.pluginmanager)
    config.pluginmanager.register(IsolationPlugin(), ISOLATION_PLUGIN_NAME)
    if config.getoption("chandlery_gas") or config.getoption("chandlery_coverage"):
        from chandlery.contract_testing.sources.source_map import SourcesError
        from chandlery.contract_testing.testing.gas_coverage import GasCoveragePlugin

        try:
            sources = _default_chain_settings(config)["sources"]
        except SourcesError as error:
            raise pytest.UsageError(f"devchain_sources: {error}") from None
        config.pluginmanager.register(
            GasCoveragePlugin(config, sources), GAS_COVERAGE_PLUGIN_NAME
        )


def _let_other_plugins_override_fixtures(plugins: pytest.PytestPluginManager) -> None:
    """Let another plugin's fixture override a chandlery fixture of the same name.

    pytest uses the fixture that was registered last. So the conflicting fixtures of
    plugins loaded before chandlery are registered a second time.
    """
    plugin_fixtures = {
        name for name, value in globals().items() if _get_name_if_fixture(value)
    }
    overrides_module = ModuleType(FIXTURE_OVERRIDES_PLUGIN_NAME)
    for plugin_name, plugin in plugins.list_name_plugin():
        if plugin is sys.modules[__name__]:
            break
        # Skip conftest files: their fixtures already override those of plugins.
        if plugin_name.endswith(CONFTEST_FILE_NAME):
            continue
        owners = [plugin] if isinstance(plugin, ModuleType) else type(plugin).__mro__
        for owner in owners:
            for attribute, value in vars(owner).items():
                if (name := _get_name_if_fixture(value)) in plugin_fixtures:
                    setattr(overrides_module, name, getattr(plugin, attribute))
    if not plugin_fixtures.isdisjoint(vars(overrides_module)):
        plugins.register(overrides_module, FIXTURE_OVERRIDES_PLUGIN_NAME)


def _get_name_if_fixture(value: object) -> str:
    """Return the name of a fixture function, or "" for any other value."""
    return str(getattr(value, "name", "")) if type(value) is type(devchain) else ""


def pytest_addoption(
    parser: pytest.Parser, pluginmanager: pytest.PytestPluginManager
) -> None:
    """Add the command-line options and ini keys."""
    group = parser.getgroup("chandlery")
    group.addoption(
        "--chandlery-gas",
        action="store_true",
        help="report the gas that contracts used on dev chains, by function",
    )
    group.addoption(
        "--chandlery-coverage",
        action="store_true",
        help=("report the line coverage of contracts on dev chains, also as lcov"),
    )
    group.addoption(
        "--chandlery-lcov",
        default="lcov.info",
        metavar="FILE",
        help=("the lcov file that --chandlery-coverage writes (default: lcov.info)"),
    )
    group.addoption(
        "--chandlery-install-compilers",
        action="store_true",
        help="download the solc or Vyper release that a contract's pragma needs",
    )
    group.addoption(
        "--chandlery-fork-url",
        metavar="URL[@BLOCK]",
        help=f"fork all dev chains from this node; also {FORK_URL_OPTION}, unless the "
        "project "
        "or another plugin defines that option",
    )
    config: Any = pluginmanager.get_plugin("pytestconfig")
    for name, text in INI_SETTINGS_HELP.items():
        if not _has_ini_key(config, f"devchain_{name}"):
            parser.addini(
                f"devchain_{name}", f"{text}. Applies to all dev chains.", default=""
            )
    if not _has_ini_key(config, "devchain_project"):
        text = (
            "The folder in which to look for contracts, relative to the ini file "
            "(default: the projects that contain the test's file, the nearest first)."
        )
        parser.addini("devchain_project", text, default="")
    if not _has_ini_key(config, "devchain_vyper"):
        text = (
            "Vyper's settings, as in optimize=codesize evm_version=cancun. They take "
            "precedence over foundry.toml, but not over a source's pragmas."
        )
        parser.addini("devchain_vyper", text, type="args")
    if not _has_ini_key(config, "devchain_sources"):
        text = (
            "Compiler output (files, folders or globs) for source lines in failures "
            "and reports."
        )
        parser.addini("devchain_sources", text, type="paths")
    if any(
        name.endswith(CONFTEST_FILE_NAME)
        for name, _ in pluginmanager.list_name_plugin()
    ):
        # Normally the pytest_load_initial_conftests hook defines --fork-url. That hook
        # does not run if a conftest.py loaded this plugin, so define the option here.
        _register_fork_url_option(parser, config.invocation_params.args)


def _has_ini_key(config: pytest.Config, name: str) -> bool:
    try:
        config.getini(name)
    except ValueError:
        return False
    return True


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_load_initial_conftests(
    parser: pytest.Parser, args: list[str]
) -> Generator[None]:
    """Add the `--fork-url` option after all other options are defined.

    Another plugin or a conftest.py may define an option of the same name. Adding
    chandlery's option last avoids a conflict.
    """
    __tracebackhide__ = True
    yield
    _register_fork_url_option(parser, args)


def _register_fork_url_option(parser: pytest.Parser, args: Sequence[str]) -> None:
    """Define `--fork-url` if it was given and pytest would otherwise reject it."""
    _, unknown = parser.parse_known_and_unknown_args(args)
    if any(arg.partition("=")[0] == FORK_URL_OPTION for arg in unknown):
        group = parser.getgroup("chandlery")
        group.addoption(
            FORK_URL_OPTION, dest="chandlery_fork_url", help=argparse.SUPPRESS
        )


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    """Let a Hypothesis test use function-scoped fixtures that depend on a dev chain.

    This is safe because the chain is restored after each example.
    """
    __tracebackhide__ = True
    test = getattr(item, "function", None)
    settings = getattr(test, HYPOTHESIS_SETTINGS_ATTRIBUTE, None)
    if settings is not None and _uses_fixture(item, "_devchains"):
        from hypothesis import HealthCheck

        # Import py_ecc now, because importing it raises Python's recursion limit.
        # Hypothesis warns if that limit changes while an example is running.
        importlib.import_module("py_ecc")
        changes: dict[str, Any] = {}
        if _all_function_fixtures_use_chain(item):
            check = HealthCheck.function_scoped_fixture
            changes["suppress_health_check"] = {*settings.suppress_health_check, check}
        if settings.deadline == settings.get_profile("default").deadline:
            # The first example may be slow, because it may compile contracts.
            changes["deadline"] = None
        setattr(
            test, HYPOTHESIS_SETTINGS_ATTRIBUTE, type(settings)(settings, **changes)
        )
    yield


def _fixture_definitions(
    test: object,
) -> Mapping[str, Sequence[pytest.FixtureDef[Any]]]:
    """Return a test's fixture definitions by name, with overridden ones first.

    pytest has no public API for this.
    """
    info = getattr(test, "_fixtureinfo", None)
    return {} if info is None else info.name2fixturedefs


def _uses_fixture(test: object, name: str) -> bool:
    """Return whether a test uses this plugin's fixture called `name`.

    Another fixture may override that name. The result is then True only if the
    overriding fixture requests the original fixture.
    """
    for definition in reversed(_fixture_definitions(test).get(name, ())):
        if definition.func.__module__ == __name__:
            return True
        if name not in definition.argnames:
            break
    return False


def _all_function_fixtures_use_chain(item: Any) -> bool:
    """Return whether each function-scoped fixture of a test depends on a dev chain."""
    definitions = _fixture_definitions(item)

    def needs_chain(name: str) -> bool:
        needed = {n for d in definitions.get(name, ()) for n in d.argnames}
        return "_devchains" in needed or any(map(needs_chain, needed - {name}))

    return all(
        needs_chain(name)
        for name in item._fixtureinfo.argnames
        if name in definitions
        and definitions[name][-1].scope == "function"
        and name not in getattr(getattr(item, "callspec", None), "params", ())
    )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
    call: pytest.CallInfo[None],
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add validator states and failed transactions to the report of a failed test.

    The frames of web3.py are hidden from its traceback.
    """
    plugin = item.config.pluginmanager.get_plugin(ISOLATION_PLUGIN_NAME)
    chains = plugin.chains if isinstance(plugin, IsolationPlugin) else []
    with (
        hide_library_traceback_frames()
        if chains and call.excinfo
        else contextlib.nullcontext()
    ):
        report = yield
    if report.failed:
        for network in item.stash.get(NETWORKS_STASH_KEY, []):
            report.sections.append((network.title, network.describe()))
    if report.failed and call.when == "call":
        for chain in chains:
            failures = chain.failures()
            if failures:
                report.sections.append(("failed transactions", failures))
    return report


@contextlib.contextmanager
def hide_library_traceback_frames() -> Iterator[None]:
    """Hide the stack frames of web3.py and of this plugin from tracebacks.

    These frames do not help to debug a test. `--full-trace` still shows them.
    """
    modules = {
        module
        for name, module in list(sys.modules.items())
        if name.startswith(MODULES_HIDDEN_FROM_TRACEBACKS)
    }
    namespaces = [vars(one) for one in modules if "__tracebackhide__" not in vars(one)]
    for namespace in namespaces:
        namespace["__tracebackhide__"] = True
    try:
        yield
    finally:
        for namespace in namespaces:
            del namespace["__tracebackhide__"]


@pytest.fixture(scope="session")
def _devchains(pytestconfig: pytest.Config) -> "Iterator[ChainCache]":
    from chandlery.contract_testing.testing.lazy_imports import gc_paused

    with gc_paused():
        from chandlery.contract_testing.testing.chain import ChainCache

    gas_plugin = pytestconfig.pluginmanager.get_plugin(GAS_COVERAGE_PLUGIN_NAME)
    cache = ChainCache(
        gas_plugin and gas_plugin.attach_to_dev_node,
        partial(_open_project, pytestconfig),
    )
    yield cache
    cache.close()


def _project_cache(config: pytest.Config) -> "ProjectCache":
    from chandlery.contract_testing.testing.projects import ProjectCache

    return config.stash.setdefault(PROJECTS_STASH_KEY, ProjectCache(config))


def _open_project(
    config: pytest.Config, sources: "ContractRegistry"
) -> "SmartContractProject":
    """Return the project of the current test."""
    folder = config.stash.get(TEST_FOLDER_STASH_KEY, config.rootpath)
    project = _project_cache(config).get(folder, sources)
    if gas_plugin := config.pluginmanager.get_plugin(GAS_COVERAGE_PLUGIN_NAME):
        gas_plugin.project_roots.add(project.root)
    return project


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Give the fixtures' chains the project of this test."""
    _use_project_of_folder(item.config, item.path.parent)


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(
    fixturedef: pytest.FixtureDef[Any], request: pytest.FixtureRequest
) -> Generator[None, object, object]:
    """Give a shared fixture the project that contains all of its tests.

    Otherwise, its contracts would depend on which of those tests runs first.
    """
    __tracebackhide__ = True
    config = request.config
    is_shared = fixturedef.scope in ("session", "package")
    if not is_shared or PROJECTS_STASH_KEY not in config.stash:
        return (yield)
    current_folder = config.stash.get(TEST_FOLDER_STASH_KEY, config.rootpath)
    files = {
        test.path
        for test in request.session.items
        if fixturedef in _fixture_definitions(test).get(fixturedef.argname, ())
    }
    _use_project_of_folder(config, Path(os.path.commonpath([current_folder, *files])))
    try:
        return (yield)
    finally:
        _use_project_of_folder(config, current_folder)


def _use_project_of_folder(config: pytest.Config, folder: Path) -> None:
    config.stash[TEST_FOLDER_STASH_KEY] = folder
    for chain in _open_chains():
        # A project that the user has chosen stays.
        if vars(chain).get("project") in config.stash.get(PROJECTS_STASH_KEY, ()):
            chain.project = _open_project(config, chain.sources)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Pass the settings of a test's `devchain` mark to the `devchain_session` fixture.

    The settings become a fixture parameter. pytest then sets up the fixtures that
    depend on `devchain_session` once for each distinct combination of settings.
    """
    mark = metafunc.definition.get_closest_marker("devchain")
    if mark is None or not _uses_fixture(metafunc.definition, "devchain_session"):
        return
    # Use the same dict object for equal settings, because pytest compares fixture
    # parameters by identity when it decides whether to reuse a fixture.
    settings_cache = metafunc.config.stash.setdefault(MARKER_SETTINGS_STASH_KEY, {})
    chain_settings = settings_cache.setdefault(
        repr(sorted(mark.kwargs.items())), dict(mark.kwargs)
    )
    metafunc.parametrize(
        "devchain_session",
        [chain_settings],
        indirect=True,
        scope="session",
        ids=[pytest.HIDDEN_PARAM],
    )


@pytest.fixture(scope="session")
def devchain_session(
    request: pytest.FixtureRequest, _devchains: "ChainCache"
) -> "InProcessChain":
    """The dev chain (InProcessChain), for use in class, module or session fixtures.

    A fixture's changes to the chain last until that fixture's scope ends. The chain's
    settings come from the ini options and from the test's `devchain` mark.
    """
    __tracebackhide__ = True  # Otherwise --showlocals would print the mnemonic.
    overrides = getattr(request, "param", {})
    return _devchains.get(**_devchain_settings_for_test(request.config, overrides))


CONTRACT_REGISTRY_STASH_KEY: pytest.StashKey[Any] = pytest.StashKey()


def _devchain_settings_for_test(
    config: pytest.Config, overrides: Mapping[str, Any]
) -> dict[str, Any]:
    """Merge the ini options with the settings of a test's `devchain` mark.

    The mark takes precedence. If the mark sets `fork_url`, all fork options in the ini
    file are ignored.
    """
    from chandlery.contract_testing.sources.build_tools import default_gas_cap_setting

    merged = {**_default_chain_settings(config), **overrides}
    root = _project_cache(config).roots(config.invocation_params.dir)[0]
    merged = default_gas_cap_setting(root, merged.get("hardfork")) | merged
    if "fork_url" not in overrides:
        replaced = (
            FORK_POINT_SETTING_NAMES - overrides.keys()
            if FORK_POINT_SETTING_NAMES & overrides.keys()
            else ()
        )
        return {name: value for name, value in merged.items() if name not in replaced}
    ignored = {
        name for name in merged.keys() - overrides.keys() if name.startswith("fork_")
    }
    if overrides["fork_url"] is None:
        ignored = {name for name in merged if name.startswith("fork_")}
    return {name: value for name, value in merged.items() if name not in ignored}


def _default_chain_settings(config: pytest.Config) -> dict[str, Any]:
    """Return the chain settings from the ini file and the command line."""
    ini_values = {
        name: str(config.getini(f"devchain_{name}") or "") for name in INI_SETTINGS_HELP
    }
    settings: dict[str, Any] = {
        name: int(text)
        if text.isdecimal()
        else BOOLEANS_BY_TEXT.get(text.lower(), text)
        for name, text in ini_values.items()
        if text
    }
    url = config.getoption("chandlery_fork_url") or settings.get("fork_url")
    if url:
        settings["fork_url"] = os.path.expandvars(url)
    if CONTRACT_REGISTRY_STASH_KEY not in config.stash:
        from chandlery.contract_testing.sources.registry import ContractRegistry

        paths = config.getini("devchain_sources")
        glob_matches = [
            sorted(glob(str(path), recursive=True)) or [path] for path in paths
        ]
        source_paths = [Path(path) for group in glob_matches for path in group]
        config.stash[CONTRACT_REGISTRY_STASH_KEY] = (
            ContractRegistry.from_artifact_paths(source_paths)
        )
    # All chains share one ContractRegistry. A contract that any test deploys by name is
    # therefore known to the gas and coverage reports.
    settings["sources"] = config.stash[CONTRACT_REGISTRY_STASH_KEY]
    return settings


@pytest.fixture
def devchain(
    request: pytest.FixtureRequest, _devchains: "ChainCache"
) -> "InProcessChain":
    """An in-process dev chain (InProcessChain), restored after each test.

    The initial state includes the changes made by class, module and session fixtures.
    Settings come from the `devchain_*` ini options and from the closest `devchain`
    mark. The mark takes the same keywords as DevChain. An unknown setting raises
    TypeError.
    """
    __tracebackhide__ = True  # Otherwise --showlocals would print the mnemonic.
    mark = request.node.get_closest_marker("devchain")
    overrides = {} if mark is None else mark.kwargs
    return _devchains.get(**_devchain_settings_for_test(request.config, overrides))


@pytest.fixture
def devchain_w3(devchain: "InProcessChain") -> "Web3":
    """A web3.py client for `devchain` that sends from the first account."""
    return devchain.w3()


@pytest.fixture
def devchain_async_w3(devchain: "InProcessChain") -> "AsyncWeb3[Any]":
    """An AsyncWeb3 client for `devchain`, which any event loop may use."""
    return devchain.async_w3()


@pytest.fixture
def devchain_accounts(devchain: "InProcessChain") -> "list[LocalAccount]":
    """The funded accounts of `devchain`: by default ten, with 10,000 ether each.

    Each is an eth_account LocalAccount that compares equal to its address.
    """
    return devchain.accounts


@pytest.fixture
def make_qbft_network(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> "Iterator[Callable[..., QbftNetwork]]":
    """A function that starts a network of real validators and returns a QbftNetwork.

    Call it as `make_qbft_network(validators=4, seed=None, **settings)`. The settings
    are `consensus` (a ConsensusConfig), `config` (a network file) and that file's keys,
    such as `chain_id`, `hardfork` and `executor`. It raises TypeError for an unknown
    setting, and NetworkFailed if a node does not start. All networks are stopped after
    the test.
    """
    networks: "list[QbftNetwork]" = []
    stashed = request.node.stash.setdefault(NETWORKS_STASH_KEY, [])

    def make(
        validators: int = 4, seed: int | None = None, **settings: Any
    ) -> "QbftNetwork":
        from chandlery.contract_testing.testing.network import QbftNetwork

        directory = tmp_path_factory.mktemp("qbft")
        network = QbftNetwork(directory, validators, seed, settings)
        sources = _default_chain_settings(request.config)["sources"]
        network.sources.add(sources.supplied_contracts)
        network.sources.add_for_tracing(sources.contracts)
        network.project = _open_project(request.config, network.sources)
        networks.append(network)
        stashed.append(network)
        network.start()
        return network

    yield make
    for network in networks:
        network.stop()


@pytest.fixture
def qbft_network(
    request: pytest.FixtureRequest, make_qbft_network: "Callable[..., QbftNetwork]"
) -> "QbftNetwork":
    """A running network of real validators (QbftNetwork), stopped after the test.

    It has four validators by default. The `qbft` mark takes the arguments of
    `make_qbft_network`.
    """
    return make_qbft_network(**_qbft_mark_arguments(request))


@pytest.fixture
def qbft_simulation(request: pytest.FixtureRequest) -> "QbftSimulation":
    """A simulated network in virtual time (QbftSimulation).

    Schedule its faults, then call `run`. The `qbft` mark sets `validators` and `seed`.
    """
    from chandlery.contract_testing.testing.simulated import QbftSimulation

    simulation = QbftSimulation(**_qbft_mark_arguments(request))
    request.node.stash.setdefault(NETWORKS_STASH_KEY, []).append(simulation)
    return simulation


def _qbft_mark_arguments(request: pytest.FixtureRequest) -> dict[str, Any]:
    """Return the arguments of the test's `qbft` mark as keywords."""
    mark = request.node.get_closest_marker("qbft")
    arguments = {} if mark is None else dict(mark.kwargs)
    if mark is not None and mark.args:
        arguments.setdefault("validators", mark.args[0])
    return arguments
