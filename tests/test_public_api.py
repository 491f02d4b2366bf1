"""Tests of the public modules, and of the names that earlier releases documented.

After adding to the public API, run `python -m tests.test_public_api` to record it in
`public_api.txt`. A line of that file may change only so that old calls keep working.
"""

import inspect
import pickle
import re
import subprocess
import sys
from dataclasses import asdict, replace
from enum import EnumType
from pathlib import Path

import pytest

from chandlery import extensions
from chandlery.qbft import QbftSimulation
from tools.reference import python as reference

PINNED = Path(__file__).with_name("public_api.txt")
DOCUMENTED_EARLIER = {
    "bench.faults.injector": "NotRun",
    "bench.report.headline": "FAULT_NAMES",
    "node.consensus.engine": "Engine",
    "node.consensus.timers": "Turns",
    "node.devchain.fork_settings": "ForkRefused",
    "node.devchain.history": "CannotBringBack",
    "node.execution.dev": "RemoteFailed",
    "node.execution.executor": "Scratch",
    "node.simulation.plan": "HEAL_S Kind Lie Plan",
    "node.simulation.run": "Outcome",
    "node.simulation.checkers.verdict": "Verdict",
    "shop_contract.conformance.adapter": (
        "Ability ContractBackend Handle NodeBackend Sent"
    ),
    "shop_contract.conformance.random_vectors": "made_vector",
    "shop_contract.conformance.runner": "Vector",
    "shop_contract.keys": "point_to",
    "shop_contract.rules": "Reason",
    "shop_contract.conformance": "Ability ContractBackend Handle Sent Vector",
}
OLD_PROGRAM = (
    "".join(
        f"from chandlery.{module} import {', '.join(names.split())}\n"
        for module, names in DOCUMENTED_EARLIER.items()
    )
    + """
def summary(outcome: Outcome) -> tuple[float, int, str]:
    return outcome.cpu_s, outcome.plan.size, outcome.digest
print(Lie.BAD_ROOT, Ability.BATCH)
"""
)


def parameters_of(function):
    """Return a signature without annotations, whose text varies with the Python."""
    parameters = []
    for parameter in inspect.signature(function).parameters.values():
        default = parameter.default
        if not isinstance(default, int | float | str | tuple | type | None):
            default = ...
        if not parameter.name.startswith("_"):
            parameters.append(
                parameter.replace(annotation=parameter.empty, default=default)
            )
    return str(inspect.Signature(parameters))


def member_lines(cls):
    page = "\n".join(reference._render_class_section(cls, cls.__module__))
    for name in re.findall(r"(?m)^\| `(\w+)", page):
        member = getattr(cls, name, None)
        yield name + (parameters_of(member) if inspect.isfunction(member) else "")


def public_api_lines():
    for module in reference.PUBLIC_MODULES:
        for name in module.__all__:
            value = getattr(module, name)
            path = f"{module.__name__}.{name}"
            if isinstance(value, EnumType):
                yield from (f"{path}.{member}" for member in value.__members__)
                continue
            function = value.__init__ if isinstance(value, type) else value
            yield path + (
                parameters_of(function) if inspect.isfunction(function) else ""
            )
            is_workload = module is reference.workload and isinstance(value, type)
            if is_workload or value in reference.DOCUMENTED_CLASSES:
                yield from (f"{path}.{line}" for line in member_lines(value))


def run_python(folder, *arguments):
    done = subprocess.run(
        [sys.executable, *arguments], cwd=folder, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_public_names_and_signatures_equal_the_pinned_ones():
    assert [*public_api_lines()] == PINNED.read_text().splitlines()


def test_extensions_module_exports_the_extension_points_of_the_reference():
    groups = reference.EXTENSION_POINTS_BY_MODULE.values()
    assert {name for names in groups for name in names} == {*extensions.__all__}


@pytest.mark.slow
def test_documented_names_import_without_the_import_hooks(tmp_path):
    without_hooks = """
import sys
from chandlery.released import FormerNames, ReleasedNames
sys.meta_path.remove(FormerNames)
sys.meta_path.remove(ReleasedNames)
"""
    output = run_python(tmp_path, "-c", without_hooks + OLD_PROGRAM)
    assert output == "wrong state root batch\n"


@pytest.mark.long
def test_documented_names_pass_a_strict_type_check(tmp_path):
    arguments = ("-m", "mypy", "--strict", "--follow-imports=silent")
    assert "Success" in run_python(tmp_path, *arguments, "-c", OLD_PROGRAM)


@pytest.mark.slow
@pytest.mark.parametrize("plugin", ["no:chandlery", "early"])
def test_inner_names_import_however_pytest_loads_chandlery(tmp_path, plugin):
    (tmp_path / "early.py").write_text("import chandlery.node.simulation.plan")
    (tmp_path / "test_old.py").write_text("""
from chandlery.node.simulation.plan import Kind, quorum_of
from chandlery.node.testing.plugin import MARKS
def test_names():
    assert (quorum_of(4), Kind.SPLIT) == (3, "partition")
""")
    assert "1 passed" in run_python(tmp_path, "-m", "pytest", "-p", plugin)


@pytest.mark.slow
def test_unrelated_pytest_run_does_not_load_the_rename_table(tmp_path):
    (tmp_path / "test_other.py").write_text("""
import sys
def test_modules():
    assert "chandlery.node.testing.plugin" in sys.modules
    assert "chandlery.common.former" not in sys.modules
""")
    assert "1 passed" in run_python(tmp_path, "-m", "pytest")


def test_serialized_simulation_result_has_the_keys_of_both_releases():
    simulation = QbftSimulation(validators=4, seed=1)
    simulation.lose(0.25, at_s=1, until_s=2)
    result = simulation.run()
    stored = asdict(result)
    assert stored["digest"] == stored["event_log_digest"] == result.event_log_digest
    assert stored["acknowledged"] == stored["acknowledged_transaction_count"] > 0
    assert stored["plan"]["size"] == stored["plan"]["validator_count"] == 4
    (fault,) = stored["plan"]["faults"]
    assert fault["value"] == fault["numeric_parameter"] == 0.25
    assert type(result.plan.faults[0])(**fault) == result.plan.faults[0]
    assert asdict(pickle.loads(pickle.dumps(result))) == stored


@pytest.mark.parametrize("name", ["size", "validator_count"])
def test_replacing_a_field_by_either_name_changes_both(name):
    plan = replace(QbftSimulation(validators=4, seed=1).plan, **{name: 7})
    assert plan.size == plan.validator_count == 7


@pytest.mark.parametrize("name", ["size", "validator_count"])
def test_editing_one_name_of_a_serialized_field_is_not_silently_ignored(name):
    plan = QbftSimulation(validators=4, seed=1).plan
    with pytest.raises(TypeError, match="'validator_count' and its earlier name"):
        type(plan)(**asdict(plan) | {name: 7})


if __name__ == "__main__":
    PINNED.write_text("".join(f"{line}\n" for line in public_api_lines()))
