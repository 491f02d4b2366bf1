"""Restores the module search path, and shortens the audit's pauses."""

import sys

import pytest

from chandlery.bench.harness import adapter, precheck


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(precheck, "READ_BACK_PAUSE_S", 0)
    monkeypatch.setattr(adapter, "CONFIRM_LOSS_AFTER_S", 0)


@pytest.fixture(autouse=True)
def own_search_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))
