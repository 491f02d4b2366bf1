"""Tests of what each database error implies about the outcome of a write."""

import asyncpg
import pytest

from chandlery.central_baseline.db.database import (
    DatabaseUnavailable,
    OutcomeUnknown,
    Overloaded,
    PremiseFailed,
    outcome_of,
)


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        # The write did not happen: the server rejected it or rolled it back.
        (asyncpg.ReadOnlySQLTransactionError("a standby"), DatabaseUnavailable),
        (asyncpg.CannotConnectNowError("starting"), DatabaseUnavailable),
        (asyncpg.DiskFullError("no space left"), DatabaseUnavailable),
        (asyncpg.UndefinedTableError("no shop yet"), DatabaseUnavailable),
        (asyncpg.LockNotAvailableError("lock timeout"), Overloaded),
        # The write may have happened, with only the response lost.
        (asyncpg.ConnectionDoesNotExistError("closed"), OutcomeUnknown),
        (asyncpg.InternalClientError("in mid-operation"), OutcomeUnknown),
        (asyncpg.AdminShutdownError("terminated"), OutcomeUnknown),
        (ConnectionResetError(), OutcomeUnknown),
        (TimeoutError(), OutcomeUnknown),
    ],
)
def test_each_failure_has_one_meaning(
    error: Exception, outcome: type[Exception]
) -> None:
    assert type(outcome_of(error)) is outcome


def test_a_failed_premise_is_decided_again() -> None:
    error = asyncpg.PostgresError("price has changed")
    error.sqlstate = "SH001"
    assert type(outcome_of(error)) is PremiseFailed


def test_our_own_mistakes_are_not_explained_away() -> None:
    assert outcome_of(asyncpg.UndefinedColumnError("no such column")) is None
