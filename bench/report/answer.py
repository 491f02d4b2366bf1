"""Words a run's answer, in at most four sentences.

    print(answer_text(findings))

Each sentence is a fixed template. `analysis.judging.choice` decides what it says.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from chandlery.bench.analysis.comparing.comparison import Figure, clear_winner
from chandlery.bench.analysis.findings import RunFindings
from chandlery.bench.analysis.judging.choice import (
    ChoiceFindings,
    Recommendation,
    qualified,
    recommendations,
)
from chandlery.bench.results.document import format_number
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
SLOWDOWN_MIN = 1.5
"""The answer mentions a higher latency only from this factor on."""
NOTHING_QUALIFIES = "No target was shown to meet the SLO and pass every check."
NO_FAULT_TESTED = "This run compared no faults, so it recommends no target."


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
        return choice_sentences(choice, titles, latencies)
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
    choice: ChoiceFindings, titles: Mapping[str, str], latencies: Mapping[str, Figure]
) -> list[Sentence]:
    """Say which target to choose for which faults, and which faults none survived."""
    if not (steps := recommendations(choice)):
        return [Sentence("No fault", NOTHING_QUALIFIES)]
    if len(titles) == 1:
        sentences = _only_target(steps[0], titles[steps[0].option.name])
        return sentences + _unmet_needs(choice, "It did not survive", "it")
    sentences = [_advice(step, titles[step.option.name], latencies) for step in steps]
    return sentences + _unmet_needs(choice, "None survived", "any target")


def _only_target(step: Recommendation, title: str) -> list[Sentence]:
    sentences = [Sentence("No fault", f"{title} met the SLO.")]
    if step.gains:
        faults = _faults(step.gains, "and")
        outage = f", with {_outage(step)}" if step.option.outage_s else ""
        sentences.append(
            Sentence(capitalized(faults), f"It survived {faults}{outage}.")
        )
    return sentences


def _advice(
    step: Recommendation, title: str, latencies: Mapping[str, Figure]
) -> Sentence:
    goals, costs = [], []
    if step.gains:
        goals.append(f"survive {_faults(step.gains, 'or')}")
    if step.shortens_outage:
        goals.append(_shorter_outage(step.option.outage_s))
    elif step.option.outage_s:
        costs.append(_outage(step))
    if (factor := _slowdown(step, latencies)) >= SLOWDOWN_MIN:
        costs.append(f"{format_number(factor, 2)} times the latency")
    need = (
        f"To {', or to '.join(goals)}" if goals else "If you need not survive a fault"
    )
    cost = f", and expect {' and '.join(costs)}" if costs else ""
    return Sentence(need, f"{need}, choose {_in_sentence(title)}{cost}.")


def _outage(step: Recommendation) -> str:
    return f"an outage of up to {format_number(step.option.outage_s, 2)} s"


def _shorter_outage(outage_s: float) -> str:
    if not outage_s:
        return "avoid that outage"
    return f"cut that outage to {format_number(outage_s, 2)} s"


def _slowdown(step: Recommendation, latencies: Mapping[str, Figure]) -> float:
    """Return the median latency as a multiple of the previous target's, or 0."""
    if step.previous is None or not {step.option.name, step.previous.name} <= {
        *latencies
    }:
        return 0.0
    return latencies[step.option.name].value / latencies[step.previous.name].value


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
    return [Sentence(f"To survive {faults}", f"{opening} {faults}.")]


def _faults(names: Iterable[str], conjunction: str) -> str:
    *others, last = (NOUN_BY_FAULT_TRIAL.get(name, f'"{name}"') for name in names)
    return f"{', '.join(others)} {conjunction} {last}" if others else last


def _in_sentence(title: str) -> str:
    """Return a title as it reads after "choose"."""
    if title.startswith(("Three ", "Redundant ", "Replicated ")):
        return title[0].lower() + title[1:]
    if title.startswith(("Single ", "External ")) or "-validator " in title:
        return f"the {title[0].lower()}{title[1:]}"
    return title
