"""Types for final blocks, and a small publish-subscribe helper that announces them."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from chandlery.node.chain.block import Block, Header
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.validators import ValidatorSet
from chandlery.node.primitives.types import Hash32


@dataclass(frozen=True, slots=True)
class BlockAndReceipts:
    """A block of any chain, and the receipt (RLP) of each of its transactions."""

    block: Block
    receipts: tuple[bytes, ...]
    header: Header = field(init=False, repr=False, compare=False)
    """The header of the block."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "header", self.block.header)


@dataclass(frozen=True, slots=True)
class FinalBlock(BlockAndReceipts):
    """A block that the validators have agreed on, with its receipts and commit
    certificate.

    Receipts are stored because recomputing them needs the state of the parent block,
    which may have been pruned.
    """

    validators: ValidatorSet
    """The validators of the next height."""
    transaction_hashes: tuple[Hash32, ...] = ()
    """The hashes of the block's transactions, in order."""
    encoded_block: bytes = b""
    """The encoded block, as it is stored and sent."""
    certificate: bytes = b""
    """The encoded commit certificate, which is empty for the genesis block."""

    @classmethod
    def from_genesis(cls, genesis: Genesis) -> FinalBlock:
        """Return the genesis block."""
        return cls(Block(genesis.header, ()), (), genesis.validators)


class PubSubTopic[MessageT]:
    """A stream of events of one kind. Its subscribers run on the event loop and must
    not block it.
    """

    def __init__(self) -> None:
        self._subscribers: dict[object, Callable[[MessageT], None]] = {}

    def subscribe(self, call: Callable[[MessageT], None]) -> Callable[[], None]:
        """Subscribe a callback, and return an idempotent function to unsubscribe."""
        key = object()
        self._subscribers[key] = call

        def unsubscribe() -> None:
            self._subscribers.pop(key, None)

        return unsubscribe

    def publish(self, news: MessageT) -> None:
        """Call every current subscriber, in the order of subscription. If one raises,
        the others are still called, and the error is raised afterwards."""
        errors: list[Exception] = []
        for callback in list(self._subscribers.values()):
            try:
                callback(news)
            except Exception as error:
                errors.append(error)
        if len(errors) > 1:
            raise ExceptionGroup("several subscribers failed", errors)
        if errors:
            raise errors[0]

    def publish_soon(self, news: MessageT) -> None:
        """Call the subscribers in the next event loop iteration, so that they do not
        delay the consensus work in the current iteration.
        """
        if self._subscribers:
            asyncio.get_running_loop().call_soon(self.publish, news)
