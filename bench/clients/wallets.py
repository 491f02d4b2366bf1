"""The users' accounts, their nonces and their signed transactions.

An account's transactions must be sent in nonce order. The schedule determines the
nonces in advance, so a workload may sign before the load. If a customer leaves early
and skips a transaction, later ones are signed again on demand. The number and CPU time
of these signatures are recorded. With each new transaction, the wallet also sends its
pending transactions that the chosen node has not recently accepted, because a node
loses them when it crashes. A transaction that no node ever accepted is abandoned, and
its nonce is reused.

Transactions follow EIP-1559, or EIP-155 on chains before London. Keys are derived from
a seed and must never hold real money. Signatures are deterministic (RFC 6979), so equal
seeds give equal bytes.
"""

import hmac
import math
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import accumulate, islice

from chandlery.bench.errors import BenchError
from chandlery.bench.workload.schedule import Session
from chandlery.common.ethereum import rlp, secp256k1
from chandlery.common.ethereum.fees import fee_cap_wei, validate_fee
from chandlery.common.ethereum.keccak import keccak256

DYNAMIC_FEE_TX_TYPE = b"\x02"
TRANSFER_GAS = 21_000
# Maximum number of transactions to sign before the load; each takes about 1 kB of
# memory.
PRESIGNED_TRANSACTIONS_MAX = 100_000
RESOLVED_TX_HISTORY_MAX = 10_000
RESEND_AFTER_S = 10.0
"""For this long, a node is assumed to hold a transaction that it has accepted."""
RlpItems = Sequence[int | bytes | list[bytes]]  # a transaction's RLP fields


@dataclass(frozen=True, slots=True)
class Fees:
    """The chain id and the fee limits, in wei, for signing transactions.

    `priority_fee` is None on a chain without EIP-1559. `max_fee` is then the gas price.
    `named_price` is what a node asked for per gas, without the headroom of `max_fee`.
    """

    chain_id: int
    max_fee: int
    priority_fee: int | None
    named_price: int = 0


@dataclass(frozen=True, slots=True)
class SignedTransaction:
    """A signed transaction: its bytes and its hash, as 0x hex for JSON-RPC."""

    raw_hex: str
    tx_hash: str
    nonce: int
    sender: str = ""


class Account:
    """One key pair and its address."""

    def __init__(self, private_key: bytes) -> None:
        self._private_key = private_key
        self.address_bytes = keccak256(secp256k1.public_key(private_key)[1:])[-20:]
        self.address = "0x" + self.address_bytes.hex()

    @classmethod
    def from_seed(cls, seed: str, number: int) -> Account:
        """Derive the account with this number from a seed."""
        return cls(keccak256(f"{seed}/{number}".encode()))

    def secret_seed(self, salt: str) -> str:
        """Return a seed that cannot be computed without this account's key."""
        return hmac.new(self._private_key, salt.encode(), "sha256").hexdigest()

    def as_json(self) -> dict[str, str]:
        """Return the account, with its private key, as a row of accounts.json."""
        return {"address": self.address, "private_key": "0x" + self._private_key.hex()}

    def sign(
        self, fees: Fees, nonce: int, call: UnsignedTransaction
    ) -> SignedTransaction:
        """Sign one transaction. Raises BenchError if the node's price exceeds the fee
        cap. The headroom for rising prices ends at that cap.
        """
        validate_fee(call.gas, fees.named_price, BenchError)
        max_fee = min(fees.max_fee, fee_cap_wei() // max(call.gas, 1))
        call_fields: RlpItems = [max_fee, call.gas, call.to, call.value, call.data]
        # Legacy transaction (EIP-155): the chain id is part of the signed payload, and
        # is also encoded in the signature's v value.
        if fees.priority_fee is None:
            payload = _rlp_encode_fields([nonce, *call_fields, fees.chain_id, 0, 0])
            parity, r, s = self._sign_payload(payload)
            raw = _rlp_encode_fields(
                [nonce, *call_fields, 35 + 2 * fees.chain_id + parity, r, s]
            )
        else:
            fields: RlpItems = [
                fees.chain_id,
                nonce,
                min(fees.priority_fee, max_fee),
                *call_fields,
                [],
            ]
            payload = DYNAMIC_FEE_TX_TYPE + _rlp_encode_fields(fields)
            raw = DYNAMIC_FEE_TX_TYPE + _rlp_encode_fields(
                [*fields, *self._sign_payload(payload)]
            )
        digest = "0x" + keccak256(raw).hex()
        return SignedTransaction("0x" + raw.hex(), digest, nonce, self.address)

    def _sign_payload(self, payload: bytes) -> list[int]:
        """Sign a payload and return the y parity, r and s."""
        signature = secp256k1.sign(keccak256(payload), self._private_key)
        r = signature[:32]
        s = signature[32:64]
        return [signature[64], int.from_bytes(r, "big"), int.from_bytes(s, "big")]


@dataclass(frozen=True, slots=True)
class UnsignedTransaction:
    """The content of a transaction: `to` is 20 bytes, `value` in wei."""

    to: bytes
    value: int
    data: bytes
    gas: int


def _rlp_encode_fields(fields: RlpItems) -> bytes:
    return rlp.encode_list(
        rlp.encode_int(field) if isinstance(field, int) else rlp.encode(field)
        for field in fields
    )


# Identifies a step by its session number and its index within the session.
SessionStepKey = tuple[int, int]
UnsignedTransactionFactory = Callable[[Session, int], UnsignedTransaction]


def _step_start_times_s(session: Session) -> Iterator[float]:
    """Return the start times of a session's steps, assuming zero latency."""
    think_times_s = (step.think_ms / 1000 for step in session.steps[1:])
    return accumulate(think_times_s, initial=session.start_s)


class Wallets:
    """All customers' accounts and transactions."""

    def __init__(self, accounts: Sequence[Account], fees: Fees) -> None:
        self.accounts = list(accounts)
        self.customer_by_address = {
            account.address: n for n, account in enumerate(accounts)
        }
        self._fees = fees
        self._next_nonce = [0] * len(self.accounts)
        self._presigned_by_step: dict[SessionStepKey, SignedTransaction] = {}
        self._transaction_by_step: dict[SessionStepKey, SignedTransaction] = {}
        self._step_by_tx_hash: dict[str, SessionStepKey] = {}
        self._unresolved_transactions: list[dict[int, SignedTransaction]] = [
            {} for _ in self.accounts
        ]
        self._accepting_nodes_by_hash: dict[str, dict[int, float]] = {}
        """For each transaction that was sent, when each node last accepted it."""
        self._resolved_tx_hashes: deque[str] = deque()
        self._sends_in_flight_by_hash: Counter[str] = Counter()
        self.signed_transaction_count = 0
        self.re_signed_transaction_count = 0
        self.signing_cpu_s = 0.0

    def set_nonces(self, nonces: Sequence[int]) -> None:
        """Set each account's next nonce, as read from the chain."""
        self._next_nonce = list(nonces)

    def sign_with_next_nonce(
        self, customer: int, call: UnsignedTransaction
    ) -> SignedTransaction:
        """Sign a transaction that is not in the load's schedule, using the customer's
        next nonce.
        """
        signed = self._sign(customer, self._next_nonce[customer], call)
        self._next_nonce[customer] += 1
        return signed

    def presign_planned_transactions(
        self,
        plan: Sequence[Session],
        writes: Sequence[str],
        make_call: UnsignedTransactionFactory,
    ) -> None:
        """Sign the first PRESIGNED_TRANSACTIONS_MAX scheduled transactions in advance.

        Each transaction gets the nonce that it will need if every operation succeeds
        immediately. Nonces are assigned by the scheduled time of each step, not by
        session, because a customer's sessions can overlap.
        """
        planned = (
            (due_s, session, position)
            for session in plan
            for position, due_s in enumerate(_step_start_times_s(session))
            if session.steps[position].operation in writes
        )
        first_steps = sorted(
            islice(planned, PRESIGNED_TRANSACTIONS_MAX), key=lambda step: step[0]
        )
        nonces = list(self._next_nonce)
        for _, session, position in first_steps:
            self._presigned_by_step[session.number, position] = self._sign(
                session.customer, nonces[session.customer], make_call(session, position)
            )
            nonces[session.customer] += 1

    def transaction_for_step(
        self, session: Session, position: int, make_call: UnsignedTransactionFactory
    ) -> SignedTransaction:
        """Return the signed transaction for a session's step. Retries of the step get
        the same transaction.
        """
        key = (session.number, position)
        if key in self._transaction_by_step:
            return self._transaction_by_step[key]
        customer = session.customer
        self._discard_unsent_transactions(customer)
        nonce = self._next_nonce[customer]
        signed = self._presigned_by_step.get(key)
        if signed is None or signed.nonce != nonce:
            self.re_signed_transaction_count += signed is not None
            signed = self._sign(customer, nonce, make_call(session, position))
        self._next_nonce[customer] += 1
        self._transaction_by_step[key] = signed
        self._step_by_tx_hash[signed.tx_hash] = key
        self._unresolved_transactions[customer][nonce] = signed
        return signed

    @contextmanager
    def reserve_nonce(self, signed: SignedTransaction) -> Iterator[None]:
        """Reserve a transaction's nonce while the transaction is being sent.

        A customer can have several concurrent sessions. Without the reservation,
        another session could reuse the nonce.
        """
        self._sends_in_flight_by_hash[signed.tx_hash] += 1
        try:
            yield
        finally:
            self._sends_in_flight_by_hash[signed.tx_hash] -= 1
            if not self._sends_in_flight_by_hash[signed.tx_hash]:
                del self._sends_in_flight_by_hash[signed.tx_hash]

    def mark_transaction_sent(
        self, signed: SignedTransaction, node: int | None = None
    ) -> None:
        """Record that `node` accepted a transaction. Pass None if the transaction was
        sent but it is unknown whether any node accepted it.
        """
        nodes = self._accepting_nodes_by_hash.setdefault(signed.tx_hash, {})
        if node is not None:
            nodes[node] = time.monotonic()

    def mark_transaction_resolved(
        self, customer: int, signed: SignedTransaction
    ) -> str | None:
        """Record that a transaction is final or never will be.

        Only the last RESOLVED_TX_HISTORY_MAX such transactions are remembered. If
        this call evicts the oldest one, its hash is returned.
        """
        if self._unresolved_transactions[customer].pop(signed.nonce, None) is not None:
            self._resolved_tx_hashes.append(signed.tx_hash)
        if len(self._resolved_tx_hashes) <= RESOLVED_TX_HISTORY_MAX:
            return None
        oldest = self._resolved_tx_hashes.popleft()
        self._accepting_nodes_by_hash.pop(oldest, None)
        if (key := self._step_by_tx_hash.pop(oldest, None)) is not None:
            self._transaction_by_step.pop(key, None)
            self._presigned_by_step.pop(key, None)
        return oldest

    def transactions_to_resend(
        self, customer: int, before_nonce: int, node: int
    ) -> list[SignedTransaction]:
        """Return the customer's pending transactions below `before_nonce`, in nonce
        order, except those that `node` has recently accepted.
        """
        pending = self._unresolved_transactions[customer]
        earlier = [pending[nonce] for nonce in sorted(pending) if nonce < before_nonce]
        accepted_at_s = self._accepting_nodes_by_hash
        oldest_s = time.monotonic() - RESEND_AFTER_S
        return [
            tx
            for tx in earlier
            if accepted_at_s.get(tx.tx_hash, {}).get(node, -math.inf) < oldest_s
        ]

    def may_have_left_nonce_gap(self, session: Session, position: int) -> bool:
        """Return whether this step of the session sent a transaction without a receipt
        so far, although the same customer has since signed a later one.

        The earlier transaction may never have reached a node. The client therefore
        resends it with the later one, so that no nonce is missing.
        """
        signed = self._transaction_by_step.get((session.number, position))
        pending = self._unresolved_transactions[session.customer]
        return (
            signed is not None
            and signed.nonce in pending
            and any(nonce > signed.nonce for nonce in pending)
        )

    def _discard_unsent_transactions(self, customer: int) -> None:
        """Discard a customer's newest transactions if they certainly reached no node,
        so that their nonces can be reused.
        """
        pending = self._unresolved_transactions[customer]
        while last := pending.get(self._next_nonce[customer] - 1):
            if (
                last.tx_hash in self._accepting_nodes_by_hash
                or last.tx_hash in self._sends_in_flight_by_hash
            ):
                return
            del pending[last.nonce]
            # Forget the transaction, so that a retry of its step is signed with a new
            # nonce.
            self._transaction_by_step.pop(self._step_by_tx_hash.pop(last.tx_hash), None)
            self._next_nonce[customer] = last.nonce

    def _sign(
        self, customer: int, nonce: int, call: UnsignedTransaction
    ) -> SignedTransaction:
        began_ns = time.thread_time_ns()
        signed = self.accounts[customer].sign(self._fees, nonce, call)
        self.signing_cpu_s += (time.thread_time_ns() - began_ns) / 1e9
        self.signed_transaction_count += 1
        return signed
