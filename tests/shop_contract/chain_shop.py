"""The deployed contract in a bare EVM, as a backend of the conformance adapter.

Every account starts with the same round sum, so that a test can account for every wei.
"""

from copy import copy
from functools import cache

from eth_hash.auto import keccak

from chandlery.shop_contract.artifact import load_artifact
from chandlery.shop_contract.conformance import ContractAdapter, TransactionOutcome
from chandlery.shop_contract.conformance.runner import run_setup_steps
from tests.shop_contract.evm import START_S, Evm, Result
from tests.shop_contract.hostile import Hostile

PURSE = 10**36


def address_of(account: str) -> bytes:
    return keccak(account.encode())[-20:]


@cache
def _deployed(bytecode: bytes) -> tuple[Evm, bytes]:
    evm = Evm(now_s=START_S)
    created = evm.transact(address_of("owner"), b"", bytecode)
    assert created.success, created.output
    return evm, created.created


@cache
def _opened(bytecode: bytes) -> HostileShop:
    shop = HostileShop()
    run_setup_steps(ContractAdapter(shop))
    return shop


def opened_shop() -> HostileShop:
    """Return a copy of a cached shop in the state that every vector starts from."""
    return _opened(load_artifact().bytecode).copy()


class EvmShop:
    """An empty shop owned by the account "owner"; implements ContractCallBackend."""

    def __init__(self) -> None:
        evm, self.shop = _deployed(load_artifact().bytecode)
        self.evm = evm.copy()
        self.funded: dict[str, int] = {}
        self.gas: list[int] = []

    def address(self, account: str) -> bytes:
        if account not in self.funded:
            self.evm.fund(address_of(account), PURSE)
            self.funded[account] = PURSE
        return address_of(account)

    def send(self, account: str, data: bytes, value: int) -> TransactionOutcome:
        result = self.transact(account, data, value)
        return TransactionOutcome(result.success, result.output)

    def transact(self, account: str, data: bytes, value: int = 0) -> Result:
        result = self.evm.transact(self.address(account), self.shop, data, value)
        self.gas.append(result.gas_used)
        return result

    def call(self, data: bytes) -> TransactionOutcome:
        success, output = self.evm.call(self.shop, data)
        return TransactionOutcome(success, output)

    def now_s(self) -> int:
        return self.evm.now_s

    def wait(self, seconds: int) -> None:
        self.evm.now_s += seconds


class HostileShop(EvmShop):
    """An EvmShop in which the account "hostile" is a misbehaving contract."""

    def __init__(self) -> None:
        super().__init__()
        self.hostile = Hostile(self.evm, self.address("puppeteer"))

    def copy(self) -> HostileShop:
        """Return an independent copy of the shop's current state."""
        twin = copy(self)
        twin.evm = self.evm.copy()
        twin.funded, twin.gas = dict(self.funded), list(self.gas)
        twin.hostile = self.hostile.on(twin.evm)
        return twin

    def address(self, account: str) -> bytes:
        return (
            self.hostile.address if account == "hostile" else super().address(account)
        )

    def transact(self, account: str, data: bytes, value: int = 0) -> Result:
        if account == "hostile":
            return self.hostile.run(self.shop, data, value)
        return super().transact(account, data, value)

    def wealth(self) -> int:
        """Return the total of all balances, including the shop's, to compare with
        `funded`.
        """
        accounts = [self.evm.balance(address_of(name)) for name in self.funded]
        contracts = (self.hostile.address, self.shop)
        return sum(accounts) + sum(self.evm.balance(each) for each in contracts)
