"""A harness for one consensus engine: tests inject messages and inspect its output.

Validators are named A, B, C, ... in ascending order of address. The genesis coinbase is
zero, so A proposes in round 0 of height 1. Signatures are cheap fakes.

`Stage` performs effects as a driver would. It checks that a safety record precedes each
signature, that the body is stored before each COMMIT, and that only one message is
signed per height, round and kind, even across `restart`.
"""

from dataclasses import replace

from chandlery.node.chain.block import Header, derive_prev_randao
from chandlery.node.chain.validators import (
    CommitCertificate,
    MessageCode,
    SigningDomain,
    ValidatorSet,
)
from chandlery.node.consensus import EngineConfig, QbftEngine
from chandlery.node.consensus.codec import (
    decode_message,
    encode_message,
    sign_draft_message,
)
from chandlery.node.consensus.effects import (
    BuildBlock,
    CancelTimer,
    CommitBlock,
    Effect,
    ForbidSigning,
    ObtainBlock,
    PersistBody,
    PersistSafetyRecord,
    SetTimer,
    SignAndBroadcast,
    ValidateBlock,
)
from chandlery.node.consensus.events import (
    BlockBuilt,
    BlockObtained,
    BlockValidated,
    Event,
    MessageReceived,
    NewHeight,
    PeerConnected,
    TimerFired,
    TimerKind,
    TransactionsPending,
)
from chandlery.node.consensus.messages import (
    BlockReference,
    Commit,
    CommitDraft,
    CommitMessage,
    ConsensusPayload,
    Message,
    MessageDraft,
    Prepare,
    PreparedCertificate,
    PrepareDraft,
    PrepareMessage,
    Proposal,
    ProposalDraft,
    ProposalMessage,
    RoundChange,
    RoundChangeDraft,
    RoundChangeMessage,
    Signed,
)
from chandlery.node.consensus.safety import SafetyLogContents, SafetyRecord
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import SignatureError
from chandlery.node.primitives.trie import EMPTY_TRIE_ROOT
from chandlery.node.primitives.types import (
    ZERO_ADDRESS,
    ZERO_HASH,
    Address,
    Hash32,
    Signature,
)

DOMAIN = SigningDomain(7_001, keccak256(b"a test chain"))
NAMES = "ABCDEFGHIJ"


def who(name: str) -> Address:
    """Return the address of the named validator."""
    return Address(bytes([0xA0 + NAMES.index(name)]) * 20)


def name_of(address: Address) -> str:
    """Return the validator's name, or "0" for the genesis coinbase."""
    return "0" if address == ZERO_ADDRESS else NAMES[address[0] - 0xA0]


def validators(names: str = "ABCD") -> ValidatorSet:
    return ValidatorSet.from_addresses([who(name) for name in names])


class HashSigner:
    """A fake signer whose signatures are plain hashes. No test here needs secrecy."""

    def __init__(self, address: Address) -> None:
        self.address = address

    def sign(self, digest: Hash32) -> Signature:
        return Signature((self.address + keccak256(self.address + digest)).ljust(65))


class HashVerifier:
    """A verifier for the signatures of HashSigner."""

    def recover_signer(self, digest: Hash32, signature: bytes) -> Address:
        author = Address(signature[:20])
        if HashSigner(author).sign(digest) != signature:
            raise SignatureError("not a signature of this digest")
        return author


def make_header(parent: Header | None, coinbase: Address, tag: str = "") -> Header:
    """Return a child header of `parent`. Different tags give different blocks."""
    number = parent.number + 1 if parent else 0
    parent_hash = parent.digest if parent else ZERO_HASH
    return Header(
        parent_hash=parent_hash,
        coinbase=coinbase,
        state_root=keccak256(tag.encode()),
        transactions_root=EMPTY_TRIE_ROOT,
        receipts_root=EMPTY_TRIE_ROOT,
        logs_bloom=bytes(256),
        number=number,
        gas_limit=30_000_000,
        gas_used=0,
        timestamp=1_700_000_000 + number,
        extra_data=bytes(32),
        prev_randao=derive_prev_randao(parent_hash, number),
        base_fee_per_gas=7,
    )


GENESIS = make_header(None, ZERO_ADDRESS)


def block(coinbase: str, tag: str = "", parent: Header = GENESIS) -> BlockReference:
    """Return a child block of `parent`, proposed by the named validator."""
    return BlockReference(make_header(parent, who(coinbase), tag), ())


class Peer:
    """A validator that the test controls, with methods that build its
    signed messages.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.address = who(name)
        self._signer = HashSigner(self.address)

    def proposal(
        self,
        round_: int,
        proposed: BlockReference,
        round_changes: tuple[Signed[RoundChange], ...] = (),
        prepares: tuple[Signed[Prepare], ...] = (),
    ) -> ProposalMessage:
        payload = Proposal(proposed.header.number, round_, proposed.digest)
        draft = ProposalDraft(payload, proposed, round_changes, prepares)
        message = sign_draft_message(draft, DOMAIN, self._signer)
        assert isinstance(message, ProposalMessage)
        return message

    def prepare(self, round_: int, digest: Hash32, height: int = 1) -> PrepareMessage:
        draft = PrepareDraft(Prepare(height, round_, digest))
        message = sign_draft_message(draft, DOMAIN, self._signer)
        assert isinstance(message, PrepareMessage)
        return message

    def commit(self, round_: int, digest: Hash32, height: int = 1) -> CommitMessage:
        draft = CommitDraft(Commit(height, round_, digest))
        message = sign_draft_message(draft, DOMAIN, self._signer)
        assert isinstance(message, CommitMessage)
        return message

    def round_change(
        self, round_: int, held: PreparedCertificate | None = None, height: int = 1
    ) -> RoundChangeMessage:
        change = RoundChange(height, round_)
        if held is not None:
            change = RoundChange(height, round_, held.round, held.digest)
        draft = RoundChangeDraft(change, held.prepares if held else ())
        message = sign_draft_message(draft, DOMAIN, self._signer)
        assert isinstance(message, RoundChangeMessage)
        return message


def certificate(
    names: str, round_: int, digest: Hash32, height: int = 1
) -> PreparedCertificate:
    """Return a certificate that the named validators prepared the block in
    this round.
    """
    prepares = tuple(Peer(n).prepare(round_, digest, height).signed for n in names)
    return PreparedCertificate(height, round_, digest, prepares)


def round_changes(
    names: str, round_: int, held: PreparedCertificate | None = None
) -> tuple[Signed[RoundChange], ...]:
    """Signed ROUND_CHANGEs of the named validators, all with the same certificate."""
    return tuple(Peer(n).round_change(round_, held).signed for n in names)


CONFIG = EngineConfig(
    own=None,
    gathering_ms=40,
    min_block_interval_ms=100,
    empty_block_period_ms=5_000,
    round_timeout_ms=1_000,
    round_timeout_cap_factor=8,
)


class Stage:
    """The engine of validator `name`, at height 1 of a fresh chain."""

    def __init__(
        self,
        name: str | None = "B",
        names: str = "ABCD",
        safety: SafetyLogContents | None = None,
        config: EngineConfig = CONFIG,
        answers: bool = True,
    ) -> None:
        """If `answers` is set, build and validation requests are
        answered immediately.
        """
        self.name = name
        self.set = validators(names)
        self.config = replace(config, own=who(name) if name else None)
        self.answers = answers
        self.invalid: list[Hash32] = []
        self.now_ms = 0
        self.records: list[SafetyRecord] = []
        self.bodies: dict[Hash32, None] = {}
        self.signed: dict[tuple[int, int, MessageCode], ConsensusPayload] = {}
        self.forbidden = 0
        self.sent: list[Message] = []
        self.effects: list[Effect] = []
        self.timers: dict[TimerKind, SetTimer] = {}
        self.committed = list[CommitCertificate]()
        self.engine = QbftEngine(self.config, safety or SafetyLogContents())
        self._inbox: list[Event] = []

    # --- inputs ---

    def begin(
        self,
        parent: Header = GENESIS,
        pending: bool = False,
        set_: ValidatorSet | None = None,
        coinbases: str = "",
    ) -> Stage:
        """Begin a new height on top of `parent`."""
        self.set = set_ or self.set
        recent = tuple(who(n) for n in coinbases) or (parent.coinbase,)
        self.step(NewHeight(self.now_ms, parent, self.set, recent, pending))
        return self

    def start(self) -> Stage:
        """Begin height 1 and its round 0."""
        self.begin(pending=True)
        return self.fire(TimerKind.FIRST_ROUND_START)

    def receive(self, *messages: Message, via: str | None = None) -> Stage:
        """Encode, decode and deliver the messages, by default each from its author."""
        for message in messages:
            wire = encode_message(message)
            decoded = decode_message(wire, DOMAIN, HashVerifier())
            assert decoded == message
            peer = who(via) if via else message.signed.author
            self.step(MessageReceived(self.now_ms, peer, decoded))
        return self

    def fire(self, kind: TimerKind) -> Stage:
        """Advance the clock to the timer's deadline and fire it."""
        timer = self.timers.pop(kind)
        self.now_ms = max(self.now_ms, timer.deadline_ms)
        self.step(TimerFired(self.now_ms, kind, timer.height, timer.round))
        return self

    def pending(self) -> Stage:
        """Report a pending transaction to the engine."""
        return self.step(TransactionsPending(self.now_ms))

    def connect(self, name: str) -> Stage:
        """Report that the named peer has connected."""
        return self.step(PeerConnected(self.now_ms, who(name)))

    def validated(self, digest: Hash32, valid: bool = True, **flags: bool) -> Stage:
        """Deliver the validation result for a block of the current height."""
        height = self.height
        return self.step(
            BlockValidated(self.now_ms, height, digest, valid, "said so", **flags)
        )

    def built(self, found: BlockReference | None, round_: int = 0) -> Stage:
        """Deliver the driver's response to BuildBlock."""
        return self.step(BlockBuilt(self.now_ms, self.height, round_, found))

    def obtained(self, found: BlockReference) -> Stage:
        """Deliver the driver's response to ObtainBlock."""
        return self.step(BlockObtained(self.now_ms, found.header.number, found))

    def restart(self) -> Stage:
        """Simulate a crash and a restart from disk."""
        newest = max((r.height for r in self.records), default=0)
        kept = tuple(r for r in self.records if r.height == newest)
        safety = SafetyLogContents(kept, self.forbidden)
        self.engine = QbftEngine(self.config, safety)
        self.timers.clear()
        self.clear()
        return self

    def clear(self) -> Stage:
        """Discard the recorded effects and messages."""
        self.effects.clear()
        self.sent.clear()
        return self

    def step(self, event: Event) -> Stage:
        """Process an event, its effects and any events that they cause."""
        self._perform(self.engine.step(event))
        while self._inbox:
            self._perform(self.engine.step(self._inbox.pop(0)))
        return self

    # --- outputs ---

    @property
    def height(self) -> int:
        status = self.engine.status()
        assert status is not None
        return status.height

    @property
    def round(self) -> int:
        status = self.engine.status()
        assert status is not None
        return status.round

    def payloads(self) -> list[ConsensusPayload]:
        """Return the payloads signed since `clear`, in order."""
        return [message.signed.payload for message in self.sent]

    def asked(self, kind: type[Effect]) -> list[Effect]:
        """Return the effects of this kind since `clear`."""
        return [effect for effect in self.effects if isinstance(effect, kind)]

    def timeout_ms(self, kind: TimerKind = TimerKind.ROUND) -> int:
        """Return the milliseconds until the timer's deadline."""
        return self.timers[kind].deadline_ms - self.now_ms

    # --- a minimal driver ---

    def _perform(self, effects: list[Effect]) -> None:
        self.effects += effects
        for effect in effects:
            match effect:
                case PersistSafetyRecord(record):
                    self.records.append(record)
                case PersistBody(_, digest):
                    self.bodies[digest] = None
                case SignAndBroadcast(draft):
                    self._sign(draft)
                case SetTimer(kind):
                    self.timers[kind] = effect
                case CancelTimer(kind):
                    del self.timers[kind]
                case CommitBlock(certificate):
                    self.committed.append(certificate)
                case ForbidSigning(height):
                    self.forbidden = max(self.forbidden, height)
                case ValidateBlock(height, _, proposed) if self.answers:
                    valid = proposed.digest not in self.invalid
                    self._inbox.append(
                        BlockValidated(
                            self.now_ms,
                            height,
                            proposed.digest,
                            valid,
                            "" if valid else "its state root is wrong",
                            effect.certified,
                        )
                    )
                case BuildBlock(height, round_) if self.answers and self.name:
                    made = block(self.name, f"built {height}.{round_}", self._parent)
                    self._inbox.append(BlockBuilt(self.now_ms, height, round_, made))
                case NewHeight() | ObtainBlock():
                    pass

    @property
    def _parent(self) -> Header:
        return GENESIS

    def _sign(self, draft: MessageDraft) -> None:
        assert self.name is not None, "an observer was asked to sign"
        payload = draft.payload
        key = (payload.height, payload.round, payload.code)
        earlier = self.signed.setdefault(key, payload)
        assert earlier == payload, f"contradicts {earlier}: {payload}"
        assert any(_announces(record, payload) for record in self.records), (
            f"signed before it was durable: {payload}"
        )
        if payload.code is MessageCode.COMMIT:
            assert payload.digest in self.bodies, "COMMIT before the body is durable"
        message = sign_draft_message(draft, DOMAIN, HashSigner(who(self.name)))
        self.sent.append(message)
        self._inbox.insert(0, MessageReceived(self.now_ms, None, message))


def _announces(record: SafetyRecord, payload: ConsensusPayload) -> bool:
    place = (record.height, record.round, record.code)
    if place != (payload.height, payload.round, payload.code):
        return False
    if isinstance(payload, RoundChange):
        held = record.prepared
        claimed = (payload.prepared_round, payload.prepared_digest)
        return claimed == ((held.round, held.digest) if held else (None, None))
    return record.digest == payload.digest


def peers(names: str) -> list[Peer]:
    return [Peer(name) for name in names]


def names(addresses: tuple[Address, ...]) -> str:
    """Return the validators' names as one string."""
    return "".join(name_of(address) for address in addresses)
