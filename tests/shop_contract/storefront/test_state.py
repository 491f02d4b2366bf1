"""Tests that the page follows every change of the validator set."""

from collections.abc import Callable
from typing import Any

import pytest

from chandlery.node.primitives.types import hex_data
from chandlery.node.rpc.formats import header_json
from tests.common.wording import mentions
from tests.node.chain.made_chain import (
    FIRST,
    KEYS,
    RECORD,
    SECOND,
    MadeChain,
    continued_chain,
)
from tests.node.fake_upstream import StateChain

FOLLOW = """
const { ProvenState } = await load("chain/state");
const { accept } = await load("chain/finality");
const [blocks, certificates, sets, anchor, accepted] = given;
localStorage.clear();
if (accepted) accept({ record: { hash: accepted }, genesis: anchor.genesis });
const told = {
  eth_getBlockByNumber: (at) => blocks[at],
  qbft_getCommitCertificate: (at) => ({ raw: certificates[at] }),
  qbft_getValidatorsByBlockNumber: (at) => sets[at],
};
const ask = async (calls) => calls.map(([method, at]) => told[method](Number(at)));
let newest = 2n;
const rpc = { agreed: async () => newest, first: (prove) => prove(ask) };
const state = new ProvenState(rpc, { ...anchor, chainId: BigInt(anchor.chainId) });
const seen = [Number((await state.head()).number)];
newest = BigInt(blocks.length - 1);
await state.renew(); // else the first would be new enough for a while
const found = await state.head().catch((error) => error);
return [...seen, found.message ?? Number(found.number), state.validators];
"""


def followed(
    in_modules: Callable[..., Any],
    chain: MadeChain,
    height: int = 6,
    accepted: str | None = None,
    **changed: Any,
) -> Any:
    """Return the heights that the page verified, and the resulting validator set."""
    heights = range(height + 1)
    blocks = [header_json(chain.header(at)) for at in heights]
    certificates = [hex_data(chain.commit_certificate_at(at) or b"") for at in heights]
    sets = [[hex_data(member) for member in chain.validators(at)] for at in heights]
    genesis = hex_data(chain.genesis.digest)
    anchor = {"chainId": 7_101, "genesis": genesis, "validators": sets[0]}
    given = {"blocks": blocks, "certificates": certificates, "sets": sets, **changed}
    return in_modules(FOLLOW, *given.values(), anchor, accepted)


def test_storefront_follows_validator_set_changes_and_rejects_forged_ones(
    in_modules: Callable[..., Any],
) -> None:
    chain = MadeChain()
    for keys in (FIRST, FIRST, SECOND, SECOND, KEYS, KEYS):
        chain.add(next_keys=keys)
    first, last, signers = followed(in_modules, chain)
    assert (first, last) == (2, 6)
    assert signers == [hex_data(member) for member in chain.validators(6)]
    others = [[hex_data(bytes(20))] for _ in range(7)]
    _, said, signers = followed(in_modules, chain, sets=others)
    assert "other validators" in said
    assert signers == [hex_data(member) for member in chain.validators(0)]


def test_storefront_trusts_chain_recovered_from_quorum_loss_only_with_consent(
    in_modules: Callable[..., Any],
) -> None:
    chain = continued_chain()
    for height in (3, 5):
        first, said, signers = followed(in_modules, chain, height)
        assert (first, len(signers)) == (2, 4)
        assert mentions(said, "block 2", "2 of 4", "quorum", RECORD)
        _, last, signers = followed(in_modules, chain, height, RECORD)
        assert (last, len(signers)) == (height, 2)
        _, said, _ = followed(in_modules, chain, height, "0x" + "12" * 32)
        assert RECORD in said


ROLL_BACK = """
const { ProvenState } = await load("chain/state");
const { choose } = await load("chain/branches");
const [old, rolledBack, anchor, seenHeight, newHeight] = given;
localStorage.clear();
anchor.chainId = BigInt(anchor.chainId);
// A visit is a new page with only the browser's storage, unless the tab stays open.
let [chain, newest, state] = [];
const told = {
  eth_getBlockByNumber: (at) => (at > newest ? null : chain[at][0]),
  qbft_getCommitCertificate: (at) => chain[at][1],
  qbft_getValidatorsByBlockNumber: () => anchor.validators,
};
const ask = async (calls) => calls.map(([method, at]) => told[method](Number(at)));
const rpc = { agreed: async () => newest, first: (prove) => prove(ask) };
const visit = async (served, height, staysOpen = false) => {
  [chain, newest] = [served, height];
  if (staysOpen) await state.renew();
  else state = new ProvenState(rpc, anchor);
  return state.head().then((block) => Number(block.number), (error) => error);
};
const seen = [await visit(old, seenHeight)];
const error = await visit(rolledBack, newHeight, newHeight !== seenHeight);
seen.push(error, await visit(old, seenHeight));
if (error.blocks) choose(error, error.blocks[1]);
seen.push(await visit(rolledBack, 8), await visit(old, 8));
return seen.map((one) => (one instanceof Error ? one.constructor.name : one));
"""


@pytest.mark.parametrize("height", [2, 5, 8])
def test_storefront_stops_at_a_rollback_until_the_shopper_accepts_it(
    in_modules: Callable[..., Any], height: int
) -> None:
    def served(signers: Any, first_time: int | None = None) -> list[Any]:
        chain = StateChain()
        chain.grow(timestamp=first_time)
        headers = [chain.grow().header for _ in range(6)]
        return [None] + [
            [header_json(one), {"raw": hex_data(chain.certify(one, signers).encode())}]
            for one in (chain.header(1), chain.header(2), *headers)
        ]

    genesis = StateChain().genesis
    validators = [*map(hex_data, genesis.validators.addresses)]
    anchor = {"chainId": 7_101, "genesis": hex_data(genesis.digest)}
    anchor["validators"] = validators
    later = genesis.header.timestamp + 100
    seen = in_modules(ROLL_BACK, served(FIRST), served(FIRST, later), anchor, 5, height)
    assert seen == [5, "Forked", "Forked", 8, "Unproven"]
    seen = in_modules(
        ROLL_BACK, served(FIRST), served(SECOND, later), anchor, 5, height
    )
    assert "Forked" not in seen[:3]
    assert seen[2] == 5
