"""A bare EVM for contract tests: one py-evm state, with no blocks, fees or signatures.

Gas is counted but free, so tests can assert that money is conserved to the wei.
"""

from dataclasses import dataclass
from typing import Any

from eth.constants import BLANK_ROOT_HASH, CREATE_CONTRACT_ADDRESS
from eth.db.atomic import AtomicDB
from eth.db.backends.memory import MemoryDB
from eth.vm.base import VM
from eth.vm.execution_context import ExecutionContext
from eth.vm.forks.prague import PragueVM
from eth.vm.message import Message
from eth.vm.spoof import SpoofTransaction

GAS_LIMIT = 30_000_000
COINBASE = b"\xcb" * 20
START_S = 1_750_000_000


@dataclass(frozen=True)
class Result:
    """The result of one transaction. `created` is the address of a new contract."""

    success: bool
    output: bytes
    gas_used: int
    logs: tuple[tuple[bytes, tuple[bytes, ...], bytes], ...]
    created: bytes


class Evm:
    """An EVM that runs transactions one at a time, at a timestamp that the
    test sets.
    """

    def __init__(
        self,
        records: dict[bytes, bytes] | None = None,
        root: bytes = BLANK_ROOT_HASH,
        now_s: int = START_S,
        vm: type[VM] = PragueVM,
    ) -> None:
        self._records = {} if records is None else records
        self._now_s = now_s
        database = AtomicDB(MemoryDB(self._records))
        self._vm = vm
        self._state: Any = vm.get_state_class()(database, self._context(), root)

    @property
    def now_s(self) -> int:
        return self._now_s

    @now_s.setter
    def now_s(self, now_s: int) -> None:
        self._now_s = now_s
        self._state.execution_context = self._context()

    def copy(self) -> Evm:
        """Return an independent copy, including the clock."""
        self._state.persist()
        return Evm(dict(self._records), self._state.state_root, self._now_s, self._vm)

    def balance(self, account: bytes) -> int:
        return int(self._state.get_balance(account))

    def fund(self, account: bytes, amount: int) -> None:
        self._state.delta_balance(account, amount)

    def transact(
        self,
        sender: bytes,
        to: bytes,
        data: bytes = b"",
        value: int = 0,
        gas: int = GAS_LIMIT,
    ) -> Result:
        """Run one transaction; an empty `to` creates a contract."""
        unsigned = self._vm.create_unsigned_transaction(
            nonce=self._state.get_nonce(sender),
            gas_price=0,
            gas=gas,
            to=to or CREATE_CONTRACT_ADDRESS,
            value=value,
            data=data,
        )
        # Spoof the sender instead of signing. London's rules require the fee fields.
        transaction = SpoofTransaction(
            unsigned, from_=sender, max_fee_per_gas=0, max_priority_fee_per_gas=0
        )
        computation = self._state.apply_transaction(transaction)
        self._state.lock_changes()
        return Result(
            success=computation.is_success,
            output=computation.output,
            gas_used=_charged(transaction, computation),
            logs=tuple(
                (address, tuple(t.to_bytes(32, "big") for t in topics), payload)
                for address, topics, payload in computation.get_log_entries()
            ),
            created=computation.msg.storage_address,
        )

    def call(self, to: bytes, data: bytes) -> tuple[bool, bytes]:
        """Return whether a read-only call succeeds, and its return or revert data."""
        snapshot = self._state.snapshot()
        computation = self._state.computation_class.apply_message(
            self._state,
            Message(
                gas=GAS_LIMIT,
                to=to,
                sender=COINBASE,
                value=0,
                data=data,
                code=self._state.get_code(to),
                is_static=True,
            ),
            self._state.transaction_context_class(gas_price=0, origin=COINBASE),
        )
        self._state.revert(snapshot)
        return computation.is_success, bytes(computation.output)

    def _context(self) -> ExecutionContext:
        return ExecutionContext(
            coinbase=COINBASE,
            timestamp=self._now_s,
            block_number=1,
            difficulty=0,
            mix_hash=bytes(32),
            gas_limit=GAS_LIMIT,
            prev_hashes=(),
            chain_id=7001,
            base_fee_per_gas=0,
            excess_blob_gas=0,
        )


def _charged(transaction: Any, computation: Any) -> int:
    """Return the gas that a receipt would show, after refunds and the
    EIP-7623 floor.
    """
    spent = transaction.gas - computation.get_gas_remaining()
    spent -= min(computation.get_gas_refund(), spent // 5)
    zeros = transaction.data.count(0)
    tokens = zeros + 4 * (len(transaction.data) - zeros)
    return max(int(spent), 21_000 + 10 * tokens)
