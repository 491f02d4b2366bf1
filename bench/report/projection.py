"""Reports the projection of the architectures whose model the run confirms."""

from dataclasses import asdict
from typing import Any

from chandlery.bench.analysis.throughput.findings import Throughput
from chandlery.bench.analysis.throughput.projection import (
    PROJECTED_DAILY_VISITS,
    PROJECTION_ERROR_MAX,
    CapacityProjection,
    architecture_name,
)
from chandlery.bench.report.throughput import format_core_count
from chandlery.bench.results.document import (
    GroupHeading,
    Paragraph,
    ReportBlock,
    ReportRow,
    ReportTable,
    Section,
    format_count,
    format_number,
    join_with_and,
)

PROJECTION_NOTE = (
    "This is a projection, not a measurement. It gives the servers that the peak of "
    "the holiday curve needs, with no reserve for failures. Only web servers and "
    "followers are added. It is computed from CPU demand at saturation, and ignores "
    "disk, network and locks. The error is the largest one on targets that the model "
    "was not fitted on."
)


def capacity_projection_section(throughput: Throughput) -> Section:
    """Return the section that projects the run to larger shops. It is empty if no
    architecture was measured in two setups.
    """
    errors = throughput.projection_errors
    projections = throughput.projections
    rows: list[ReportRow] = []
    for mix in dict.fromkeys(projection.mix for projection in projections):
        if len(throughput.run.scenario.mix_names) > 1:
            rows.append(GroupHeading(mix))
        rows += [
            _projection_row(
                throughput, projection, errors[architecture_name(projection.target)]
            )
            for projection in projections
            if projection.mix == mix
        ]
    header = (
        "architecture of",
        "server size",
        *(f"{visits:,} visits per day" for visits in PROJECTED_DAILY_VISITS),
        "stops scaling at",
        "bottleneck",
        "error",
    )
    blocks: list[ReportBlock] = []
    if rows:
        table = ReportTable(header, rows, is_sortable=False, has_numeric_columns=True)
        blocks += [Paragraph(PROJECTION_NOTE), table]
    if refuted := [name for name in errors if errors[name] > PROJECTION_ERROR_MAX]:
        blocks.append(
            Paragraph(
                f"There is no projection for {join_with_and(refuted)}, because the "
                "model missed a measured target by more than "
                f"{PROJECTION_ERROR_MAX * 100:.0f} %."
            )
        )
    return Section("Projection", blocks, appears_in_markdown=True)


def _projection_row(
    throughput: Throughput, projection: CapacityProjection, error: float
) -> ReportRow:
    return [
        throughput.run.title(projection.target),
        format_core_count(projection.cores),
        *(
            format_count(count, "server") if count else "out of reach"
            for count in projection.servers.values()
        ),
        f"{format_number(projection.visits_per_day_max / 1e6, 2)} million",
        projection.bottleneck,
        f"{error * 100:.0f} %",
    ]


def capacity_projection_as_json(throughput: Throughput) -> dict[str, Any]:
    """Return the projection and its measured errors as JSON data. The setups of an
    architecture that the run does not confirm have null values.
    """
    setups = []
    projected = set()
    for projection in throughput.projections:
        counts = projection.servers
        servers = {str(visits): count for visits, count in counts.items()}
        setups.append(asdict(projection) | {"servers": servers})
        projected.add((architecture_name(projection.target), projection.mix))
    setups += [
        {
            "target": step.name,
            "cores": step.cores,
            "servers": dict.fromkeys(map(str, PROJECTED_DAILY_VISITS)),
            "visits_per_day_max": None,
            "bottleneck": None,
            "mix": mix,
        }
        for mix, steps in throughput.steps_by_mix.items()
        for step in steps
        if step.servers and (architecture_name(step.name), mix) not in projected
    ]
    errors = [
        asdict(check) | {"error": check.relative_error}
        for check in throughput.projection_checks
    ]
    return {"setups": setups, "errors": errors}
