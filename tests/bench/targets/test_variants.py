"""Tests of two versions of a service in one run, and of the record of a service."""

import shlex
from dataclasses import replace
from pathlib import Path

import pytest

from chandlery.bench.commands.workload_options import (
    WorkloadOptions,
    apply_workload_to_targets,
    load_chosen_workload,
    load_stored_workload,
    targets_for_variants,
)
from chandlery.bench.errors import BenchError
from chandlery.bench.targets.launch import up_command
from chandlery.bench.targets.service_record import record_service
from chandlery.bench.targets.spec import (
    parse_target,
    parse_targets,
    spec_with_detection_timeout,
)
from chandlery.bench.workload.profile import UserApplication
from chandlery.bench.workload.reading import parse_scenario
from chandlery.bench.workload.scenario import faults_for_target

WORKLOAD = Path(__file__).parents[3] / "examples/tokens/workload.py"


def specs_of(targets, *variants):
    options = WorkloadOptions(WORKLOAD, variants=variants)
    specs = parse_targets(targets_for_variants(targets, options))
    return apply_workload_to_targets(specs, load_chosen_workload(options))


def test_each_topology_runs_each_variant_with_its_folder_or_command(tmp_path):
    old, new, chain = specs_of(
        ["redundant", "validators-4"], f"old={tmp_path}", "new=python next.py"
    )
    assert (old.name, new.name) == ("redundant@old", "redundant@new")
    assert chain.name == "validators-4"
    for spec, command, folder in (
        (old, "python service.py", tmp_path),
        (spec_with_detection_timeout(old, 30), "python service.py", tmp_path),
        (new, "python next.py", WORKLOAD.parent),
    ):
        expected = {"redundant", f"--service={command}", f"--service-dir={folder}"}
        assert expected <= {*up_command(spec, tmp_path)}


@pytest.mark.parametrize("name", ["replicated-web-4-detect-20s", "validators-4-pyevm"])
def test_variant_of_the_shop_starts_and_fails_like_the_plain_target(tmp_path, name):
    plain, variant = parse_target(name), parse_target(f"{name}@b")
    assert up_command(variant, tmp_path) == up_command(plain, tmp_path)
    scenario = parse_scenario(f'[[fault]]\nkind = "kill"\ntargets = ["{name}"]', "s")
    assert faults_for_target(scenario, variant.name) == scenario.faults


@pytest.mark.parametrize(
    ("target", "variants", "cause"),
    [
        ("single", ["a=."], "at least twice"),
        ("single", ["a=.", "a=.."], "same name"),
        ("single", ["a=.", "serve --token=hunter2"], "NAME=FOLDER"),
        ("single", ["a=.", "b="], "NAME=FOLDER"),
        ("single", ["a=.", "b=../hunter2"], "no such folder"),
        ("single", ["a=.", "b=serve 'hunter2"], "incomplete"),
        ("single@c", ["a=.", "b=."], "variants are a, b"),
        ("single@a", ["a=.", "b=."], "no target runs b"),
        ("validators-4", ["a=.", "b=."], "no target runs a or b"),
        ("single@a-size-2", [], "comes last"),
        ("single@../a", [], "letters"),
    ],
)
def test_bad_variant_is_refused_without_repeating_its_command(target, variants, cause):
    with pytest.raises(BenchError, match=cause) as refusal:
        specs_of([target], *variants)
    assert "hunter2" not in str(refusal.value)


def test_stored_run_resumes_only_with_the_same_variants(tmp_path):
    options = WorkloadOptions(WORKLOAD, variants=("a=serve 1", "b=serve 2"))
    profile = load_chosen_workload(options).loaded_file.workload_profile
    manifest = {"variants_sha256": options.variants_digest}
    assert load_stored_workload(profile, manifest, tmp_path, options, print).variants
    for variants in ((), ("a=serve 2", "b=serve 1")):
        others = replace(options, variants=variants)
        with pytest.raises(BenchError, match="--variant"):
            load_stored_workload(profile, manifest, tmp_path, others, print)


@pytest.mark.parametrize(
    ("arguments", "shown"),
    [
        ("--workers 4 -b $HOST:$PORT", "--workers 4 -b $HOST:$PORT"),
        ("hunter2 --db hunter2 --db=hunter2", "*** --db *** --db=***"),
        ("-xhunter2 DB=hunter2 http://u:hunter2@db", "-x*** DB=*** ***"),
        ("--password sleep", "--password ***"),
        pytest.param("x" * 5000, "***", id="longer than a path"),
    ],
)
def test_recorded_command_keeps_only_harmless_words(tmp_path, arguments, shown):
    (tmp_path / "app.py").write_text("")
    command = ("python", "app.py", *shlex.split(arguments))
    record = record_service(UserApplication(tmp_path, command))
    assert record.command == f"python app.py {shown}"
    assert [*record.sha256_by_file] == ["app.py"]
