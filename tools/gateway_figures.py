"""Compares the peaks of verifying and of trusting clients on four validators.

    python -m tools.gateway_figures [--rounds 3] [--python PROGRAM]

The benchmark counts both peaks in alternating rounds, with the shop's default mix and
its default CPU allowance for each validator. This tool adds the CPU time per order of
the validators and of the gateway. `--python` runs another environment's chandlery.
"""

import argparse
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from statistics import median

from chandlery.bench.analysis.observations import gateway_cores_between
from chandlery.bench.analysis.throughput.peak import count_peak_round
from chandlery.bench.results.folder import SWEEP_PROBE_FOLDER_PREFIX, RunFolder
from chandlery.bench.results.history import read_trial
from chandlery.bench.workload.reading import load_scenario
from chandlery.bench.workload.scenario import Scenario

TRUSTING, VERIFYING = "validators-4", "validators-4-proven"
SCENARIO = f"""
name = "gateway"
targets = ["{TRUSTING}", "{VERIFYING}"]
customers = 600
past_orders = 300
phases = {{ warmup_s = 1, baseline_s = 3 }}
arrivals = {{ sessions_per_s = 20 }}
validity = {{ lag_p99_ms = 10000, lag_share_of_p99 = 1.0, reruns_max = 0 }}

[knee]
start_sessions_per_s = 200
sessions_per_s_max = 20000
warmup_s = 2
measured_s = 10
steps = []
keep_running = true
"""


def measure_rounds(
    folder: RunFolder, target: str, scenario: Scenario
) -> Iterator[tuple[float, float, float]]:
    """Yield each round's orders per second, and the milliseconds of CPU time that the
    validators and the gateway used per order.
    """
    for n, path in folder.finished_measurement_folders(
        target, SWEEP_PROBE_FOLDER_PREFIX
    ):
        raw = read_trial(path)
        loop = raw.typed_metadata.closed_loop
        if (
            loop
            and loop.counted_period_s
            and (peak := count_peak_round(raw, scenario, n))
        ):
            if reason := peak.invalid_reason or peak.lower_bound_reason:
                print(f"{target}, round {peak.round_number}: {reason}")
            start_s, end_s = loop.counted_period_s
            gateway = gateway_cores_between(raw, start_s * 1e9, end_s * 1e9)
            validators = sum(server.cores for server in peak.server_loads)
            rate = peak.orders_per_s
            yield rate, 1000 * validators / rate, 1000 * gateway / rate


def main() -> None:
    """Run the benchmark, and print the medians of its rounds."""
    parser = argparse.ArgumentParser(prog="python -m tools.gateway_figures")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--python", default=sys.executable, metavar="PROGRAM")
    arguments = parser.parse_args()
    peaks = {}
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "gateway.toml")
        path.write_text(f"{SCENARIO}rounds = {arguments.rounds}\n")
        command = [arguments.python, "-m", "chandlery", "bench", "run", path]
        subprocess.run(command, cwd=directory, stdout=sys.stderr, check=False)
        folder = RunFolder.open(Path(directory, "runs", "latest"))
        for target in (TRUSTING, VERIFYING):
            rounds = list(measure_rounds(folder, target, load_scenario(path)))
            if not rounds:
                sys.exit(f"{target} has no finished round; see the output above")
            peaks[target], validators, gateway = map(median, zip(*rounds, strict=True))
            print(
                f"{target}: {peaks[target]:.0f} orders/s; CPU per order: validators "
                f"{validators:.2f} ms, gateway {gateway:.2f} ms"
            )
    print(f"verifying / trusting: {peaks[VERIFYING] / peaks[TRUSTING]:.2f}")


if __name__ == "__main__":
    main()
