"""Property tests of the answer, which read its sentences back as a reader would."""

import random
import re
from collections import Counter
from dataclasses import replace

import pytest

from chandlery.bench.analysis.comparing.comparison import Figure
from chandlery.bench.analysis.failures.outcome import FaultOutcome, Grade
from chandlery.bench.analysis.judging.choice import (
    ChoiceFindings,
    Option,
    qualified,
    recommendations,
)
from chandlery.bench.analysis.judging.slo import Disqualification
from chandlery.bench.analysis.terms import workload_wording
from chandlery.bench.report.answer import choice_sentences
from chandlery.bench.report.failures.outcomes import outcome_text
from tests.bench.made_run import SCENARIO
from tests.common.wording import figures_in

WORDING = workload_wording(SCENARIO.workload)
FAULTS = ("f0", "f1", "f2")
RUNS = 3000


def random_choice(generator: random.Random) -> ChoiceFindings:
    options = [
        Option(
            name=f"t{number}",
            is_chain=generator.random() < 0.5,
            server_count=generator.randint(1, 4),
            cost=(generator.randint(1, 4),),
            disqualification=generator.choice([None] * 6 + [*Disqualification][:1]),
            outcomes={
                fault: FaultOutcome(
                    generator.choice([*Grade, Grade.RECOVERED]),
                    generator.choice([0.4, 1.26, 9.0, 23.7]),
                    is_audited=generator.random() < 0.95,
                )
                for fault in FAULTS
                if generator.random() < 0.9
            },
        )
        for number in range(generator.randint(1, 5))
    ]
    return ChoiceFindings(options, FAULTS)


def survives(option: Option, fault: str) -> bool:
    outcome = option.outcomes.get(fault)
    return bool(outcome and outcome.grade <= Grade.RECOVERED and outcome.is_audited)


def longest_outage_s(option: Option, faults) -> float:
    outcomes = [option.outcomes[fault] for fault in faults if survives(option, fault)]
    return max((o.downtime_s for o in outcomes if o.grade), default=0.0)


def check_advice(text, named, before, latencies) -> None:
    """`named` are the sentence's targets, and `before` those of earlier sentences."""
    faults = re.findall(r"f\d", text)
    assert faults or not before, "a further target survives a further fault"
    assert not any(option.disqualification for option in named)
    assert all(survives(option, fault) for option in named for fault in faults)
    first, *others = (longest_outage_s(option, faults) for option in named)
    assert all(outage_s < first / 5 for outage_s in others)
    if figures := figures_in(text):
        cells = [outcome_text(named[0].outcomes[fault], WORDING) for fault in faults]
        assert f"outage {figures[0]:g} s" in cells
    assert figures == ([pytest.approx(first, rel=0.05)] if first >= 1 else [])
    pair = [*before, *named][-2:]
    medians = [latencies[option.name].value for option in pair]
    is_slower = medians[-1] > 1.5 * medians[0]
    is_larger = pair[-1].server_count > pair[0].server_count
    assert ("higher latency" in text) is is_slower
    assert ("more servers" in text) is (is_larger and not is_slower)


def check_omissions(text, options) -> None:
    """The answer begins with the cheapest target, and hides no better one."""
    fit = [option for option in options if not option.disqualification]
    named = [one for n in re.findall(r"t\d", text) for one in fit if one.name == n]
    if not fit:
        return
    assert named[0] is min(fit, key=lambda one: (one.is_chain, one.cost))
    counts = {one.name: sum(survives(one, fault) for fault in FAULTS) for one in fit}
    assert max(counts[one.name] for one in named) == max(counts.values())
    if not all(any(survives(one, fault) for one in options) for fault in FAULTS):
        assert re.search("None survived|did not survive|does not show", text)


def test_each_sentence_is_true_of_the_outcomes():
    generator = random.Random(1)
    seen = Counter()
    for _ in range(RUNS):
        choice = random_choice(generator)
        options = {option.name: option for option in choice.options}
        latencies = {name: Figure([generator.uniform(1, 30)]) for name in options}
        sentences = choice_sentences(choice, {n: n for n in options}, latencies)
        assert 1 <= len(sentences) <= 4
        check_omissions(" ".join(text for _, text in sentences), choice.options)
        before = []
        for _, text in sentences:
            faults = re.findall(r"f\d", text)
            pairs = [(option, fault) for option in options.values() for fault in faults]
            if text.startswith("No target was shown"):
                assert all(option.disqualification for option in options.values())
            elif text.startswith(("None survived", "It did not survive")):
                assert all(o.outcomes[f].grade > Grade.RECOVERED for o, f in pairs)
            elif text.startswith("The run does not show"):
                assert not any(survives(*pair) for pair in pairs)
            elif text == "t0 met the SLO.":
                assert options["t0"].disqualification is None
            else:
                named = [options[name] for name in re.findall(r"t\d", text) or ["t0"]]
                check_advice(text, named, before, latencies)
                before += named
            seen.update(re.findall(r"^\w+ \w+|shorter|higher|more", text))
    assert len(seen) == 11, "each kind of sentence must occur"


def worsened(option: Option, generator: random.Random) -> Option:
    fault = generator.choice(FAULTS)
    outcomes = dict(option.outcomes)
    if generator.random() < 0.1:
        return replace(option, disqualification=Disqualification.MISSED_SLO)
    if (outcome := outcomes.pop(fault, None)) and generator.random() < 0.8:
        grade = Grade(generator.randint(outcome.grade, Grade.HARMED))
        outcomes[fault] = replace(
            outcome, grade=grade, downtime_s=2 * outcome.downtime_s
        )
    return replace(option, outcomes=outcomes)


def test_worse_outcomes_never_qualify_a_target_or_move_it_forward():
    generator = random.Random(2)
    dropped = 0
    for _ in range(RUNS):
        first, *others = random_choice(generator).options
        needs = generator.sample(FAULTS, generator.randint(0, 2))
        runs = [[one, *others] for one in (first, worsened(first, generator))]
        before, after = ([one.name for one in qualified(run, needs)] for run in runs)
        was_named, is_named = (
            any(run[0] in (one.option, one.faster) for one in recommendations(choice))
            for run in runs
            for choice in [ChoiceFindings(run, FAULTS)]
        )
        assert was_named or not is_named
        assert after in (before, [name for name in before if name != first.name])
        dropped += after != before
    assert dropped > 100
