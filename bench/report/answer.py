"""Words a run's answer, in at most four sentences.

    print(answer_text(findings))

Each sentence is a fixed template. `analysis.judging.choice` decides what it says. Its
only figure is an outage that the first table shows for one of the faults that it names.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from chandlery.bench.analysis.comparing.comparison import Figure, clear_winner
from chandlery.bench.analysis.failures.outcome import PAUSE_S_MAX
from chandlery.bench.analysis.findings import RunFindings
from chandlery.bench.analysis.judging.choice import (
    ChoiceFindings,
    Recommendation,
    qualified,
    recommendations,
)
from chandlery.bench.report.failures.outcomes import rounded_outage_s
from chandlery.bench.workload.wording import capitalized

NOUN_BY_FAULT_TRIAL = {
    "one machine is lost": "a lost machine",
    "one disk is lost": "a lost disk",
    "two disks are lost": "two lost disks",
    "one disk corrupts data": "corrupted data",
    "all servers lose power": "a power loss",
    "the leader is partitioned": "a partition",
    "an administrator makes a mistake": "an administrator's mistake",
    "one operator is dishonest": "a dishonest operator",
    "two operators are dishonest": "two dishonest operators",
    "the owner's credentials are stolen": "stolen credentials",
    "machine loss": "a lost machine",
    "region outage": "a lost region",
}
"""How a sentence names the shipped fault trials. Other names are quoted."""
COST_RATIO_MIN = 1.5
"""The answer mentions a higher latency or CPU time only above this factor."""
NO_NEED = "If faults do not matter"
NOTHING_QUALIFIES = "No target was shown to meet the SLO and pass every check."
NO_FAULT_TESTED = "This run compared no faults, so it recommends no target."

type Amounts = Mapping[str, float | None]
type Cost = tuple[str, float, Amounts]
"""The words for a cost, the factor above which it counts, and each target's amount."""


class Sentence(NamedTuple):
    """One sentence of the answer, with the need to which it responds."""

    need: str
    text: str


def answer_text(findings: RunFindings) -> str:
    """Return the answer as one paragraph."""
    return " ".join(sentence.text for sentence in answer(findings))


def answer(findings: RunFindings) -> list[Sentence]:
    """Return the sentences with which every report opens."""
    run, choice = findings.run, findings.choice
    if not run.measured:
        return [Sentence("No fault", "Nothing was measured: no trial was completed.")]
    titles = {target.name: target.title for target in run.deployments}
    latencies = findings.latency.comparable_latencies
    if choice.faults or len(titles) == 1 or not qualified(choice.options):
        peaks = findings.throughput
        cpu_ms = {
            n: peaks.targets[n].peak_cpu_ms_per_order for n in peaks.comparable_peaks
        }
        return choice_sentences(choice, titles, latencies, cpu_ms)
    winners = {
        "lowest median latency": clear_winner(latencies, run.margin),
        "highest throughput": clear_winner(
            findings.throughput.comparable_peaks, run.margin
        ),
    }
    return [Sentence("No fault", NO_FAULT_TESTED)] + [
        Sentence(capitalized(quality), f"{titles[name]} had the {quality}.")
        for quality, name in winners.items()
        if name in [option.name for option in qualified(choice.options)]
    ]


def choice_sentences(
    choice: ChoiceFindings,
    titles: Mapping[str, str],
    latencies: Mapping[str, Figure],
    cpu_ms: Amounts | None = None,
) -> list[Sentence]:
    """Say which target to choose for which faults, and which faults none survived."""
    if not (steps := recommendations(choice)):
        return [Sentence("No fault", NOTHING_QUALIFIES)]
    if len(titles) == 1:
        sentences = _only_target(steps[0], titles[steps[0].option.name])
        return sentences + _unmet_needs(choice, "It did not survive", "it")
    costs: list[Cost] = [
        ("higher latency", COST_RATIO_MIN, {n: f.value for n, f in latencies.items()}),
        ("more servers", 1, {one.name: one.server_count for one in choice.options}),
        ("higher CPU use", COST_RATIO_MIN, cpu_ms or {}),
    ]
    sentences, named = [], []
    for step in steps:
        named += [option.name for option in (step.option, step.faster) if option]
        sentences.append(_advice(step, titles, _first_cost(named[-2:], costs)))
    return sentences + _unmet_needs(choice, "None survived", "any target")


def _only_target(step: Recommendation, title: str) -> list[Sentence]:
    sentences = [Sentence("No fault", f"{title} met the SLO.")]
    if step.gains:
        faults = _faults(step.gains, "and")
        text = f"It survived {faults}{_with(_outage(step))}."
        sentences.append(Sentence(capitalized(faults), text))
    return sentences


def _advice(step: Recommendation, titles: Mapping[str, str], cost: str) -> Sentence:
    """`cost` is that of the last target that the sentence names."""
    need = f"To survive {_faults(step.gains, 'or')}" if step.gains else NO_NEED
    text = f"{need}, choose {title_in_sentence(titles[step.option.name])}"
    if step.faster is None:
        return Sentence(need, f"{text}{_with(_outage(step), cost)}.")
    other = title_in_sentence(titles[step.faster.name])
    but = cost and f" but {cost}"
    return Sentence(
        need, f"{text}{_with(_outage(step))}, or {other} for shorter outages{but}."
    )


def _with(*costs: str) -> str:
    return f", with {' and '.join(filter(None, costs))}" if any(costs) else ""


def _outage(step: Recommendation) -> str:
    """Quote the table's longest outage in the step's faults, unless it is brief."""
    outage_s = step.option.outage_s(step.gains)
    text = f"outages up to {rounded_outage_s(outage_s):g} s"
    return text if outage_s >= PAUSE_S_MAX else ""


def _first_cost(pair: Sequence[str], costs: Iterable[Cost]) -> str:
    """Name the first cost in which a pair's second target exceeds the first, or ""."""
    for words, ratio_min, amounts in costs:
        before, after = amounts.get(pair[0]), amounts.get(pair[-1])
        if before and after and after > ratio_min * before:
            return words
    return ""


def _unmet_needs(choice: ChoiceFindings, opening: str, subject: str) -> list[Sentence]:
    """Name the faults that every target failed, or else those that lack evidence."""
    options = choice.options
    unmet = [f for f in choice.faults if not any(f in o.survived for o in options)]
    failed = [f for f in unmet if all(f in option.failed for option in options)]
    if not unmet:
        return []
    faults = _faults(failed or unmet, "or")
    if not failed:
        opening = f"The run does not show that {subject} survives"
    return [Sentence(f"To survive {faults}", f"{opening} {faults} unaided.")]


def _faults(names: Iterable[str], conjunction: str) -> str:
    *others, last = (NOUN_BY_FAULT_TRIAL.get(name, f'"{name}"') for name in names)
    return f"{', '.join(others)} {conjunction} {last}" if others else last


def title_in_sentence(title: str) -> str:
    """Return a title as it reads inside a sentence."""
    if title.startswith(("Three ", "Redundant ", "Replicated ")):
        return title[0].lower() + title[1:]
    if title.startswith(("Single ", "External ")) or "-validator " in title:
        return f"the {title[0].lower()}{title[1:]}"
    return title
