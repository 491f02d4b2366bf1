"""Tests of what each database error implies about the outcome of a write."""

import asyncpg
import pytest

from chandlery.central_baseline.db.database import (
    DatabaseOverloaded,
    DatabaseUnavailable,
    StaleReadError,
    WriteOutcomeUnknown,
    translate_database_error,
)


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        # The write did not happen: the server rejected it or rolled it back.
        (asyncpg.ReadOnlySQLTransactionError("a standby"), DatabaseUnavailable),
        (asyncpg.CannotConnectNowError("starting"), DatabaseUnavailable),
        (asyncpg.DiskFullError("no space left"), DatabaseUnavailable),
        (asyncpg.UndefinedTableError("no shop yet"), DatabaseUnavailable),
        (asyncpg.LockNotAvailableError("lock timeout"), DatabaseOverloaded),
        # The write may have happened, with only the response lost.
        (asyncpg.ConnectionDoesNotExistError("closed"), WriteOutcomeUnknown),
        (asyncpg.InternalClientError("in mid-operation"), WriteOutcomeUnknown),
        (asyncpg.AdminShutdownError("terminated"), WriteOutcomeUnknown),
        (ConnectionResetError(), WriteOutcomeUnknown),
        (TimeoutError(), WriteOutcomeUnknown),
    ],
)
def test_each_database_error_maps_to_one_write_outcome(
    error: Exception, outcome: type[Exception]
) -> None:
    assert type(translate_database_error(error)) is outcome


def test_custom_sqlstate_for_a_changed_price_maps_to_stale_read_error() -> None:
    error = asyncpg.PostgresError("price has changed")
    error.sqlstate = "SH001"
    assert type(translate_database_error(error)) is StaleReadError


def test_sql_programming_error_is_not_translated() -> None:
    assert (
        translate_database_error(asyncpg.UndefinedColumnError("no such column")) is None
    )
