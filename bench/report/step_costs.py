"""Says what each scaling step bought and what it cost, and why one gained nothing."""

from collections.abc import Iterator

from chandlery.bench.analysis.throughput.findings import Throughput
from chandlery.bench.analysis.throughput.scaling import ScalingStep
from chandlery.bench.analysis.throughput.tiers import TierUsage
from chandlery.bench.report.scaling import table_of_steps
from chandlery.bench.report.setups import STALENESS_NOTE, staleness_text
from chandlery.bench.report.throughput import peak_limit_phrase
from chandlery.bench.results.document import (
    BulletList,
    Paragraph,
    ReportBlock,
    ReportTable,
    Section,
    as_terminal_lines,
    format_milliseconds,
    format_number,
)
from chandlery.bench.results.terminal_text import wrap_line

TITLE = "What each step bought and cost"
TERMINAL_LEGEND = (
    "DB CPU is per session. Standbys: share of transactions. Cache, edges: hit ratio."
)
USED_SHARE_MIN = 0.01
"""A tier counts as unused below this share, which health checks alone can reach."""


def step_costs_section(throughput: Throughput) -> Section:
    """Return the section. It is empty unless the run has scaling steps, or a target
    with a cache.
    """
    usages = [r.tier_usage for t in throughput.targets.values() for r in t.rounds]
    has_cache = any(usage.cache_hit_ratio is not None for usage in usages)
    if not (usages and (throughput.run.is_scaling_run or has_cache)):
        return Section(TITLE, [])
    note = (
        "Cores are the sum of the servers' allowances. DB CPU is that of all database "
        "servers per session at the peak. The read latency is "
        f"the median at a light load, without CPU limits. {STALENESS_NOTE} Standbys "
        "show their share of the database transactions. The cache's hit ratio covers "
        "its lookups, and the edges' covers all requests, including writes."
    )
    blocks: list[ReportBlock] = [
        step_costs_table(throughput),
        BulletList([*explain_steps(throughput)]),
        Paragraph(note, "soft"),
    ]
    return Section(TITLE, blocks, appears_in_markdown=True)


def step_costs_lines(throughput: Throughput) -> list[str]:
    """Return the section's table and explanations for a terminal."""
    if not step_costs_section(throughput).blocks:
        return []
    texts = [TERMINAL_LEGEND, *(f"- {line}" for line in explain_steps(throughput))]
    return [
        *as_terminal_lines([step_costs_table(throughput)]),
        *(line for text in texts for line in wrap_line(text, indent="  ")),
    ]


def step_costs_table(throughput: Throughput) -> ReportTable:
    """Return each step's size, database load, read latency and hit ratios, by mix."""

    def cells(step: ScalingStep, _mix: str) -> list[str | None]:
        usage = step.tier_usage
        cpu_ms = step.database_cpu_ms_per_session
        read_ms = step.read_latency_ms
        return [
            format_number(step.total_cores) if step.servers else None,
            "" if cpu_ms is None else format_milliseconds(cpu_ms),
            None if read_ms is None else format_milliseconds(read_ms),
            staleness_text(throughput.run.deployment(step.name)),
            _percent(usage.standby_share),
            _percent(usage.cache_hit_ratio),
            _percent(usage.edge_hit_ratio),
        ]

    header = ("cores", "DB CPU", "read", "staleness", "standbys", "cache", "edges")
    return table_of_steps(throughput, header, cells)


def _percent(fraction: float | None) -> str:
    return "" if fraction is None else f"{fraction * 100:.0f} %"


def explain_steps(throughput: Throughput) -> Iterator[str]:
    """Yield a line for each step without a clear gain, which gives the reason."""
    mixes = throughput.run.scenario.mix_names
    for mix in mixes:
        for step in throughput.steps_by_mix[mix]:
            if step.base is None or step.gain is None:
                continue
            if step.is_clear_change and step.gain > 1:
                continue
            where = f' under "{mix}"' if len(mixes) > 1 else ""
            reasons = [_limit_sentence(step, step.base)]
            reasons += _added_tier_sentences(throughput, step.tier_usage, step.base)
            yield f"Step {step.number} has no clear gain{where}. {' '.join(reasons)}"


def _limit_sentence(step: ScalingStep, base: ScalingStep) -> str:
    assert step.peak is not None, "a step with a gain has a peak"
    assert base.peak is not None, "and so has its base"
    after = peak_limit_phrase(step.peak)
    if not step.saturated_role:
        return f"No server is known to have limited it ({after})."
    if step.saturated_role != base.saturated_role:
        before = peak_limit_phrase(base.peak)
        return f"It is {after} (step {base.number}: {before})."
    role = step.saturated_role
    if step.cores_for(role) > base.cores_for(role):
        return f"It is still {after}, and its rounds show no clear effect of more CPU."
    if role == "database":
        return f"It is still {after}, whose primary commits every write."
    if role == "validator":
        return f"It is still {after}, each of which executes every write."
    return f"It is still {after}, like step {base.number}."


def _added_tier_sentences(
    throughput: Throughput, usage: TierUsage, base: ScalingStep
) -> Iterator[str]:
    """Say how much the application used each tier that the base lacks."""
    counts = base.server_counts
    if usage.standby_share is not None and counts["database"] <= 1:
        if usage.standby_share < USED_SHARE_MIN:
            yield "The application does not read from the standbys."
        else:
            yield f"The standbys ran {_percent(usage.standby_share)} of transactions."
    if usage.cache_lookups_per_session is not None and not counts["cache"]:
        if usage.cache_lookups_per_session:
            lookups = format_number(100 * usage.cache_lookups_per_session, 2)
            sessions = throughput.run.wording.session_plural
            yield f"The cache had {lookups} lookups per 100 {sessions}."
        else:
            yield "The application does not read from the cache."
    if usage.edge_hit_ratio is not None and not counts["edge"]:
        if usage.edge_hit_ratio < USED_SHARE_MIN:
            yield "The edges answered almost nothing; check the Cache-Control headers."
        else:
            yield f"The edges answered {_percent(usage.edge_hit_ratio)} of requests."
