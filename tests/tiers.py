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
    *_below("tests", "clients/ manual/ secrets/ tools/ test_installation.py"),
    *_below("tests/bench", "faults/ live/ story/test_page.py story/test_story.py"),
    *_below("tests/bench", "story/test_recording.py cluster/test_machines.py"),
    *_below("tests/bench", "story/test_controls.py story/test_walk.py"),
    "tests/bench/story/test_classroom.py",
    *_below("tests/bench", "clients/test_conformance.py load/test_workers.py"),
    *_below("tests/bench", "report/test_chart_rendering.py test_campaign.py"),
    *_below("tests/bench", "test_synthetic_target.py test_spof.py"),
    *_below("tests/bench", "test_sustained.py test_trial.py"),
    *_below("tests/central_baseline", "cli/test_main.py cli/test_maintenance.py"),
    *_below("tests/central_baseline", "manifests/ servers/test_haproxy.py"),
    *_below("tests/central_baseline", "test_conformance.py"),
    *_below("tests/central_baseline", "test_cache_saves.py test_cdn.py"),
    *_below("tests/central_baseline", "test_existing_database.py test_horizontal.py"),
    *_below("tests/central_baseline", "test_last_candles.py test_replicated.py"),
    *_below(
        "tests/central_baseline", "test_copying.py test_database.py test_single.py"
    ),
    *_below("tests/node", "hostile/ network/ rpc/explorer/"),
    "tests/contract_testing/testing/test_plugin.py",
    *_below("tests/node", "compiled/test_loading.py compiled/test_equivalence.py"),
    *_below("tests/node", "networks/test_manifests.py networks/test_repair.py"),
    *_below("tests/shop_contract", "storefront/ test_demo.py"),
)
"""Files and folders whose tests start servers, networks, browsers or installers."""

SYSTEM_FIXTURES = frozenset({"database_rung", "whole_rung"})
"""Fixtures that start a topology. If only one tier uses them, CI starts each once."""

SLOW = (
    *_below("tests", "test_packaging.py common/test_emulated_network.py"),
    *_below("tests/bench", "test_cli.py test_runs.py test_saturation.py"),
    *_below("tests/bench", "test_verdict.py analysis/test_projection.py"),
    *_below("tests/bench", "load/test_generator.py"),
    *_below("tests/bench/clients", "test_central.py test_nodes.py"),
    *_below("tests/bench/report", "test_caveats.py test_external.py"),
    *_below("tests/bench/report", "test_headline.py test_page.py test_publish.py"),
    *_below("tests/bench/report", "test_recovery.py test_regression.py"),
    *_below("tests/bench/report", "test_workloads.py"),
    *_below("tests/node", "networks/test_user_files.py rpc/test_live_node.py"),
    *_below("tests/node", "rpc/test_server.py"),
    *_below("tests/node/app", "test_node_files.py test_read_requests.py"),
    *_below("tests/node/cli", "test_bad_input.py test_dev.py test_doctor.py"),
    *_below("tests/node/cli", "test_recover.py"),
    *_below(
        "tests/contract_testing/devchain",
        "test_bulk_mining_blockhash.py test_fork_origin.py",
    ),
    *_below("tests/node/driver", "test_faults.py test_following.py"),
    *_below("tests/node/driver", "test_list_recipient.py test_proposals.py"),
    *_below("tests/node/execution", "test_archive.py test_differential.py"),
    *_below("tests/node/execution", "test_hardforks.py"),
    *_below("tests/node/simulation", "test_constant_delay.py test_disputes.py"),
    *_below("tests/node/simulation", "test_faults.py test_seeds.py"),
    *_below("tests/node/simulation", "test_transactions.py"),
    *_below("tests/node/transport", "test_admission.py test_listener.py test_mesh.py"),
    *_below("tests/shop_contract", "test_deploy.py conformance/test_matrix.py"),
    *_below("tests/shop_contract", "conformance/test_node.py"),
)
"""Slow files, whose tests take over two seconds together and over 0.1 s on average.
Leave some quick tests in every package.
"""


def assign_tiers(items: Iterable[pytest.Item]) -> None:
    """Mark the system tests and the slow tests. Smoke tests stay in the quick tier."""
    for item in items:
        if item.get_closest_marker("smoke"):
            continue
        fixtures = getattr(item, "fixturenames", ())
        if item.nodeid.startswith(SYSTEM) or not SYSTEM_FIXTURES.isdisjoint(fixtures):
            item.add_marker(pytest.mark.system)
        elif item.nodeid.startswith(SLOW):
            item.add_marker(pytest.mark.slow)
