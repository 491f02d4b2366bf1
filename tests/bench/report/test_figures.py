"""Tests that figures.json agrees with its reference, and keeps what was released."""

import json
import re
from dataclasses import replace
from pathlib import Path

import pytest

from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.observations import BlockStatistics, LimitHitCount
from chandlery.bench.analysis.published import read_run
from chandlery.bench.analysis.run import SweepAudit, analyse_run
from chandlery.bench.report.figures import run_as_json
from chandlery.bench.results.folder import RunFolder
from tests.bench.analysis import test_projection
from tests.bench.analysis.test_disasters import disaster_run, fault_events
from tests.bench.made_run import make_run
from tests.bench.released_runs import RELEASED_SCENARIO_NAMES, released_run
from tests.bench.report.test_external import BY_URL, CHAIN, external
from tests.bench.report.test_workloads import TOKENS, UNAUDITED, stored_run
from tools.reference.figures import load_descriptions
from tools.reference.source import REPOSITORY_ROOT

OBJECTS = load_descriptions()
PLAIN_TYPES = {
    "number": (int, float),
    "string": (str,),
    "boolean": (bool,),
    "object": (dict,),
    "number or string": (int, str),
}
RELEASED = json.loads(Path(__file__).with_name("released_figures.json").read_text())
"""The released keys of each object, and the released figures of `make_run`."""
scaling_run = test_projection.result


def figures_of(result):
    return json.loads(json.dumps(run_as_json(findings_of(result)), allow_nan=False))


def check_against_reference(value, type_text="run", path=""):
    """Assert that a value has the described type. Return the keys that it contains."""
    type_text = type_text.removeprefix("optional ")
    if type_text.startswith("map of "):
        item_type = type_text.removeprefix("map of ")
        return check_against_reference(
            [*value.values()], f"list of ({item_type})", path
        )
    if value is None:
        assert type_text.endswith(" or null"), f"{path} is null"
        return set()
    type_text = type_text.removesuffix(" or null")
    seen = set()
    if match := re.fullmatch(r"list of \(?(.*?)\)?", type_text):
        assert isinstance(value, list), path
        for item in value:
            seen |= check_against_reference(item, match[1], f"{path}[]")
    elif type_text in PLAIN_TYPES:
        assert type(value) in PLAIN_TYPES[type_text], path
    else:
        keys = OBJECTS[type_text]
        required = {key for key in keys if not keys[key].type.startswith("optional")}
        assert not value.keys() - keys.keys(), f"{path} has keys without a description"
        assert not required - value.keys(), f"{path} lacks described keys"
        for key, item in value.items():
            seen.add((type_text, key))
            seen |= check_against_reference(item, keys[key].type, f"{path}.{key}")
    return seen


def run_with_rare_keys(root):
    """Return a run with what only clusters, contracts and external chains report."""
    result = analyse_run(external(root, CHAIN, {"consensus": {"validators": 4}}))
    target = result.targets[1]
    trial = target.trials[0]
    usage = trial.resource_usage
    components = (replace(usage.components[0], sent_bytes_per_order=9.0),)
    trial = replace(
        trial,
        limits_hit=[LimitHitCount("rate limit", 3, "slow down")],
        block_statistics=BlockStatistics([1.0], None, None, None, 1, 1, 0, 0.5),
        resource_usage=replace(usage, components=components),
        buyer_session_result=replace(trial.buyer_session_result, mean_gas=21_000),
    )
    target = replace(
        test_projection.measured(target, machine_speed=5.0),
        trials=[trial],
        sweep_audits=[SweepAudit(1, trial.order_verdict, [])],
    )
    manifest = result.manifest | {
        "cluster": {"hosts": {}, "placements": {}},
        "left_out": [
            {"target": CHAIN, "load": "low", "repetition": 2, "reason": "time"}
        ],
        "not_run": ["the load sweep"],
        "lost_workers": [{"target": CHAIN, "trial": "trial-2", "reason": "no answer"}],
    }
    return replace(result, targets=[target], manifest=manifest)


@pytest.mark.slow
def test_reference_describes_exactly_the_keys_of_real_output(tmp_path, scaling_run):
    folders = [
        make_run(tmp_path),
        stored_run(tmp_path, TOKENS),
        stored_run(tmp_path, UNAUDITED),
        external(tmp_path, CHAIN, BY_URL),
    ]
    published = REPOSITORY_ROOT.glob("docs/results/*/results.json")
    folders += [RunFolder(path.parent) for path in published]
    seen = {("run", "report")}  # The command adds this key.
    disaster = disaster_run(tmp_path, "single", fault_events("disk-loss", "server1"))
    rare = [scaling_run, run_with_rare_keys(tmp_path), disaster]
    released = map(released_run, RELEASED_SCENARIO_NAMES)
    for result in [*map(read_run, folders), *released, *rare]:
        seen |= check_against_reference(figures_of(result))
    assert seen == {(name, key) for name, keys in OBJECTS.items() for key in keys}


def test_released_keys_stay():
    for name, keys in RELEASED["keys"].items():
        assert set(keys.split()) <= OBJECTS[name].keys(), name


def assert_contains(current, released, path=""):
    if isinstance(released, dict):
        for key, value in released.items():
            assert_contains(current[key], value, f"{path}.{key}")
    elif isinstance(released, list):
        for item, value in zip(current, released, strict=True):
            assert_contains(item, value, f"{path}[]")
    else:
        assert current == pytest.approx(released), path


def test_same_samples_give_the_released_figures(tmp_path):
    figures = figures_of(analyse_run(make_run(tmp_path)))
    assert_contains(figures["targets"][0], RELEASED["first_target"])
