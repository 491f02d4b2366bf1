"""Words a run's verdict as the conditions of `chandlery bench gate`, a check for CI.

`analysis.judging` decides the conditions on the run itself. `regression.py` adds those
against a baseline. If the data cannot decide a condition, the exit code is 5, and the
output states what is missing.
"""

from chandlery.bench.analysis.comparing.baseline import RunComparison
from chandlery.bench.analysis.judging.findings import VerdictFindings
from chandlery.bench.report.condition import (
    PassFailCondition,
)
from chandlery.bench.report.fitting import describe_load_fit
from chandlery.bench.report.regression import regression_conditions
from chandlery.bench.report.verdict import describe_finding
from chandlery.common.commands import ExitCode


def gate_conditions(
    judged: VerdictFindings, comparison: RunComparison | None
) -> list[PassFailCondition]:
    """Return the conditions on a run, and on its comparison with a baseline."""
    conditions = []
    for finding in judged.verdict.findings:
        subject, detail = describe_finding(judged, finding)
        if finding.holds and not detail:
            continue
        name = f"{finding.target_name} {subject}"
        if finding.trial is not None:
            name += f", trial {finding.trial_number}"
        code = finding.criterion.failure_code
        conditions.append(PassFailCondition(name, finding.holds, detail, code))
    if lowered := describe_load_fit(judged.run.manifest.load_fit, judged.run.workload):
        detail = f"{lowered} The other conditions apply only to that load."
        conditions.append(PassFailCondition("load", True, detail, ExitCode.OK))
    if comparison is not None:
        conditions += regression_conditions(comparison)
    return conditions
