"""Unit tests of SigningGuard, which decides what a validator may sign."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from chandlery.node.consensus.messages import (
    Commit,
    ConsensusPayload,
    Prepare,
    PreparedCertificate,
    Proposal,
    RoundChange,
)
from chandlery.node.consensus.safety import (
    SafetyLogContents,
    SafetyRecord,
    SigningDecision,
    SigningGuard,
)
from tests.node.consensus.one_engine import block, certificate

X, Y = block("A", "x").digest, block("A", "y").digest
HELD = certificate("ABC", 0, X)
LATER = certificate("ABC", 3, Y)


def guard(
    *payloads: ConsensusPayload, held: PreparedCertificate | None = None
) -> SigningGuard:
    """Return a guard that has signed these payloads."""
    made = SigningGuard(SafetyLogContents())
    for payload in payloads:
        assert made.decide_whether_to_sign(payload) is SigningDecision.LOG_THEN_SIGN
        made.record_payload_to_sign(payload, held)
    return made


@pytest.mark.parametrize(
    ("signed", "asked", "expected"),
    [
        ([], Prepare(1, 0, X), SigningDecision.LOG_THEN_SIGN),
        (
            [Prepare(1, 0, X)],
            Prepare(1, 0, X),
            SigningDecision.SIGN_WITHOUT_LOGGING_AGAIN,
        ),
        ([Prepare(1, 0, X)], Prepare(1, 0, Y), SigningDecision.REFUSE),
        ([Prepare(1, 0, X)], Commit(1, 0, X), SigningDecision.LOG_THEN_SIGN),
        ([Prepare(1, 0, X)], Commit(1, 0, Y), SigningDecision.REFUSE),
        ([Prepare(1, 0, X)], Proposal(1, 0, X), SigningDecision.REFUSE),
        ([Proposal(1, 0, X)], Proposal(1, 0, Y), SigningDecision.REFUSE),
        ([Proposal(1, 0, X)], Prepare(1, 0, X), SigningDecision.LOG_THEN_SIGN),
        ([Proposal(1, 0, X)], Prepare(1, 0, Y), SigningDecision.REFUSE),
        ([Commit(1, 0, X)], Prepare(1, 0, X), SigningDecision.REFUSE),
        ([RoundChange(1, 2)], Prepare(1, 1, X), SigningDecision.REFUSE),
        ([RoundChange(1, 2)], Commit(1, 0, X), SigningDecision.REFUSE),
        ([RoundChange(1, 2)], RoundChange(1, 2, 0, X), SigningDecision.REFUSE),
        ([RoundChange(1, 2)], RoundChange(1, 3), SigningDecision.LOG_THEN_SIGN),
        ([RoundChange(1, 2)], Prepare(1, 2, X), SigningDecision.LOG_THEN_SIGN),
        ([Prepare(1, 2, X)], RoundChange(1, 2), SigningDecision.REFUSE),
        ([Prepare(2, 0, X)], Prepare(1, 5, X), SigningDecision.REFUSE),
        ([Prepare(1, 5, X)], Prepare(2, 0, Y), SigningDecision.LOG_THEN_SIGN),
    ],
)
def test_double_sign_guard_permits_signing_only_in_height_and_round_order(
    signed: list[ConsensusPayload], asked: ConsensusPayload, expected: SigningDecision
) -> None:
    assert guard(*signed).decide_whether_to_sign(asked) is expected


def test_signing_guard_permits_the_same_messages_after_reloading_its_log() -> None:
    before = SigningGuard(SafetyLogContents())
    records = [
        before.record_payload_to_sign(Prepare(1, 0, X), None),
        before.record_payload_to_sign(Commit(1, 0, X), HELD),
        before.record_payload_to_sign(RoundChange(1, 1, 0, X), HELD),
    ]
    after = SigningGuard(SafetyLogContents(tuple(records)))
    assert after.prepared_certificate == HELD
    for payload in (
        RoundChange(1, 1, 0, X),
        RoundChange(1, 1),
        RoundChange(1, 2),
        Proposal(1, 1, X),
        Prepare(1, 0, Y),
        Commit(1, 0, X),
    ):
        assert after.decide_whether_to_sign(payload) is before.decide_whether_to_sign(
            payload
        )


def test_new_height_clears_prepared_certificate() -> None:
    made = guard(Commit(1, 0, X), held=HELD)
    made.record_payload_to_sign(Prepare(2, 0, Y), None)
    assert made.prepared_certificate is None


def test_signing_guard_resumes_at_the_highest_block_height_in_its_log() -> None:
    old = SafetyRecord(1, 7, Commit(1, 7, X).code, X, HELD)
    new = SafetyRecord(2, 0, Prepare(2, 0, Y).code, Y, None)
    made = SigningGuard(SafetyLogContents((old, new)))
    assert (made.height, made.round, made.prepared_certificate) == (2, 0, None)
    assert (
        made.decide_whether_to_sign(Prepare(2, 0, Y))
        is SigningDecision.SIGN_WITHOUT_LOGGING_AGAIN
    )
    assert made.decide_whether_to_sign(Prepare(1, 8, X)) is SigningDecision.REFUSE


def test_later_prepared_certificate_replaces_earlier_one() -> None:
    """A later round's lock replaces the earlier one, also after the log is reloaded."""
    made = SigningGuard(SafetyLogContents())
    records = [
        made.record_payload_to_sign(Commit(1, 0, X), HELD),
        made.record_payload_to_sign(Commit(1, 3, Y), LATER),
        made.record_payload_to_sign(RoundChange(1, 4, 3, Y), LATER),
    ]
    assert made.prepared_certificate == LATER
    assert SafetyLogContents(tuple(records)).prepared_certificate == LATER
    assert SigningGuard(SafetyLogContents(tuple(records))).prepared_certificate == LATER


def test_newest_prepared_certificate_is_restored_whatever_the_record_order() -> None:
    """Earlier releases wrote records in this order when several messages
    were queued.
    """
    made = SigningGuard(SafetyLogContents())
    change = made.record_payload_to_sign(RoundChange(1, 3, 0, X), HELD)
    commit = made.record_payload_to_sign(Commit(1, 3, Y), LATER)
    assert (
        SigningGuard(SafetyLogContents((commit, change))).prepared_certificate == LATER
    )


def test_round_change_is_not_resent_after_its_certificate_is_replaced() -> None:
    """A COMMIT in the same round replaced the certificate that the
    ROUND_CHANGE cited.
    """
    made = guard(RoundChange(1, 3, 0, X), held=HELD)
    made.record_payload_to_sign(Prepare(1, 3, Y), HELD)
    made.record_payload_to_sign(Commit(1, 3, Y), LATER)
    kinds = [type(draft.payload) for draft in made.messages_to_resend_after_restart()]
    assert kinds == [Prepare, Commit]


def test_forbid_signing_returns_true_only_when_the_banned_height_rises() -> None:
    made = guard()
    assert made.forbid_signing(5)
    assert not made.forbid_signing(5)
    assert not made.forbid_signing(4)
    assert made.decide_whether_to_sign(Prepare(5, 0, X)) is SigningDecision.REFUSE
    assert (
        made.decide_whether_to_sign(Prepare(6, 0, X)) is SigningDecision.LOG_THEN_SIGN
    )


@pytest.mark.parametrize(
    ("payload", "lacks"),
    [
        (Prepare(1, 1, X), False),
        (Prepare(1, 1, Y), True),
        (Commit(1, 1, X), True),
        (Prepare(1, 0, Y), False),
        (RoundChange(1, 2), True),
        (Prepare(2, 0, X), True),
        (Prepare(0, 0, X), False),
    ],
)
def test_signing_guard_detects_own_votes_that_are_missing_from_its_log(
    payload: ConsensusPayload, lacks: bool
) -> None:
    assert guard(Prepare(1, 1, X)).is_missing_from_safety_log(payload) is lacks


def test_signing_guard_rejects_a_logged_prepare_vote_without_a_block_digest() -> None:
    record = SafetyRecord(1, 0, Prepare(1, 0, X).code, None, None)
    with pytest.raises(ValueError, match="without a digest"):
        SigningGuard(SafetyLogContents((record,)))


PAYLOADS = st.one_of(
    st.builds(Proposal, st.integers(1, 2), st.integers(0, 3), st.sampled_from([X, Y])),
    st.builds(Prepare, st.integers(1, 2), st.integers(0, 3), st.sampled_from([X, Y])),
    st.builds(Commit, st.integers(1, 2), st.integers(0, 3), st.sampled_from([X, Y])),
    st.builds(RoundChange, st.integers(1, 2), st.integers(1, 3)),
)


@given(st.lists(st.tuples(PAYLOADS, st.booleans()), max_size=30))
def test_double_sign_guard_never_permits_conflicting_votes_across_crashes(
    wishes: list[tuple[ConsensusPayload, bool]],
) -> None:
    """At most one payload is signed per height, round and kind, and one block per
    round.
    """
    made, log = SigningGuard(SafetyLogContents()), list[SafetyRecord]()
    signed: dict[tuple[int, int, int], ConsensusPayload] = {}
    for wish, crashes in wishes:
        permit = made.decide_whether_to_sign(wish)
        if permit is SigningDecision.LOG_THEN_SIGN:
            log.append(made.record_payload_to_sign(wish, None))
        if permit is not SigningDecision.REFUSE:
            key = (wish.height, wish.round, wish.code)
            assert signed.setdefault(key, wish) == wish
        if crashes:
            newest = [r for r in log if r.height == log[-1].height]
            made = SigningGuard(SafetyLogContents(tuple(newest)))
    blocks: dict[tuple[int, int], set[bytes]] = {}
    for payload in signed.values():
        if not isinstance(payload, RoundChange):
            place = (payload.height, payload.round)
            blocks.setdefault(place, set()).add(payload.digest)
    assert all(len(found) == 1 for found in blocks.values())


@given(st.lists(st.tuples(PAYLOADS, st.sampled_from([None, HELD, LATER])), max_size=20))
@example([(Commit(1, 0, X), HELD), (RoundChange(1, 1), None)])
@example([(Commit(1, 0, X), HELD), (Prepare(2, 0, Y), None)])
def test_signing_guard_restores_height_round_and_certificate_from_its_log(
    wishes: list[tuple[ConsensusPayload, PreparedCertificate | None]],
) -> None:
    made, log = SigningGuard(SafetyLogContents()), list[SafetyRecord]()
    for wish, held in wishes:
        if made.decide_whether_to_sign(wish) is SigningDecision.LOG_THEN_SIGN:
            log.append(made.record_payload_to_sign(wish, held))
        newest = [r for r in log if r.height == log[-1].height]
        again = SigningGuard(SafetyLogContents(tuple(newest)))
        known = (made.height, made.round, made.prepared_certificate)
        assert known == (again.height, again.round, again.prepared_certificate)
