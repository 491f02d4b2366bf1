"""Assigns tests to the tiers that the Makefile selects by marker.

A test without a marker is quick and runs in `make test`. The tables here mark whole
files and folders; single tests carry their marker themselves. CONTRIBUTING.md describes
the tiers.
"""

from collections.abc import Iterable

import pytest


def _below(folder: str, names: str) -> tuple[str, ...]:
    return tuple(f"{folder}/{name}" for name in names.split())


SYSTEM = (
    *_below("tests", "clients/ secrets/ tools/"),
    *_below("tests", "test_documents.py test_installation.py"),
    *_below("tests/bench", "faults/ live/ story/test_page.py story/test_story.py"),
    *_below("tests/bench", "story/test_recording.py cluster/test_machines.py"),
    *_below("tests/bench", "clients/test_conformance.py load/test_workers.py"),
    *_below("tests/bench", "report/test_chart_rendering.py test_campaign.py"),
    *_below("tests/bench", "test_synthetic_target.py test_spof.py"),
    *_below("tests/bench", "test_sustained.py test_trial.py"),
    *_below("tests/central_baseline", "cli/test_main.py cli/test_maintenance.py"),
    *_below("tests/central_baseline", "manifests/ servers/test_haproxy.py"),
    *_below("tests/central_baseline", "test_cache_saves.py test_cdn.py"),
    *_below("tests/central_baseline", "test_existing_database.py test_horizontal.py"),
    *_below("tests/central_baseline", "test_last_candles.py test_replicated.py"),
    *_below(
        "tests/central_baseline", "test_copying.py test_database.py test_single.py"
    ),
    *_below("tests/node", "hostile/ network/ rpc/explorer/ testing/test_plugin.py"),
    *_below("tests/node", "compiled/test_loading.py compiled/test_equivalence.py"),
    *_below("tests/node", "networks/test_manifests.py networks/test_repair.py"),
    *_below("tests/shop_contract", "storefront/ test_demo.py"),
)
"""Files and folders whose tests start servers, networks, browsers or installers."""


def mark_system_tests(items: Iterable[pytest.Item]) -> None:
    """Mark the tests in `SYSTEM`, except for the smoke tests among them."""
    for item in items:
        if item.nodeid.startswith(SYSTEM) and not item.get_closest_marker("smoke"):
            item.add_marker(pytest.mark.system)
