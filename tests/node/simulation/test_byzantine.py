"""Tests of the messages that a simulated Byzantine validator forges."""

from random import Random
from types import SimpleNamespace

import pytest

from chandlery.node.chain.validators import SigningDomain
from chandlery.node.consensus.messages import Proposal
from chandlery.node.simulation.byzantine import ByzantineNode
from chandlery.node.simulation.machine.keys import HOST_NAMES, host_signer_address


@pytest.mark.parametrize("size", [4, 15, 16, len(HOST_NAMES)])
def test_outsider_vote_is_signed_by_a_non_validator_at_any_network_size(size):
    validators = [host_signer_address(name) for name in HOST_NAMES[:size]]
    driver = SimpleNamespace(head=SimpleNamespace(validators=validators))
    domain = SigningDomain(1, bytes(32))
    node = ByzantineNode((), Random(0), domain, None, None, driver, None)
    [vote] = node._substitute_vote_by_non_validator((), Proposal(1, 1, bytes(32)))
    assert vote.author not in validators
    # The recorded seeds of smaller networks depend on this signer.
    assert size > 15 or vote.author == host_signer_address("P")
