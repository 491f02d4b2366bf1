"""Words the published run's answer for the story's audience, who know no jargon."""

from chandlery.bench.analysis.findings import RunFindings
from chandlery.bench.analysis.judging.choice import recommendations
from chandlery.bench.report.answer import Sentence, choice_sentences
from chandlery.bench.workload.wording import capitalized

SHOP_BY_TARGET = {
    "single": "one server",
    "three-servers": "three servers with a copy of the database on each",
    "redundant": "a database with copies and a spare for every other part",
    "validators-4": "a chain of four nodes",
    "validators-4-proven": "a chain of four nodes with shoppers who check",
}
# A report counts a fault as survived only if nobody had to help. The story's audience
# has just seen a person undo one of the others.
NEEDS_A_PERSON = (
    "No shop was seen to do that by itself, so a person has to step in. A backup can "
    "bring back deleted orders, as in chapter 6, but not every harm can be undone."
)


def story_ending(findings: RunFindings) -> list[Sentence]:
    """Return the needs from which the audience chooses, each with its advice."""
    titles = {target.name: target.title for target in findings.run.deployments}
    sentences = choice_sentences(
        findings.choice, titles | SHOP_BY_TARGET, findings.latency.comparable_latencies
    )
    advice_count = len(recommendations(findings.choice))
    ending = []
    for need, text in sentences[:advice_count]:
        advice = capitalized(text.removeprefix(f"{need}, "))
        advice = advice.replace("higher latency", "a longer wait")
        ending.append(Sentence(need, advice.replace("latency", "wait")))
    return ending + [Sentence(s.need, NEEDS_A_PERSON) for s in sentences[advice_count:]]
