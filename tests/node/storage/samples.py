"""Sample blocks, records and bindings for storage tests. The blocks are
never executed.
"""

from dataclasses import replace

from chandlery.node.chain.block import (
    Block,
    Header,
    derive_prev_randao,
)
from chandlery.node.chain.validators import MessageCode, ValidatorSet
from chandlery.node.consensus.messages import Prepare, PreparedCertificate, Signed
from chandlery.node.consensus.safety import SafetyRecord
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.trie import EMPTY_TRIE_ROOT
from chandlery.node.primitives.types import (
    ZERO_ADDRESS,
    ZERO_HASH,
    Address,
    Hash32,
    Signature,
)
from chandlery.node.storage.safety_log import SafetyLogOwner

GENESIS_HASH = keccak256(b"genesis")
VALIDATORS = ValidatorSet.from_addresses(
    [Address(bytes([n]) * 20) for n in (1, 2, 3, 4)]
)
BINDING = SafetyLogOwner(b"identity-16bytes", VALIDATORS.addresses[0], GENESIS_HASH)

GENESIS = Header(
    parent_hash=ZERO_HASH,
    coinbase=ZERO_ADDRESS,
    state_root=keccak256(b"state"),
    transactions_root=EMPTY_TRIE_ROOT,
    receipts_root=EMPTY_TRIE_ROOT,
    logs_bloom=bytes(256),
    number=0,
    gas_limit=30_000_000,
    gas_used=0,
    timestamp=1_700_000_000,
    extra_data=VALIDATORS.digest,
    prev_randao=keccak256(b"configuration"),
    base_fee_per_gas=0,
)


def child_of(parent: Header, **changes: object) -> Header:
    """Return a child header of `parent`, with `changes` applied."""
    number = parent.number + 1
    fields = {
        "parent_hash": parent.digest,
        "number": number,
        "coinbase": VALIDATORS.addresses[number % 4],
        "prev_randao": derive_prev_randao(parent.digest, number),
        **changes,
    }
    return replace(parent, **fields)  # type: ignore[arg-type]


def final_after(parent: Header, transactions: tuple[bytes, ...] = ()) -> FinalBlock:
    """Return a block with these raw transactions and a dummy certificate."""
    bloom = keccak256(b"".join(transactions)) * 8
    block = Block(child_of(parent, logs_bloom=bloom), transactions)
    return FinalBlock(
        block=block,
        encoded_block=block.encode(),
        certificate=b"certificate of " + block.digest,
        receipts=tuple(b"receipt of " + raw for raw in transactions),
        transaction_hashes=tuple(block.transaction_hashes()),
        validators=VALIDATORS,
    )


def finals(count: int, each: int = 2) -> list[FinalBlock]:
    """Return blocks 1 to `count`, with `each` distinct transactions per block."""
    made: list[FinalBlock] = []
    parent = GENESIS
    for height in range(1, count + 1):
        raws = tuple(b"\x02%d/%d" % (height, position) for position in range(each))
        made.append(final_after(parent, raws))
        parent = made[-1].header
    return made


def record(
    height: int, round_: int, code: MessageCode, digest: Hash32 | None = None
) -> SafetyRecord:
    """Return a safety record without a prepared certificate."""
    return SafetyRecord(height, round_, code, digest, None)


def prepared_record(height: int, round_: int) -> SafetyRecord:
    """Return the safety record of a COMMIT, with its certificate."""
    digest = keccak256(b"block %d" % height)
    prepares = tuple(
        Signed(Prepare(height, round_, digest), author, Signature(bytes(65)))
        for author in VALIDATORS.addresses[:3]
    )
    certificate = PreparedCertificate(height, round_, digest, prepares)
    return SafetyRecord(height, round_, MessageCode.COMMIT, digest, certificate)
