"""Fetches blocks from untrusted nodes and verifies them, starting from the genesis.

A header is accepted if a quorum of its height's validators signed it. The validator set
is tracked from genesis through every change (`node.chain.proofs.verify_finality`).
Transactions and receipts must match the roots in the header.
"""

import threading
from collections import OrderedDict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from statistics import median_low
from typing import Any, TypeVar

from chandlery.node.chain.block import Block, Header, Log, Receipt, encode_receipt
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.proofs import (
    CertifiedHeader,
    NotAccepted,
    ProofInvalid,
    SetChange,
    set_changes,
    verify_finality,
)
from chandlery.node.chain.validators import (
    CertificateError,
    CommitCertificate,
    Secp256k1Verifier,
    SigningDomain,
    ValidatorSet,
    digest_of,
    validate_certificate,
)
from chandlery.node.devchain.fork_client import Question
from chandlery.node.execution.dev import RemoteFailed
from chandlery.node.gateway.nodes import Ask, Nodes, log
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.trie import EMPTY_TRIE_ROOT, list_root
from chandlery.node.primitives.types import Address, Hash32

K = TypeVar("K")
V = TypeVar("V")

TRANSACTION_GAS = 21_000
"""The gas that the cheapest transaction uses."""
KEPT = 1_024
"""Maximum number of entries in each cache of headers, blocks and receipts."""
FIELDS = {
    "parentHash": "parent_hash",
    "sha3Uncles": "ommers_hash",
    "miner": "coinbase",
    "stateRoot": "state_root",
    "transactionsRoot": "transactions_root",
    "receiptsRoot": "receipts_root",
    "logsBloom": "logs_bloom",
    "extraData": "extra_data",
    "mixHash": "prev_randao",
    "nonce": "nonce",
    "withdrawalsRoot": "withdrawals_root",
    "parentBeaconBlockRoot": "parent_beacon_block_root",
    "requestsHash": "requests_hash",
}
NUMBERS = {
    "difficulty": "difficulty",
    "number": "number",
    "gasLimit": "gas_limit",
    "gasUsed": "gas_used",
    "timestamp": "timestamp",
    "baseFeePerGas": "base_fee_per_gas",
    "blobGasUsed": "blob_gas_used",
    "excessBlobGas": "excess_blob_gas",
}


class Recent(OrderedDict[K, V]):
    """A cache that holds only the most recently added entries, at most KEPT of them."""

    def keep(self, key: K, value: V) -> V:
        """Store and return `value`, evicting the oldest entry at the limit."""
        self[key] = value
        if len(self) > KEPT:
            self.popitem(last=False)
        return value


class ProvenChain:
    """The verified part of the chain, extended on demand.

    Methods block on network I/O unless they state otherwise.
    """

    def __init__(self, genesis: Genesis, nodes: Nodes) -> None:
        self.genesis = genesis
        self.nodes = nodes
        self.head = genesis.header
        self.unaccepted = ""
        """An error message about an unaccepted chain restart, or "" if there is none.

        A chain can be restarted without the signatures of a validator quorum. The
        gateway follows such a restart only if the user has accepted it.
        """
        self.reported_height = 0
        """The median of the nodes' unverified heights. A minority cannot inflate it."""
        self.why_behind = ""
        """Why the block at `reported_height` cannot be verified, or "" if it can."""
        self._turn = threading.Lock()
        self._domain = SigningDomain(genesis.chain_id, genesis.digest)
        self._spans: list[tuple[int, ValidatorSet]] = [(0, genesis.validators)]
        """The history of the validator set, as (height, validators) pairs. A pair means
        that these validators sign the blocks after that height, up to the height of the
        next pair.
        """
        self.headers = Recent[int, Header]({0: genesis.header})
        self.numbers = Recent[Hash32, int]({genesis.digest: 0})
        self.blocks = Recent[int, Block]({0: Block(genesis.header, ())})
        self.receipts = Recent[int, tuple[bytes, ...]]({0: ()})
        self.certificates = Recent[int, bytes]()

    def follow(self) -> bool:
        """Ask all nodes for their latest block, and verify the highest one that has a
        valid proof. Return whether the head advanced.

        Asking all nodes prevents a stalled or dishonest node from hiding new blocks.
        """
        before = self.head.number
        questions: list[Question] = [("eth_blockNumber", [])]
        told = [_height(found[0]) for found in self.nodes.each(questions)]
        unaccepted = failure = ""
        for number in sorted(set(told) - {0}, reverse=True):
            if number <= self.head.number:
                # This node's latest block is not beyond the verified head. Clear any
                # error about an unaccepted chain restart.
                unaccepted = ""
                break
            try:
                self.header(number)
                unaccepted = ""
            except RemoteFailed as error:  # No node has a valid proof for this height.
                failure = str(error)
                if isinstance(error.__cause__, NotAccepted):
                    unaccepted = str(error)
        if unaccepted not in ("", self.unaccepted):
            log.error(unaccepted)
        self.unaccepted = unaccepted
        if told:
            self._note_lag(median_low(told), failure)
        return self.head.number > before

    def _note_lag(self, reported_height: int, failure: str) -> None:
        reason = ""
        if reported_height > self.head.number:
            reason = (
                f"the nodes report block {reported_height}, but no block after "
                f"{self.head.number} can be verified: {failure}"
            )
        if reason and not self.why_behind and not self.unaccepted:
            log.warning(reason)
        self.reported_height, self.why_behind = reported_height, reason

    def preimage(self, digest: Hash32) -> bytes | None:
        """Return the value with this hash, or None if no node supplies it."""
        question: Question = ("chandlery_getPreimage", ["0x" + digest.hex()])
        for [found] in self.nodes.each([question]):
            with suppress(ValueError):  # Another node may have the value.
                if keccak256(value := bytes_of(found)) == digest:
                    return value
        return None

    def is_shown(self) -> bool:
        """Return whether any node has this chain's genesis block."""
        question: Question = ("eth_getBlockByNumber", ["0x0", False])
        wanted = "0x" + self.genesis.digest.hex()
        told = [found[0] for found in self.nodes.each([question])]
        return any(isinstance(b, Mapping) and b.get("hash") == wanted for b in told)

    def header(self, number: int) -> Header:
        """Return the verified header at `number`. Raises RemoteFailed."""
        known = self.headers.get(number) if number else self.genesis.header
        if known is not None:
            return known
        return self._learn(*self.nodes.first(partial(self._certified, number)))

    def _learn(self, header: Header, certificate: CommitCertificate) -> Header:
        number = header.number
        self.certificates.keep(number, certificate.encode())
        self.numbers.keep(header.digest, number)
        with self._turn:
            if number > self.head.number:
                # Advance the head immediately. A client may be about to get a receipt
                # from this block, and its later reads must not return an older state.
                self.head = header
        return self.headers.keep(number, header)

    def signers(self, number: int) -> ValidatorSet:
        """Return the validators that sign block `number`, according to the validator
        set changes verified so far. This method does no network I/O.
        """
        return [members for above, members in self._spans if above < max(1, number)][-1]

    def _certified(self, number: int, ask: Ask) -> tuple[Header, CommitCertificate]:
        header, certificate = _read(number, ask(_questions(number)))
        self._check_signers(header, certificate, ask)
        return header, certificate

    def _check_signers(
        self, header: Header, certificate: CommitCertificate, ask: Ask
    ) -> None:
        try:
            verifier = Secp256k1Verifier()
            signers = self.signers(header.number)
            validate_certificate(certificate, signers, self._domain, verifier)
        except CertificateError:
            self._learn_signers(CertifiedHeader(header, certificate), ask)

    def _learn_signers(self, block: CertifiedHeader, ask: Ask) -> None:
        """Fetch and verify the changes to the validator set up to `block`.

        `ask` sends requests to the node that supplied the block. Raises ProofInvalid.
        """

        def digest_after(height: int) -> bytes:
            if not height:
                return self.genesis.header.extra_data
            [found] = ask([("qbft_getValidatorsByBlockNumber", [hex(height)])])
            return digest_of(Address(bytes_of(member)) for member in found)

        changes = []
        for height in set_changes(digest_after, block.header.number):
            members = ("qbft_getValidatorsByBlockNumber", [hex(height)])
            changes.append(_change(height, ask([*_questions(height), members])))
        verify_finality(block, changes, self.genesis)
        later = [(c.block.header.number, ValidatorSet(c.validators)) for c in changes]
        self._spans = [(0, self.genesis.validators), *later]

    def block(self, number: int) -> Block:
        """Return the verified block with its transactions. Raises RemoteFailed."""
        known = self.blocks.get(number)
        if known is not None:
            return known
        header = self.header(number)
        if header.transactions_root == EMPTY_TRIE_ROOT:
            return self.blocks.keep(number, Block(header, ()))

        def prove(ask: Ask) -> Block:
            at = hex(number)
            [told] = ask([("eth_getBlockTransactionCountByNumber", [at])])
            if not 0 < (count := int(told, 16)) <= header.gas_used // TRANSACTION_GAS:
                raise ProofInvalid(f"block {number} cannot have {count} transactions")
            return _whole(header, ask(_raw_questions(number, count)))

        return self.blocks.keep(number, self.nodes.first(prove))

    def receipts_of(self, number: int) -> tuple[bytes, ...]:
        """Return a block's verified, RLP-encoded receipts. Raises RemoteFailed."""
        known = self.receipts.get(number)
        if known is not None:
            return known
        header = self.header(number)
        if header.receipts_root == EMPTY_TRIE_ROOT:
            return self.receipts.keep(number, ())

        question = ("eth_getBlockReceipts", [hex(number)])
        found = self.nodes.ask([question], lambda told: _receipts(header, told[0]))
        return self.receipts.keep(number, found)

    def certificate(self, number: int) -> bytes:
        """Return a non-genesis block's encoded certificate. Raises RemoteFailed."""
        if number not in self.certificates:
            self.headers.pop(number, None)
            self.header(number)
        return self.certificates[number]

    def read_ahead(self, numbers: Sequence[int]) -> None:
        """Prefetch the given blocks and their receipts in two round trips.

        This speeds up clients that read consecutive blocks. Raises RemoteFailed.
        """
        for block, receipts in self.nodes.first(partial(self._read_all, numbers)):
            self.blocks.keep(block.header.number, block)
            self.receipts.keep(block.header.number, receipts)

    def _read_all(
        self, numbers: Sequence[int], ask: Ask
    ) -> list[tuple[Block, tuple[bytes, ...]]]:
        questions: list[Question] = []
        for number in numbers:
            questions += _questions(number)
            questions.append(("eth_getBlockReceipts", [hex(number)]))
        told = iter(ask(questions))
        headers, receipts, wanted = [], [], list[Question]()
        for number in numbers:
            header, certificate = _read(number, (next(told), next(told)))
            self._check_signers(header, certificate, ask)
            headers.append(self._learn(header, certificate))
            receipts.append(_receipts(header, next(told)))
            wanted += _raw_questions(number, len(receipts[-1]))
        raws = iter(ask(wanted) if wanted else ())
        return [
            (_whole(header, list(islice(raws, len(found)))), found)
            for header, found in zip(headers, receipts, strict=True)
        ]

    def place_of(self, transaction: Hash32) -> tuple[int, int] | None:
        """Return a transaction's verified block number and index in that block.

        Return None if no node supplies a valid proof of inclusion. The transaction may
        still be in a block, because nodes can withhold the proof.
        """
        question: Question = ("eth_getTransactionReceipt", ["0x" + transaction.hex()])
        for found in self.nodes.each([question]):
            if not isinstance(found[0], Mapping):
                continue
            try:
                number = int(found[0]["blockNumber"], 16)
                position = int(found[0]["transactionIndex"], 16)
                if self.block(number).transaction_hashes()[position] == transaction:
                    return number, position
            except (RemoteFailed, LookupError, ValueError, TypeError):
                continue  # Another node may have the correct answer.
        return None

    def number_of(self, digest: Hash32) -> int | None:
        """Return the number of the block with this hash, or None if no node has it."""
        known = self.numbers.get(digest)
        if known is not None:
            return known
        question: Question = ("eth_getBlockByHash", ["0x" + digest.hex(), False])
        for found in self.nodes.each([question]):
            if isinstance(found[0], Mapping):
                number = _height(found[0].get("number"))
                with suppress(RemoteFailed):
                    if self.header(number).digest == digest:
                        return number
        return None


def _height(text: Any) -> int:
    """Parse a hex block number from a node; return 0 if it is malformed."""
    try:
        return int(text, 16)
    except (TypeError, ValueError):
        return 0


def _questions(number: int) -> list[Question]:
    at = hex(number)
    return [("eth_getBlockByNumber", [at, False]), ("qbft_getCommitCertificate", [at])]


def _raw_questions(number: int, count: int) -> list[Question]:
    method = "eth_getRawTransactionByBlockNumberAndIndex"
    return [(method, [hex(number), hex(place)]) for place in range(count)]


def _whole(header: Header, answers: Sequence[Any]) -> Block:
    raws = tuple(map(bytes_of, answers))
    if list_root(raws) != header.transactions_root:
        raise ProofInvalid(
            f"the transactions of block {header.number} do not match its header"
        )
    return Block(header, raws)


def _receipts(header: Header, rows: Sequence[Any]) -> tuple[bytes, ...]:
    raws = tuple(encode_receipt(_receipt(row)) for row in rows)
    if list_root(raws) != header.receipts_root:
        raise ProofInvalid(
            f"the receipts of block {header.number} do not match its header"
        )
    return raws


def _read(number: int, answers: Sequence[Any]) -> tuple[Header, CommitCertificate]:
    header = header_of(answers[0])
    if header.number != number:
        raise ProofInvalid(f"block {header.number} is not block {number}")
    certificate = CommitCertificate.decode(bytes_of(answers[1]["raw"]))
    if (certificate.height, certificate.digest) != (header.number, header.digest):
        raise ProofInvalid(f"the certificate is not for block {header.number}")
    return header, certificate


def _change(height: int, answers: list[Any]) -> SetChange:
    members = tuple(Address(bytes_of(member)) for member in answers[2])
    return SetChange(CertifiedHeader(*_read(height, answers)), members)


def header_of(block: Mapping[str, Any]) -> Header:
    """Build a header from a JSON-RPC block, computing its hash locally.

    Raises KeyError or ValueError.
    """
    fields: dict[str, Any] = {
        ours: bytes_of(block[name]) for name, ours in FIELDS.items()
    }
    fields |= {ours: int(block[name], 16) for name, ours in NUMBERS.items()}
    return Header(**fields)


def _receipt(row: Mapping[str, Any]) -> Receipt:
    return Receipt(
        type=int(row["type"], 16),
        succeeded=int(row["status"], 16) == 1,
        cumulative_gas=int(row["cumulativeGasUsed"], 16),
        bloom=bytes_of(row["logsBloom"]),
        logs=tuple(
            Log(
                Address(bytes_of(log["address"])),
                tuple(Hash32(bytes_of(topic)) for topic in log["topics"]),
                bytes_of(log["data"]),
            )
            for log in row["logs"]
        ),
    )


def bytes_of(text: str) -> bytes:
    """Parse a JSON-RPC DATA string. Raises ValueError, also for a non-string."""
    if not isinstance(text, str):
        raise ValueError("expected a hex string")
    return bytes.fromhex(text.removeprefix("0x"))
