"""Tests that finality proofs can be verified with the genesis file alone."""

import asyncio
import copy
import json
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chandlery.node.chain.block import decode_receipt
from chandlery.node.chain.proofs import (
    ORDER_PLACED_EVENT_SIGNATURE,
    ORDER_RECEIPT_FORMAT,
    ORDER_STATUS_EVENT_SIGNATURE,
    CertifiedHeader,
    ProofInvalid,
    ValidatorSetChange,
    decode_order_event,
    prove_receipt,
    validator_set_changes,
    verify_finality,
    verify_order_receipt,
    verify_receipt,
)
from chandlery.node.chain.validators import CommitCertificate, ValidatorSet
from chandlery.node.rpc.methods.chain import ProofMethods
from chandlery.shop_contract.artifact import load_artifact
from tests.node.chain.made_chain import (
    FIRST,
    KEYS,
    SECOND,
    SHOP,
    MadeChain,
    hash_of,
    moved_log,
    placed_log,
    receipt_of,
)


def certified(chain: MadeChain, number: int) -> CertifiedHeader:
    raw = chain.commit_certificate_at(number)
    assert raw is not None
    return CertifiedHeader(chain.header(number), CommitCertificate.decode(raw))


def change(chain: MadeChain, number: int) -> ValidatorSetChange:
    return ValidatorSetChange(certified(chain, number), chain.validators(number))


@pytest.fixture
def changing() -> MadeChain:
    """Return five blocks, with validator changes after blocks 2 and 4."""
    chain = MadeChain()
    chain.add()
    chain.add(next_keys=SECOND)
    chain.add()
    chain.add(next_keys=KEYS)
    chain.add()
    return chain


def test_block_signed_by_the_initial_validators_verifies_against_genesis_alone(
    changing: MadeChain,
) -> None:
    signers = verify_finality(certified(changing, 2), [], changing.genesis)
    assert signers == ValidatorSet.from_addresses([key.address for key in FIRST])


def test_finality_proof_follows_validator_set_changes(changing: MadeChain) -> None:
    changes = [change(changing, 2), change(changing, 4)]
    signers = verify_finality(certified(changing, 5), changes, changing.genesis)
    assert len(signers) == len(KEYS)


@pytest.mark.parametrize(
    ("numbers", "said"),
    [
        ([], "more seals than validators"),
        ([4], "not a validator"),
        ([4, 2], "not a validator"),
        ([2, 2], "does not follow"),
        ([2, 4, 5], "changes nothing"),
    ],
)
def test_proof_with_missing_or_reordered_validator_set_changes_is_rejected(
    changing: MadeChain, numbers: list[int], said: str
) -> None:
    changes = [change(changing, number) for number in numbers]
    with pytest.raises(ProofInvalid, match=said):
        verify_finality(certified(changing, 5), changes, changing.genesis)


def test_proof_listing_a_validator_set_change_at_the_proven_block_is_rejected(
    changing: MadeChain,
) -> None:
    with pytest.raises(ProofInvalid, match="not after the last change"):
        verify_finality(certified(changing, 2), [change(changing, 2)], changing.genesis)


def test_validator_set_change_that_does_not_match_its_block_header_is_rejected(
    changing: MadeChain,
) -> None:
    forged = ValidatorSetChange(certified(changing, 2), changing.validators(0))
    with pytest.raises(ProofInvalid, match="do not match its header"):
        verify_finality(certified(changing, 3), [forged], changing.genesis)


def test_finality_proof_without_quorum_is_rejected(changing: MadeChain) -> None:
    block = certified(changing, 1)
    seals = block.certificate.seals[:-1]
    few = CommitCertificate(1, 0, block.header.digest, seals)
    with pytest.raises(ProofInvalid, match="no quorum"):
        verify_finality(CertifiedHeader(block.header, few), [], changing.genesis)


def test_finality_proof_from_another_chain_is_rejected(changing: MadeChain) -> None:
    other = MadeChain(SECOND)
    with pytest.raises(ProofInvalid, match="not a validator"):
        verify_finality(certified(changing, 1), [], other.genesis)


@pytest.mark.parametrize("swapped", [(2, 1), (1, 2)])
def test_certificate_of_another_block_is_rejected(
    changing: MadeChain, swapped: tuple[int, int]
) -> None:
    header, certificate = swapped
    block = CertifiedHeader(
        changing.header(header), certified(changing, certificate).certificate
    )
    with pytest.raises(ProofInvalid, match="another height"):
        verify_finality(block, [], changing.genesis)


@given(st.lists(st.integers(0, 3), min_size=1, max_size=60))
def test_search_finds_validator_set_changes_leading_from_genesis_to_a_block(
    sets: list[int],
) -> None:
    number = len(sets)
    digests = [bytes([one]) for one in sets]
    heights = validator_set_changes(digests.__getitem__, number)
    assert heights == sorted(set(heights))
    signer = digests[0]
    for height in heights:
        assert digests[height - 1] == signer  # The previous set signed this block.
        assert digests[height] != signer
        signer = digests[height]
    assert signer == digests[number - 1]


@pytest.mark.parametrize("count", [1, 2, 17, 129, 300])
def test_every_receipt_of_a_block_has_a_proof(count: int) -> None:
    chain = MadeChain()
    receipts = [receipt_of(placed_log(number)) for number in range(count)]
    header = chain.header(chain.add(*receipts))
    for position in range(0, count, 7):
        proof = prove_receipt(receipts, position)
        receipt = verify_receipt(header, position, proof)
        assert receipt.logs == (placed_log(position),)


def test_receipt_proof_is_rejected_for_another_transaction_index() -> None:
    chain = MadeChain()
    receipts = [receipt_of(placed_log(number)) for number in range(40)]
    header = chain.header(chain.add(*receipts))
    proof = prove_receipt(receipts, 3)
    for position in (0, 4, 16, 39):
        with pytest.raises(ProofInvalid):
            verify_receipt(header, position, proof)


def test_proof_of_absent_receipt_is_rejected() -> None:
    chain = MadeChain()
    receipts = [receipt_of(placed_log(number)) for number in range(4)]
    header = chain.header(chain.add(*receipts))
    with pytest.raises(ProofInvalid, match="no such receipt"):
        verify_receipt(header, 9, prove_receipt(receipts, 9))


def test_receipt_proof_with_extra_trie_nodes_is_rejected() -> None:
    chain = MadeChain()
    receipts = [receipt_of(placed_log(number)) for number in range(40)]
    header = chain.header(chain.add(*receipts))
    more = (*prove_receipt(receipts, 3), *prove_receipt(receipts, 30))
    with pytest.raises(ProofInvalid):
        verify_receipt(header, 3, more)


@pytest.mark.parametrize("junk", [b"", b"\x80", b"\xc0", b"\xf8", bytes(40)])
def test_garbage_receipt_proof_is_rejected(junk: bytes) -> None:
    chain = MadeChain()
    header = chain.header(chain.add(receipt_of()))
    with pytest.raises(ProofInvalid):
        verify_receipt(header, 0, [junk])


ORDER = 7


def document_of(chain: MadeChain, *places: tuple[int, int]) -> dict[str, Any]:
    """Build the receipt of order 7 as a node and a client would."""
    methods = ProofMethods(chain)  # type: ignore[arg-type]
    events: list[dict[str, Any]] = []
    proofs = []
    for number, position in places:
        asked = methods.receipt_proof([hash_of(number, position)])
        proofs.append(asyncio.run(asked))
        header = chain.header(number)
        logs = decode_receipt(chain.receipts(number)[position]).logs
        wanted = [log for log in logs if log.topics[1][-1] == ORDER]
        described = [decode_order_event(log, header) for log in wanted]
        events += [event for event in described if event is not None]
    return {
        "format": ORDER_RECEIPT_FORMAT,
        "chain_id": chain.genesis.chain_id,
        "genesis_hash": "0x" + chain.genesis.digest.hex(),
        "shop": "0x" + SHOP.hex(),
        "order_id": ORDER,
        "events": events,
        "proofs": proofs,
    }


@pytest.fixture(scope="module")
def chain() -> MadeChain:
    """Return a chain in which the order is placed among others, and changes status
    after a validator change.
    """
    made = MadeChain()
    made.add(receipt_of())
    crowd = [receipt_of(placed_log(100 + number)) for number in range(20)]
    made.add(*crowd, receipt_of(placed_log(6), placed_log(ORDER)))
    made.add(receipt_of(), next_keys=SECOND)
    made.add(receipt_of(moved_log(ORDER, 3)))
    return made


@pytest.fixture(scope="module")
def document(chain: MadeChain) -> dict[str, Any]:
    return document_of(chain, (2, 20), (4, 0))


def test_verified_order_proof_lists_its_events(chain: MadeChain, document: Any) -> None:
    proven = verify_order_receipt(document, chain.genesis)
    placed, moved = proven.events
    assert (proven.shop_address, proven.order_id) == (SHOP, ORDER)
    assert (placed["quantity"], placed["total"]) == (2, str(2 * 10**16))
    assert (moved["status"], moved["block"]) == ("moulding", 4)
    assert proven.signer_and_validator_counts == (3, 4)
    assert document["proofs"][1]["changes"][0]["header"].startswith("0xf9")


def changed(value: Any) -> Iterator[Any]:
    """Yield values that differ from the given one, of the same and of other types."""
    if isinstance(value, str) and value.startswith("0x"):
        middle = len(value) // 2
        for at in sorted({2, middle, len(value) - 1}):
            digit = "1" if value[at] != "1" else "2"
            yield value[:at] + digit + value[at + 1 :]
        yield value + "00"
        yield value[:-2]
        yield value.upper()
    elif isinstance(value, str):
        yield value + " "
        yield ""
    elif isinstance(value, int):
        yield value + 1
        yield -value
        yield str(value)
        yield float(value) + 0.5
    elif isinstance(value, list):
        yield [*value, value[0]] if value else [{}]
        yield value[:-1] if value else None
        yield [*reversed(value)] if len(value) > 1 else {}
    elif isinstance(value, dict):
        yield {**value, "more": 1}
        yield []
    yield None


def paths(value: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[Any, ...]]:
    yield path
    if isinstance(value, dict):
        for name in value:
            yield from paths(value[name], (*path, name))
    if isinstance(value, list):
        for at, item in enumerate(value):
            yield from paths(item, (*path, at))


def replaced(document: Any, path: tuple[Any, ...], value: Any) -> Any:
    if not path:
        return value
    made = copy.deepcopy(document)
    place = made
    for name in path[:-1]:
        place = place[name]
    place[path[-1]] = value
    return made


def is_refused(document: Any, chain: MadeChain) -> bool:
    try:
        verify_order_receipt(document, chain.genesis)
    except ProofInvalid:
        return True
    return False


def test_order_proof_with_any_field_altered_is_rejected(
    chain: MadeChain, document: dict[str, Any]
) -> None:
    tried = 0
    for path in paths(document):
        original: Any = document
        for name in path:
            original = original[name]
        for value in changed(original):
            if value == original and type(value) is type(original):
                continue
            tampered = replaced(document, path, value)
            said = f"{path} = {json.dumps(value)[:200]}"
            assert is_refused(tampered, chain), f"accepted: {said}"
            tried += 1
        if path and isinstance(path[-1], str):
            without = copy.deepcopy(document)
            place: Any = without
            for name in path[:-1]:
                place = place[name]
            del place[path[-1]]
            assert is_refused(without, chain), f"accepted without {path}"
            tried += 1
    assert tried > 200


def test_order_proof_is_rejected_under_another_genesis(document: Any) -> None:
    with pytest.raises(ProofInvalid, match="genesis_hash"):
        verify_order_receipt(document, MadeChain(SECOND).genesis)


def test_order_proof_without_the_placed_event_is_rejected(chain: MadeChain) -> None:
    with pytest.raises(ProofInvalid, match="order 7 was placed"):
        verify_order_receipt(document_of(chain, (4, 0)), chain.genesis)


def test_order_proof_with_duplicate_receipt_is_rejected(chain: MadeChain) -> None:
    with pytest.raises(ProofInvalid, match="not in the order"):
        verify_order_receipt(document_of(chain, (2, 20), (2, 20)), chain.genesis)


def test_order_proof_with_receipt_of_another_order_is_rejected(
    chain: MadeChain,
) -> None:
    with pytest.raises(ProofInvalid, match="no event for order 7"):
        verify_order_receipt(document_of(chain, (2, 20), (3, 0)), chain.genesis)


def test_receipt_proof_request_fails_for_a_block_without_a_commit_certificate(
    chain: MadeChain,
) -> None:
    methods = ProofMethods(chain)  # type: ignore[arg-type]
    with pytest.raises(Exception, match="no commit certificate"):
        asyncio.run(methods.receipt_proof([hash_of(0, 0)]))


@pytest.mark.parametrize(
    "declared", [ORDER_PLACED_EVENT_SIGNATURE, ORDER_STATUS_EVENT_SIGNATURE]
)
def test_event_signatures_match_the_contract_abi(declared: str) -> None:
    name = declared.partition("(")[0]
    (entry,) = [e for e in load_artifact().abi if e.get("name") == name]
    kinds = ",".join(item["type"] for item in entry["inputs"])
    assert declared == f"{name}({kinds})"
    indexed = [item["name"] for item in entry["inputs"] if item["indexed"]]
    assert indexed[0] == "order_id"
