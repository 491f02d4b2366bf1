"""Creates and verifies proofs of block finality, transaction receipts and shop orders.

A verifier needs only the genesis file.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from chandlery.common.ethereum import rlp
from chandlery.common.ethereum.rlp import RlpError
from chandlery.node.chain.block import Block, Header, Log, Receipt, decode_receipt
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.validators import (
    CertificateError,
    ChainRestartRecord,
    CommitCertificate,
    Secp256k1Verifier,
    SigningDomain,
    ValidatorSet,
    find_validators_for_block,
    reconstruct_chain_restart,
    validate_certificate,
    validators_after_chain_restart,
)
from chandlery.node.primitives import trie
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address, hex_data


class ProofInvalid(ValueError):
    """The proof is invalid. The message names the faulty part and the reason."""


class UntrustedChainRestart(ProofInvalid):
    """The proof depends on a chain restart that the user has not chosen to trust.

    After too many validator keys are lost, the remaining validators can restart the
    chain. They are fewer than a quorum, so their signatures cannot prove that the
    restart is legitimate.
    """

    def __init__(self, record: ChainRestartRecord) -> None:
        remaining = len(record.validators)
        lost = len(record.lost)
        super().__init__(
            f"after block {record.height} this chain was continued by {remaining} of "
            f"{remaining + lost} validators, fewer than a quorum, so later blocks "
            "are not proven. Ask its operators whether the other keys are "
            "permanently lost. If they confirm the same record hash, accept it with "
            "--continued "
            f"0x{record.digest.hex()}"
        )


@dataclass(frozen=True, slots=True)
class CertifiedHeader:
    """A header with its commit certificate, which has not been verified yet."""

    header: Header
    certificate: CommitCertificate

    @classmethod
    def decode(cls, block: bytes, certificate: bytes) -> CertifiedHeader:
        """Decode a whole block's header, and its certificate. Raises RlpError."""
        return cls(Block.decode(block).header, CommitCertificate.decode(certificate))


@dataclass(frozen=True, slots=True)
class ValidatorSetChange:
    """A block after which the validator set changes, and the new set."""

    certified_header: CertifiedHeader
    validators: tuple[Address, ...]


def verify_finality(
    block: CertifiedHeader, changes: Iterable[ValidatorSetChange], genesis: Genesis
) -> ValidatorSet:
    """Verify that a block is final, and return the validator set that signed it.

    The proof consists of the header, its commit certificate, and every block at which
    the validator set changed since genesis, each with its certificate and the new
    members. No other blocks are needed. Raises ProofInvalid.

    After keys are lost, fewer validators than a quorum may restart the chain (see
    `node.chain.validators.ChainRestartRecord`). No signatures can prove that change of
    validators. It is accepted only if its record is in the genesis file or the user has
    listed the record's hash as trusted.

    The proof assumes that more than two thirds of each validator set stay honest, even
    after they leave it. If former validators sell their keys, the buyer can forge a
    history (a long-range attack). A node that follows the chain would notice the
    forgery, but this function cannot.
    """
    domain = SigningDomain(genesis.chain_id, genesis.digest)
    signers = genesis.validators
    height = 0
    for change in changes:
        header = change.certified_header.header
        label = f"the change of validators at block {header.number}"
        old_set = signers
        if header.number <= height:
            raise ProofInvalid(f"{label} does not follow the one before it")
        signers = find_validators_for_block(
            genesis.chain_restarts, height, header.number, signers
        )
        _verify_block(change.certified_header, signers, domain, label)
        signers = _verify_validator_set_change(change, old_set, genesis, label)
        height = header.number
    label = f"block {block.header.number}"
    if block.header.number <= height:
        raise ProofInvalid(f"{label} is not after the last change of validators")
    number = block.header.number
    signers = find_validators_for_block(genesis.chain_restarts, height, number, signers)
    _verify_block(block, signers, domain, label)
    return signers


def validator_set_changes(
    digest_after: Callable[[int], bytes], number: int
) -> list[int]:
    """Return the heights at which the validator set changed before block `number`, in
    ascending order. A proof of that block's finality needs these blocks.

    `digest_after(height)` returns the hash of the validator set that signs the block
    after `height`. The heights are found by binary search, so a change that was later
    undone may be omitted.
    """
    return list(search_validator_set_changes(digest_after, number))


def search_validator_set_changes(
    digest_after: Callable[[int], bytes], number: int
) -> Iterator[int]:
    """Yield the heights of `validator_set_changes` as they are found. If `digest_after`
    is untrusted, verify each change before taking the next, or the search may not end.
    """
    height = 0
    while digest_after(height) != digest_after(number - 1):
        current = digest_after(height)
        last_unchanged = height
        first_changed = number - 1
        while first_changed - last_unchanged > 1:
            middle = (last_unchanged + first_changed) // 2
            if digest_after(middle) == current:
                last_unchanged = middle
            else:
                first_changed = middle
        yield first_changed
        height = first_changed


def _verify_validator_set_change(
    change: ValidatorSetChange, old_set: ValidatorSet, genesis: Genesis, label: str
) -> ValidatorSet:
    try:
        new_set = ValidatorSet(change.validators)
    except ValueError as error:
        raise ProofInvalid(f"{label}: {error}") from error
    header = change.certified_header.header
    successor_set = validators_after_chain_restart(
        genesis.chain_restarts, header.number, header.digest
    )
    if new_set.digest != header.extra_data and new_set != successor_set:
        record = reconstruct_chain_restart(genesis.digest, header, old_set, new_set)
        if record is None:
            raise ProofInvalid(
                f"{label} names validators that do not match its header; if the chain "
                "was continued there, use the new genesis.json of the remaining "
                "validators"
            )
        if record.digest not in genesis.trusted_chain_restart_hashes:
            raise UntrustedChainRestart(record)
    if new_set == old_set:
        raise ProofInvalid(f"{label} changes nothing")
    return new_set


def _verify_block(
    block: CertifiedHeader, signers: ValidatorSet, domain: SigningDomain, label: str
) -> None:
    certificate = block.certificate
    if certificate.height != block.header.number:
        raise ProofInvalid(f"{label}: the certificate is for another height")
    if certificate.digest != block.header.digest:
        raise ProofInvalid(f"{label}: the certificate is for another block")
    try:
        validate_certificate(certificate, signers, domain, Secp256k1Verifier())
    except CertificateError as error:
        raise ProofInvalid(f"{label}: {error}") from error


def prove_receipt(receipts: Sequence[bytes], position: int) -> tuple[bytes, ...]:
    """Return the Merkle proof of the receipt at `position`: the encoded trie nodes on
    the path from the receipts root to that receipt.
    """
    nodes: dict[bytes, trie.TrieNode] = {}
    leaves = {_receipt_trie_key(i): receipt for i, receipt in enumerate(receipts)}
    root = trie.apply_changes(nodes.__getitem__, trie.EMPTY_TRIE_ROOT, leaves, nodes)
    return trie.build_merkle_proof(nodes.__getitem__, root, _receipt_trie_key(position))


def verify_receipt(header: Header, position: int, proof: Sequence[bytes]) -> Receipt:
    """Verify a Merkle proof and return the receipt at `position` in the block.

    The proof must contain exactly the nodes on the path, in order. Raises ProofInvalid.
    """
    label = f"block {header.number}, transaction {position}"
    nodes = {bytes(keccak256(encoded)): encoded for encoded in proof}
    visited_hashes: list[bytes] = []

    def load(digest: bytes) -> trie.TrieNode:
        visited_hashes.append(digest)
        return trie.split_encoded_node(nodes[digest])

    try:
        raw = trie.get_value(load, header.receipts_root, _receipt_trie_key(position))
        if not raw:
            raise ProofInvalid(
                f"{label}: the proof shows that there is no such receipt"
            )
        receipt = decode_receipt(raw)
    except KeyError as error:
        raise ProofInvalid(
            f"{label}: the proof has no node with the hash 0x{error.args[0].hex()}"
        ) from error
    except (rlp.RlpError, IndexError, ValueError) as error:
        if isinstance(error, ProofInvalid):
            raise
        raise ProofInvalid(f"{label}: the proof is malformed: {error}") from error
    if visited_hashes != [keccak256(encoded) for encoded in proof]:
        raise ProofInvalid(f"{label}: the proof has nodes that are not on the path")
    return receipt


def _receipt_trie_key(position: int) -> bytes:
    return rlp.encode(rlp.from_int(position))


ORDER_RECEIPT_FORMAT = "chandlery order receipt 1"
# A shop order has at most five transactions, each with one proof.
MAX_PROOFS_PER_ORDER = 32
MAX_VALIDATOR_SET_CHANGES = 1_024
MAX_PROOF_NODES = 16
ORDER_STATUSES = (
    "",
    "placed",
    "paid",
    "moulding",
    "shipped",
    "delivered",
    "cancelled",
    "refunded",
    "expired",
)

ORDER_PLACED_EVENT_SIGNATURE = (
    "OrderPlaced(uint256,address,bytes32,uint256,uint256,uint256,uint256,uint256,"
    "uint256,uint256)"
)
ORDER_STATUS_EVENT_SIGNATURE = "OrderMoved(uint256,uint256,address,uint256)"
ORDER_PLACED_FIELDS = (
    "shape",
    "size",
    "scent",
    "quantity",
    "total",
    "catalogue_version",
    "deadline",
)
_ORDER_PLACED_EVENT_TOPIC = keccak256(ORDER_PLACED_EVENT_SIGNATURE.encode())
_ORDER_STATUS_EVENT_TOPIC = keccak256(ORDER_STATUS_EVENT_SIGNATURE.encode())
_ORDER_RECEIPT_METADATA_KEYS = (
    "format",
    "chain_id",
    "genesis_hash",
    "shop",
    "order_id",
)
_TRANSACTION_PROOF_KEYS = (
    "header",
    "certificate",
    "changes",
    "transactionIndex",
    "proof",
)


@dataclass(frozen=True, slots=True)
class ProvenOrder:
    """The content of a verified receipt for a shop order.

    `events` are the order's events, oldest first. `signer_and_validator_counts`
    describes the block of the latest event as (number of validators that signed it,
    total number of validators).
    """

    shop_address: Address
    order_id: int
    events: tuple[dict[str, Any], ...]
    signer_and_validator_counts: tuple[int, int]


def verify_order_receipt(document: Any, genesis: Genesis) -> ProvenOrder:
    """Verify the receipt for a shop order offline, against a trusted genesis file.
    Raises ProofInvalid.

    The receipt is a JSON document with human-readable `events`, and one entry in
    `proofs` for each transaction that changed the order. An entry holds the block
    header, the commit certificate, the validator set changes since genesis, and a
    Merkle proof of the transaction's receipt. The human-readable fields are recomputed
    from the proofs and compared, so any edit is detected.

    The receipt proves that its events happened, but not that they are the latest. For
    example, a receipt from before a cancellation stays valid.

    This module has its own copy of the shop contract's event signatures. A test checks
    that they match the contract.
    """
    receipt = _require_fields(
        document, (*_ORDER_RECEIPT_METADATA_KEYS, "events", "proofs"), "the receipt"
    )
    if receipt["format"] != ORDER_RECEIPT_FORMAT:
        raise ProofInvalid(f"format: expected '{ORDER_RECEIPT_FORMAT}'")
    if type(receipt["chain_id"]) is not int or receipt["chain_id"] != genesis.chain_id:
        raise ProofInvalid(f"chain_id: the trusted chain is {genesis.chain_id}")
    if _parse_hex(receipt["genesis_hash"], "genesis_hash") != genesis.digest:
        raise ProofInvalid("genesis_hash: does not match the trusted genesis file")
    shop = Address(_parse_hex(receipt["shop"], "shop", 20))
    order_id = receipt["order_id"]
    if type(order_id) is not int or not 0 < order_id < 1 << 64:
        raise ProofInvalid("order_id: expected a positive whole number")
    events: list[dict[str, Any]] = []
    last_position = (0, -1)
    signer_counts = (0, 0)
    for proof in _require_list(receipt["proofs"], "proofs", MAX_PROOFS_PER_ORDER):
        proven_events, position, signer_counts = _verify_order_transaction_proof(
            proof, (shop, order_id), genesis
        )
        if position <= last_position:
            raise ProofInvalid("proofs: not in the order of the chain")
        last_position = position
        events += proven_events
    _check_order_placed_first_and_once(events, order_id)
    if receipt["events"] != events:
        raise ProofInvalid(
            f"events: {_describe_event_mismatch(receipt['events'], events)}"
        )
    return ProvenOrder(shop, order_id, tuple(events), signer_counts)


def decode_order_event(log: Log, header: Header) -> dict[str, Any] | None:
    """Decode a shop contract's OrderPlaced or OrderMoved log into the JSON form that
    order receipts use. Return None for any other log.
    """
    block_fields = {"block": header.number, "time": header.timestamp}
    data_words = [
        int.from_bytes(log.data[i : i + 32], "big")
        for i in _word_offsets_in_log_data(log)
    ]
    if log.topics[0] == _ORDER_PLACED_EVENT_TOPIC and (
        len(log.topics),
        len(data_words),
    ) == (
        4,
        7,
    ):
        data_fields: dict[str, Any] = dict(
            zip(ORDER_PLACED_FIELDS, data_words, strict=True)
        )
        data_fields["total"] = str(data_fields["total"])
        parties = {
            "buyer": hex_data(log.topics[2][12:]),
            "reference": hex_data(log.topics[3]),
        }
        return {"event": "OrderPlaced", **block_fields, **parties, **data_fields}
    if log.topics[0] == _ORDER_STATUS_EVENT_TOPIC and (
        len(log.topics),
        len(data_words),
    ) == (
        4,
        1,
    ):
        status = int.from_bytes(log.topics[2], "big")
        if not 0 < status < len(ORDER_STATUSES):
            return None
        status_fields = {
            "status": ORDER_STATUSES[status],
            "actor": hex_data(log.topics[3][12:]),
        }
        return {
            "event": "OrderMoved",
            **block_fields,
            **status_fields,
            "deadline": data_words[0],
        }
    return None


def _verify_order_transaction_proof(
    raw: Any, order_key: tuple[Address, int], genesis: Genesis
) -> tuple[list[dict[str, Any]], tuple[int, int], tuple[int, int]]:
    """Verify the proof of one transaction in an order receipt.

    Return three values: the order's events in that transaction, the pair (block number,
    transaction index), and the pair (number of validators that signed the block, total
    number of validators).
    """
    fields = _require_fields(raw, _TRANSACTION_PROOF_KEYS, "a proof")
    block = _parse_certified_header(fields)
    changes = [
        _parse_validator_set_change(c)
        for c in _require_list(fields["changes"], "changes", MAX_VALIDATOR_SET_CHANGES)
    ]
    signers = verify_finality(block, changes, genesis)
    position = _parse_transaction_index(fields["transactionIndex"])
    nodes = [
        _parse_hex(n, "proof")
        for n in _require_list(fields["proof"], "proof", MAX_PROOF_NODES)
    ]
    receipt = verify_receipt(block.header, position, nodes)
    shop, order_id = order_key
    topic = order_id.to_bytes(32, "big")
    logs = [
        log
        for log in receipt.logs
        if log.address == shop and len(log.topics) > 1 and log.topics[1] == topic
    ]
    decoded_events = [decode_order_event(log, block.header) for log in logs]
    events = [event for event in decoded_events if event is not None]
    number = block.header.number
    if not events:
        raise ProofInvalid(
            f"block {number}, transaction {position}: the contract {hex_data(shop)} "
            f"emitted no event for order {order_id}"
        )
    signer_counts = (len(block.certificate.seals), len(signers))
    return events, (number, position), signer_counts


def _check_order_placed_first_and_once(
    events: list[dict[str, Any]], order_id: int
) -> None:
    kinds = [event["event"] for event in events]
    if kinds[:1] != ["OrderPlaced"]:
        raise ProofInvalid(f"proofs: none shows that order {order_id} was placed")
    if kinds.count("OrderPlaced") > 1:
        raise ProofInvalid(f"proofs: order {order_id} is placed more than once")


def _parse_certified_header(fields: Mapping[str, Any]) -> CertifiedHeader:
    try:
        header = Header.decode(_parse_hex(fields["header"], "header"))
        certificate = CommitCertificate.decode(
            _parse_hex(fields["certificate"], "certificate")
        )
    except (RlpError, ValueError) as error:
        raise ProofInvalid(f"a header or certificate is malformed: {error}") from error
    return CertifiedHeader(header, certificate)


def _parse_validator_set_change(raw: Any) -> ValidatorSetChange:
    fields = _require_fields(raw, ("header", "certificate", "validators"), "a change")
    raw_members = _require_list(
        fields["validators"], "validators", MAX_VALIDATOR_SET_CHANGES
    )
    members = tuple(Address(_parse_hex(text, "validators", 20)) for text in raw_members)
    return ValidatorSetChange(_parse_certified_header(fields), members)


def _parse_transaction_index(text: Any) -> int:
    if isinstance(text, str) and text.startswith("0x") and len(text) < 10:
        try:
            position = int(text, 16)
        except ValueError:
            position = -1
        if hex(position) == text:
            return position
    raise ProofInvalid("transactionIndex: expected a number such as 0x0")


def _require_fields(raw: Any, names: tuple[str, ...], label: str) -> Mapping[str, Any]:
    if not isinstance(raw, dict):
        raise ProofInvalid(f"{label} is not a JSON object")
    for name in names:
        if name not in raw:
            raise ProofInvalid(f"{label} lacks '{name}'")
    for name in raw:
        if name not in names:
            raise ProofInvalid(f"{label} has an unknown field '{str(name)[:40]}'")
    return raw


def _require_list(raw: Any, name: str, max_items: int) -> list[Any]:
    if not isinstance(raw, list) or len(raw) > max_items:
        raise ProofInvalid(f"{name}: expected a list of at most {max_items}")
    return raw


def _parse_hex(text: Any, name: str, length: int | None = None) -> bytes:
    """Parse a hex string. Only lower case is accepted, so that each value has exactly
    one valid spelling.
    """
    if not isinstance(text, str) or not text.startswith("0x"):
        raise ProofInvalid(f"{name}: expected bytes as 0x and lower-case digits")
    try:
        raw = bytes.fromhex(text[2:])
    except ValueError:
        raise ProofInvalid(f"{name}: not hexadecimal digits") from None
    if hex_data(raw) != text or (length is not None and len(raw) != length):
        raise ProofInvalid(f"{name}: not {length or 'a whole number of'} bytes")
    return raw


def _describe_event_mismatch(claimed: Any, proven: list[dict[str, Any]]) -> str:
    if not isinstance(claimed, list) or len(claimed) != len(proven):
        return (
            f"the proofs show {len(proven)} events, but the receipt lists different "
            "ones"
        )
    for claimed_item, proven_item in zip(claimed, proven, strict=True):
        claimed_item = claimed_item if isinstance(claimed_item, dict) else {}
        for name in proven_item:
            if claimed_item.get(name) != proven_item[name]:
                return f"'{name}' is {proven_item[name]!r} according to the proofs"
    return "they contain more than the proofs show"


def _word_offsets_in_log_data(log: Log) -> range:
    return range(0, len(log.data), 32) if len(log.data) % 32 == 0 else range(0)
