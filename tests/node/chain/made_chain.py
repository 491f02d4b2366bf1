"""A small certified chain with known keys, chosen receipts and validator changes.

It implements the backend of `ProofMethods`, so tests can build proofs with the node's
code without running a node.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TypeVar

from chandlery.node.chain.block import (
    Block,
    Header,
    Log,
    Receipt,
    derive_prev_randao,
    encode_receipt,
)
from chandlery.node.chain.genesis import make_genesis
from chandlery.node.chain.proofs import (
    ORDER_PLACED_EVENT_SIGNATURE,
    ORDER_STATUS_EVENT_SIGNATURE,
)
from chandlery.node.chain.validators import (
    CommitCertificate,
    MessageCode,
    SigningDomain,
    ValidatorSet,
    commit_payload,
)
from chandlery.node.driver.heads import BlockAndReceipts
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.trie import ordered_trie_root
from chandlery.node.primitives.types import Address, Hash32
from tests.node.execution.local_chain import PRAGUE

T = TypeVar("T")
SHOP = Address(b"\x5e" * 20)
BUYER = Address(b"\xb1" * 20)
KEYS = [PrivateKey(bytes([number]) * 32) for number in range(1, 8)]
FIRST, SECOND = KEYS[:4], KEYS[3:]
RECORD = "0x5ed3e1c2057f9051bf0f8b0f8e5c8e2f7994fae09480279ae3eb55f06035fd0c"
"""The record of `continued_chain`, shared by the Python and JavaScript tests."""


def placed_log(order_id: int, quantity: int = 2) -> Log:
    words = (1, 2, 3, quantity, quantity * 10**16, 1, 1_900_000_000)
    topics = (
        keccak256(ORDER_PLACED_EVENT_SIGNATURE.encode()),
        Hash32(order_id.to_bytes(32, "big")),
        Hash32(bytes(12) + BUYER),
        Hash32(b"\x77" * 32),
    )
    return Log(SHOP, topics, b"".join(word.to_bytes(32, "big") for word in words))


def moved_log(order_id: int, status: int) -> Log:
    topics = (
        keccak256(ORDER_STATUS_EVENT_SIGNATURE.encode()),
        Hash32(order_id.to_bytes(32, "big")),
        Hash32(status.to_bytes(32, "big")),
        Hash32(bytes(12) + BUYER),
    )
    return Log(SHOP, topics, (1_900_000_000 + status).to_bytes(32, "big"))


def receipt_of(*logs: Log, succeeded: bool = True) -> bytes:
    return encode_receipt(Receipt(2, succeeded, 21_000, bytes(256), logs))


class MadeChain:
    """A chain built one block at a time. Any block may change the validator set."""

    def __init__(self, keys: Sequence[PrivateKey] = FIRST, **consensus: int) -> None:
        self.genesis = make_genesis(
            chain_id=7_101,
            validators=[key.address for key in keys],
            balances={BUYER: 10**18},
            consensus=replace(PRAGUE, **consensus),
            timestamp=1_700_000_000,
        )
        self._keys = list(keys)
        self._headers: list[Header] = [self.genesis.header]
        self._sets = [self.genesis.validators]
        self._receipts: list[tuple[bytes, ...]] = [()]
        self._certificates: list[bytes | None] = [None]

    def add(
        self, *receipts: bytes, next_keys: Sequence[PrivateKey] | None = None
    ) -> int:
        """Append a block with these receipts and return its height."""
        signers = self._keys
        if next_keys is not None:
            self._keys = list(next_keys)
        after = ValidatorSet.from_addresses([key.address for key in self._keys])
        parent = self._headers[-1]
        header = replace(
            parent,
            parent_hash=parent.digest,
            number=parent.number + 1,
            timestamp=parent.timestamp + 1,
            receipts_root=ordered_trie_root(receipts),
            extra_data=after.digest,
            prev_randao=derive_prev_randao(parent.digest, parent.number + 1),
        )
        self._headers.append(header)
        self._sets.append(after)
        self._receipts.append(receipts)
        self._certificates.append(self.certify(header, signers).encode())
        return header.number

    def go_on_with(self, left: Sequence[PrivateKey]) -> None:
        """Sign later blocks with these keys, whichever set the newest header names."""
        self._keys = list(left)
        self._sets[-1] = ValidatorSet.from_addresses([key.address for key in left])

    def certify(
        self, header: Header, signers: Sequence[PrivateKey]
    ) -> CommitCertificate:
        """Return a certificate for the header, signed by a quorum."""
        domain = SigningDomain(self.genesis.chain_id, self.genesis.digest)
        payload = commit_payload(header.number, 0, header.digest)
        digest = domain.hash_to_sign(MessageCode.COMMIT, payload)
        enough = signers[: -(-2 * len(signers) // 3)]
        seals = tuple(key.sign(digest) for key in enough)
        return CommitCertificate(header.number, 0, header.digest, seals)

    def header(self, number: int) -> Header:
        return self._headers[number]

    # The backend interface of `ProofMethods`

    def locate(self, transaction_hash: Hash32) -> tuple[int, int]:
        """Return the height and position, which a fake transaction hash encodes."""
        number = int.from_bytes(transaction_hash[:16], "big")
        return number, int.from_bytes(transaction_hash[16:], "big")

    def block(self, number: int) -> Block:
        return Block(self._headers[number], ())

    def receipts(self, number: int) -> tuple[bytes, ...]:
        return self._receipts[number]

    async def block_containing(
        self, transaction_hash: Hash32
    ) -> tuple[BlockAndReceipts, int]:
        number, position = self.locate(transaction_hash)
        whole = BlockAndReceipts(self.block(number), self.receipts(number))
        return whole, position

    def commit_certificate_at(self, number: int) -> bytes | None:
        return self._certificates[number]

    def validators(self, number: int) -> tuple[Address, ...]:
        return self._sets[number].addresses

    async def read(self, work: Callable[[], T]) -> T:
        return work()

    run_blocking = run_history_read = read


def continued_chain() -> MadeChain:
    """Return a chain with two blocks from four validators, then three blocks with an
    order each from the two that remain. Its record is RECORD.
    """
    chain = MadeChain()
    chain.add()
    chain.add()
    chain.go_on_with(FIRST[:2])
    for _ in range(3):
        chain.add(receipt_of(placed_log(7)))
    return chain


def hash_of(number: int, position: int) -> str:
    """Return the fake transaction hash that `locate` maps to this position."""
    return f"0x{number:032x}{position:032x}"
