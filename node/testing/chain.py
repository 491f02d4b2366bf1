"""A dev chain in this process, for tests, scripts and notebooks."""

import json
import sys
import traceback
import warnings
from collections import deque
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from dataclasses import fields, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import orjson

from chandlery.node.chain.block import decode_receipt
from chandlery.node.devchain.blocks import Step
from chandlery.node.devchain.history import (
    Checkpoints,
    Made,
    made_by,
    repeat,
)
from chandlery.node.devchain.node import DevNode, DevSettings
from chandlery.node.devchain.output import EXPLAINED, SEND, Explained
from chandlery.node.devchain.sources.project import Project
from chandlery.node.devchain.transact import TRANSACT
from chandlery.node.primitives.types import Hash32
from chandlery.node.testing.abi import Account, Amount, address_of, wei_of
from chandlery.node.testing.background import Background
from chandlery.node.testing.contracts import Deploying
from chandlery.node.testing.isolated import Isolated, Rest
from chandlery.node.testing.lazy_imports import (
    import_eth_account,
    import_web3,
    no_pairings,
)
from chandlery.node.testing.reverts import DevChainError, chain_error, is_failure

if TYPE_CHECKING:
    from eth_account.signers.local import LocalAccount
    from web3 import AsyncWeb3

    from chandlery.node.testing.web3_clients import InProcessWeb3


MAX_EXPLAINED = 20
"""Failures that are told of one test, of each kind."""
SETTINGS = {field.name for field in fields(DevSettings)}
ACCEPTED: dict[object, tuple[type, ...]] = {
    bool: (bool, int),
    int: (int,),
    int | None: (int, type(None)),
    float: (float, int, type(None)),
}
"""The types that a setting takes, by its annotation."""
FORK = "fork_"
OPEN: list["InProcessChain"] = []
"""The chains of this process, for the pytest plugin."""
HEARD: ContextVar[list[Explained] | None] = ContextVar("HEARD", default=None)
"""What a request was told of contracts, for its error."""


class HardforkWarning(UserWarning):
    """A contract used a precompile or an opcode that only a later hard fork has, and
    the call succeeded without it."""


class InProcessChain(Deploying):
    """A dev chain in this process. All methods can be called from any thread."""

    def __init__(
        self,
        background: Background,
        settings: DevSettings,
        on_open: Callable[[DevNode], None] | None = None,
    ) -> None:
        self._background = background
        with no_pairings():
            self._node = background.run(DevNode.open(settings))
        if on_open is not None:
            on_open(self._node)
        self._checkpoints = Checkpoints(self._node.snapshots)
        self.is_closed = False
        self._asked = 0
        self._rest: Rest | None = None
        self._began_at = 0
        self._printed: deque[str] = deque()
        self._refused: deque[str] = deque(maxlen=MAX_EXPLAINED)
        self._node.report.on_explained.subscribe(self._note)
        self._url: str | None = None
        self._client: InProcessWeb3 | None = None
        self._hints: deque[str] = deque()
        self._node.report.logs_hints = False
        self._is_in_example = False
        super().__init__(settings.sources)
        OPEN.append(self)

    def close(self) -> None:
        """Close the chain."""
        if not self.is_closed:
            self.is_closed = True
            OPEN.remove(self)
            self._background.run(self._node.close())

    # -- ways to ask

    def request(self, method: str, *params: Any) -> Any:
        """The result of a JSON-RPC method, such as "evm_mine". Raises DevChainError,
        Reverted if a contract did, and TypeError for parameters that are no JSON."""
        request = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
        # Unlike the standard library, it refuses what would take the process down.
        body = orjson.dumps(request, _as_json, orjson.OPT_NON_STR_KEYS)
        heard: list[Explained] = []
        answer = json.loads(self._answer(body, heard))
        if "error" not in answer:
            return answer["result"]
        if not is_failure(answer["error"]):
            raise DevChainError(answer["error"])
        explained = next((each for each in heard if each.failure), None)
        raise self.reverted(answer["error"], explained)

    @property
    def w3(self) -> "InProcessWeb3":
        """A web3.py client, whose default account is the first one. `w3()` is another
        one."""
        if self._client is None:
            import_web3()
            from chandlery.node.testing.web3_clients import InProcessWeb3

            self._client = InProcessWeb3(self._answer, self._addresses[0])
        return self._client

    def async_w3(self) -> "AsyncWeb3[Any]":
        """The asynchronous one."""
        import_web3()
        from web3 import AsyncWeb3, Web3

        from chandlery.node.testing.web3_clients import AsyncInProcessProvider

        client: AsyncWeb3[Any] = AsyncWeb3(AsyncInProcessProvider(self._answer_async))
        client.eth.default_account = Web3.to_checksum_address(self._addresses[0])
        return client

    def serve(self) -> str:
        """Listen for HTTP and WebSocket on a free port, once; the URL."""
        if self._url is None:
            self._url = self._background.run(self._node.serve())
        return self._url

    @property
    def executor(self) -> str:
        """Which executor runs the contracts: "native" or "pyevm"."""
        return self._node.chain.executor.name

    @property
    def accounts(self) -> "list[LocalAccount]":
        """The funded accounts with their keys. Each equals its address."""
        import_eth_account()
        from chandlery.node.testing.accounts import account_of

        return [account_of(key.secret) for key in self._node.keys]

    # -- shorthands of the dev methods

    def mine(self, blocks: int = 1, interval_s: int | None = None) -> None:
        """Mine blocks, also millions of them."""
        self.request("anvil_mine", blocks, interval_s)

    def snapshot(self) -> str:
        """Create a snapshot for `revert`."""
        return str(self.request("evm_snapshot"))

    def revert(self, snapshot: str) -> None:
        """Revert to a snapshot. Raises DevChainError if it no longer exists."""
        if not self.request("evm_revert", snapshot):
            gone = f"snapshot {snapshot} is used up: each can be reverted to once"
            raise chain_error(gone)

    def isolated(self) -> Isolated:
        """A context that undoes all changes made in its block, including resets. An
        exception that leaves it has notes on failed transactions. Raises
        CannotBringBack."""
        return Isolated(self)

    def failures(self) -> str:
        """Why transactions failed since `isolated` began, with source lines where
        known. Empty if none failed."""
        mined = self._background.run(self._failed_in_blocks())
        return "\n".join([*self._refused, *mined])

    def balance(self, account: Account) -> int:
        """What an account has, in wei."""
        return int(self.request("eth_getBalance", address_of(account), "latest"), 16)

    def set_balance(self, account: Account, wei: Amount) -> None:
        """Set the balance of any account."""
        self.request("anvil_setBalance", address_of(account), hex(wei_of(wei)))

    def impersonate(self, account: Account) -> None:
        """Let `eth_sendTransaction` send from this account without a key."""
        self.request("anvil_impersonateAccount", address_of(account))

    def increase_time(self, seconds: int) -> None:
        """Move the time forward, for views and for the next block."""
        self.request("evm_increaseTime", seconds)

    # -- for `isolated`

    def keep(self) -> Rest:
        """The present state, to bring it back."""
        if self._rest is None or self._rest.asked != self._asked or self._is_driven:
            self._rest = self._background.run(self._now())
        self._began_at = self._node.chain.head.number
        self._refused.clear()
        return self._rest

    def bring_back(self, rest: Rest) -> None:
        """Restore a state. Raises CannotBringBack."""
        if rest.asked != self._asked or self._is_driven:
            self._background.run(self._restore(rest))
            self._rest = rest._replace(asked=self._asked)
        self._client = self.last_receipt = None

    def is_at(self, rest: Rest) -> bool:
        """Whether nothing has changed since."""
        return self._background.run(self._now())[1:] == rest[1:]

    @property
    def steps(self) -> list[Step]:
        """What led to the present state."""
        return self._checkpoints.steps

    def made_by(self, steps: Sequence[Step]) -> list[Made]:
        """The newest steps, for `repeat`."""
        return made_by(self._node.chain, steps)

    def repeat(self, made: Sequence[Made]) -> bool:
        """Do steps again that were undone; False if they would come out otherwise."""
        self._asked += 1
        return self._background.run(repeat(self._node.chain, made))

    @property
    def _is_driven(self) -> bool:
        """Whether others than this process may change the chain."""
        return self._url is not None or self._node.sealer.interval_s > 0

    async def _now(self) -> Rest:
        chain, interval_s = self._node.chain, self._node.sealer.interval_s
        settings = chain.automine, interval_s, chain.impersonates_all
        return Rest(self._asked, await self._checkpoints.keep(), *settings)

    async def _restore(self, rest: Rest) -> None:
        chain, sealer = self._node.chain, self._node.sealer
        await self._node.report.settled()
        if sealer.interval_s != rest.interval_s:
            sealer.set_interval(rest.interval_s)
        chain.automine, chain.impersonates_all = rest.automine, rest.impersonates_all
        await self._checkpoints.restore(rest.kept)

    # -- inside

    @property
    def _addresses(self) -> list[bytes]:
        return [key.address for key in self._node.keys]

    def _answer(self, body: bytes, heard: list[Explained] | None = None) -> bytes:
        self._isolate_example()
        answer = self._background.run(self._dispatch(body, heard))
        self._print()
        return answer

    async def _answer_async(self, body: bytes) -> bytes:
        self._isolate_example()
        answer = await self._background.call(self._dispatch(body))
        self._print()
        return answer

    async def _dispatch(
        self, body: bytes, heard: list[Explained] | None = None
    ) -> bytes:
        self._asked += 1
        HEARD.set(heard)
        answer = await self._node.dispatcher.answer(body) or b""
        await self._node.report.settled()
        return answer

    def _note(self, told: tuple[str, Explained]) -> None:
        source, explained = told
        self._printed += explained.printed
        heard = HEARD.get()
        if heard is not None:
            heard.append(explained)
        if explained.failure:
            self.last_failure = explained
        else:  # a failure carries its hints itself
            self._hints += explained.hints
        if explained.failure and source in EXPLAINED:
            self._refused.append(_shown(source, explained))

    def _print(self) -> None:
        """On the thread of the test, whose output pytest keeps."""
        while self._printed:
            print(self._printed.popleft())
        while self._hints:
            warnings.warn(self._hints.popleft(), HardforkWarning, _user_stack_level())

    def explanation_of(self, transaction: str) -> Explained | None:
        """Why a transaction in a block failed."""
        return self._background.run(self._explain(bytes.fromhex(transaction[2:])))

    def line_of(self, transaction: str) -> str | None:
        """Where a transaction in a block failed, if the source is known."""
        explained = self.explanation_of(transaction)
        return explained.line if explained else None

    def failed_since(self, height: int) -> str | None:
        """The hash of the first transaction above a height that failed."""
        for sealed in self._node.chain.sealed.above(height):
            for transaction, receipt in zip(
                sealed.hashes, sealed.receipts, strict=True
            ):
                if has_failed(receipt):
                    return f"0x{transaction.hex()}"
        return None

    @property
    def default_sender(self) -> str:
        return f"0x{self._node.keys[0].address.hex()}"

    def view_overrides(self) -> dict[str, str]:
        chain = self._node.chain
        if not chain.clock.state.is_moved:
            return {}
        return {"time": hex(chain.clock.next_timestamp(chain.head.timestamp))}

    async def _explain(self, transaction: bytes) -> Explained | None:
        place = self._node.chain.sealed.locate(Hash32(transaction))
        sealed = self._node.chain.made(place[0]) if place else None
        if place is None or sealed is None:
            return None
        explained = await self._node.report.explainer.explain(sealed.block)
        return explained[place[1]] if explained else None

    async def _failed_in_blocks(self) -> list[str]:
        found = []
        made = self._node.chain.sealed.above(self._began_at)
        failed = [sealed for sealed in made if any(map(has_failed, sealed.receipts))]
        for sealed in failed[-MAX_EXPLAINED:]:
            all_explained = await self._node.report.explainer.explain(sealed.block)
            for transaction, explained in zip(
                sealed.hashes, all_explained, strict=False
            ):
                if explained.failure:
                    found.append(_shown(f"0x{transaction.hex()}", explained))
        return found

    def _isolate_example(self) -> None:
        """On the first request of a Hypothesis example, arrange for the chain to be
        restored when the example ends. One run of a state machine is one example."""
        control = sys.modules.get("hypothesis.control")
        if control is None or self._is_in_example:
            return
        if not control.currently_in_test_context():
            return
        rest, self._is_in_example = self.keep(), True

        def restore() -> None:
            self._is_in_example = False
            if not self.is_closed:
                # The report of a failing test is made after its last example.
                self._refused += self._background.run(self._failed_in_blocks())
                self.bring_back(rest)

        control.cleanup(restore)


def _user_stack_level() -> int:
    """The `stacklevel` of the nearest caller outside chandlery and web3.py."""
    for level, (frame, _) in enumerate(traceback.walk_stack(sys._getframe(1)), 1):
        if not frame.f_globals.get("__name__", "").startswith(("chandlery.", "web3.")):
            return level
    return 1


def has_failed(receipt: bytes) -> bool:
    """Whether the transaction of a receipt failed."""
    return not decode_receipt(receipt).succeeded


def _shown(source: str, explained: Explained) -> str:
    source = SEND if source == TRANSACT else source
    details = filter(None, (explained.line, *explained.hints))
    return "\n    ".join((f"{source}: {explained.failure}", *details))


def _as_json(value: object) -> str:
    """Accounts and contracts stand for their addresses in a request too."""
    if not isinstance(address := getattr(value, "address", None), str):
        raise TypeError
    return address


def with_fork(settings: dict[str, Any]) -> dict[str, Any]:
    """Settings in which `fork` stands for all whose names begin with `fork_`."""
    named = {
        name.removeprefix(FORK): value
        for name, value in settings.items()
        if name.startswith(FORK)
    }
    if not named:
        return settings
    from chandlery.node.devchain.fork_settings import named_settings

    rest = {k: v for k, v in settings.items() if not k.startswith(FORK)}
    return {**rest, "fork": named_settings(named, settings.get("chain_id"))}


def dev_settings(named: dict[str, Any]) -> DevSettings:
    """The settings of a chain in the process. Raises TypeError for an unknown one."""
    settings = with_fork(named)
    unknown = sorted(set(settings) - SETTINGS)
    if unknown:
        known = ", ".join(sorted(SETTINGS))
        raise TypeError(f"unknown settings {unknown} of a dev chain; known: {known}")
    if "balance" in settings:
        settings = {**settings, "balance": wei_of(settings["balance"])}
    _check_types(settings)
    chosen = DevSettings(**settings)
    return replace(chosen, rpc=replace(chosen.rpc, port=0))


def _check_types(settings: dict[str, Any]) -> None:
    """`automine="no"` would be taken for true. Raises TypeError."""
    for field in fields(DevSettings):
        kinds = ACCEPTED.get(field.type)
        value = settings.get(field.name, field.default)
        if kinds and not isinstance(value, kinds):
            kind = type(value).__name__  # the value may be a mnemonic
            raise TypeError(
                f"the setting {field.name} of a dev chain takes {kinds[0].__name__}, "
                f"not {kind}"
            )


class ChainCache:
    """One chain per set of settings, created by the first test that needs it."""

    def __init__(self, on_open: Callable[[DevNode], None] | None = None) -> None:
        """`on_open` is told of every chain before it is used."""
        self._on_open = on_open
        self._background = Background()
        self._chains: dict[tuple[tuple[str, Any], ...], InProcessChain] = {}

    def get(self, **settings: Any) -> InProcessChain:
        """The chain with these settings (fields of DevSettings)."""
        __tracebackhide__ = True  # --showlocals would print the mnemonic
        settings = with_fork(settings)
        key = tuple(sorted(settings.items()))
        chain = self._chains.get(key)
        if chain is None:
            chosen = dev_settings(settings)
            made = InProcessChain(self._background, chosen, self._on_open)
            chain = self._chains[key] = made
        return chain

    def close(self) -> None:
        """Close all chains and their loop."""
        for chain in self._chains.values():
            chain.close()
        self._background.stop()


class DevChain(InProcessChain):
    """A chain of one's own, for scripts, notebooks and fixtures.

        with chandlery.DevChain() as chain:
            vault = chain.deploy("Vault", chain.accounts[0], value=10**18)

    Settings are those of `chandlery dev`, such as `hardfork="cancun"` and
    `fork_url=...`; `project` is the folder in which contracts are looked for.
    """

    def __init__(self, project: str | Path | None = None, **settings: Any) -> None:
        background = Background()
        try:
            super().__init__(background, dev_settings(settings))
        except BaseException:
            background.stop()
            raise
        if project is not None:
            self.project = Project(Path(project), self.sources)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """End the chain; it is forgotten."""
        if not self.is_closed:
            super().close()
            self._background.stop()
