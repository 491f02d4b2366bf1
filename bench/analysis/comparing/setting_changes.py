"""Lists the differences in service, workload, scenario, seed, versions and machine that
may explain why two runs have different results.
"""

import tomllib
from collections.abc import Mapping
from typing import Any

from chandlery.bench.analysis.comparing.changes import pair_targets
from chandlery.bench.analysis.run import RunResult
from chandlery.bench.results.allowance import CPU_ALLOWANCE_KEY
from chandlery.bench.results.folder import from_json_data
from chandlery.bench.results.records import ServiceRecord
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.shop import SHOP_WORKLOAD

# Machine facts that change from minute to minute; not reported as differences.
FLUCTUATING_MACHINE_PROPERTIES = ("disk_free_bytes", "load_average_1min", "fsync_ms")


def service_differences(a: RunResult, b: RunResult) -> list[str]:
    """Describe each difference between the services that two runs measured."""
    first, second = a.typed_manifest, b.typed_manifest
    lines = []
    for earlier, target in pair_targets(a, b):
        old = first.services.get(earlier.name)
        new = second.services.get(target.name)
        if old and new:
            lines += _field_differences("service", *map(_service_identity, (old, new)))
            if old.command == new.command and old.command_sha256 != new.command_sha256:
                lines.append(f"service command: a hidden part of {new.command}")
        elif a.manifest.get("service_sha256") != b.manifest.get("service_sha256"):
            lines.append("service command: another --service")
        old_address = first.target_as_requested(earlier.name).partition("=")[2]
        new_address = second.target_as_requested(target.name).partition("=")[2]
        if old_address != new_address:
            addresses = f"{old_address or 'local'} and {new_address or 'local'}"
            lines.append(f"address of {target.name}: {addresses}")
    return list(dict.fromkeys(lines))


def _service_identity(service: ServiceRecord) -> dict[str, str]:
    digests = service.sha256_by_file.items()
    return {
        "command": service.command,
        "commit": service.commit or "none",
        **{f"file {path}, SHA-256": digest[:12] for path, digest in digests},
    }


def manifest_differences(a: Mapping[str, Any], b: Mapping[str, Any]) -> list[str]:
    """Describe each difference between two manifests in one line."""
    lines = []
    if a.get("scenario_source") != b.get("scenario_source"):
        stored = [manifest.get("scenario", {}).get("workload") for manifest in (a, b)]
        lines += _field_differences("workload", *map(_workload_identity, stored))
        old, new = map(_scenario_settings, (a, b))
        unset = dict.fromkeys(old | new, "not set")
        lines += _field_differences("scenario", unset | old, unset | new)
        lines = lines or ["scenario: the same settings in another text"]
    for name in ("seed", "targets"):
        if a.get(name) != b.get(name):
            lines.append(f"{name}: {a.get(name)} and {b.get(name)}")
    allowances = [manifest.get(CPU_ALLOWANCE_KEY, {}) for manifest in (a, b)]
    lines += _field_differences("allowance", *_shared_fields(*allowances))
    lines += _field_differences("package", a.get("packages", {}), b.get("packages", {}))
    machines = [manifest.get("machine", {}) for manifest in (a, b)]
    lines += _field_differences("machine", *_shared_fields(*machines))
    return lines


def _scenario_settings(manifest: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's settings under their keys in a scenario, such as `knee.rounds`."""
    settings: dict[str, Any] = {}
    for name, value in tomllib.loads(manifest.get("scenario_source", "")).items():
        if name not in ("workload", "summary", "targets", "seed"):
            settings |= _flatten(name, value)
    return settings


def _flatten(key: str, value: Any) -> dict[str, Any]:
    if isinstance(value, dict):
        parts = {f"{key}.{name}": item for name, item in value.items()}
    elif isinstance(value, list) and value and isinstance(value[0], dict):
        # A name still finds its table after another one was inserted before it.
        names = [table.get("name") or table.get("trial") for table in value]
        labels = (
            names if all(names) and len({*names}) == len(names) else range(len(names))
        )
        parts = {f"{key}[{n}]": item for n, item in zip(labels, value, strict=True)}
    else:
        return {key: value}
    settings: dict[str, Any] = {}
    for name, item in parts.items():
        settings |= _flatten(name, item)
    return settings


def _shared_fields(a: Mapping[str, Any], b: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Leave out advice to the user, and fields that only one run recorded."""
    names = a.keys() & b.keys() if a and b else a.keys() | b.keys()
    names.discard("remedy")
    return [{name: side[name] for name in names & side.keys()} for side in (a, b)]


def _workload_identity(stored: Mapping[str, Any] | None) -> dict[str, str]:
    """Return what identifies the workload of a manifest's scenario, as text."""
    workload: WorkloadProfile = (
        from_json_data(WorkloadProfile, stored) if stored else SHOP_WORKLOAD
    )
    if not workload.file:
        return {"name": workload.name}
    return {
        "name": workload.name,
        "audited writes": ", ".join(workload.audited) or "none",
        **{
            f"{op.kind} {op.name}, weight": f"{op.weight:g}"
            for op in workload.operations
        },
        **{f"file {d.path}, SHA-256": d.sha256[:12] for d in workload.digests},
    }


def _field_differences(
    kind: str, a: Mapping[str, Any], b: Mapping[str, Any]
) -> list[str]:
    names = sorted({*a, *b} - set(FLUCTUATING_MACHINE_PROPERTIES))
    return [
        f"{kind} {name}: {a.get(name, 'none')} and {b.get(name, 'none')}"
        for name in names
        if a.get(name) != b.get(name)
    ]
