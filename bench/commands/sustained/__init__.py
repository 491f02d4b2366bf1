"""`chandlery bench sustained` offers orders to a running chain at a constant rate.

Orders are signed in advance and submitted in batches to all nodes. An order is final
when a block contains it and its receipt reports success. Its latency counts from the
planned submission time. If a node's transaction pool is full, the order is resent and
later orders queue behind it. Offering too high a rate therefore measures the chain's
maximum throughput.

The command reports orders/s, finality latency, and each component's CPU time per order.
CPU time is also given in multiples of the time for one `ecrecover`, and optionally by
thread and execution phase. A rate at which the base fee keeps rising is not
sustainable, because the base fee will exceed the orders' maximum fee.

With `--overload FACTOR` there are two loads. The first uses the given rate, which
should be near the network's maximum. The second uses FACTOR times that rate. Each
customer waits for a response before sending the next order, and retries refused orders.
Retries count towards the rate. Throughput is measured from the end of the warm-up (the
first fifth of the load) to the last attempt. The test passes if the second load keeps
the fraction THROUGHPUT_FRACTION_KEPT_MIN of the first load's throughput, every refusal
gives a reason, and every accepted order becomes final.
"""

import argparse
import json

from eth_utils.address import is_hex_address

from chandlery.bench.commands.sustained.overload import run_overload_test
from chandlery.bench.commands.sustained.sending import MeasurementPlan
from chandlery.bench.commands.sustained.steady import measure_constant_rate
from chandlery.bench.errors import BenchError
from chandlery.bench.running.session import run_event_loop
from chandlery.common.commands import ExitCode
from chandlery.common.settings import format_redacted_value


def run(arguments: argparse.Namespace) -> int:
    """Run the command and print its results. Return 1 if the --overload test fails."""
    plan = MeasurementPlan(
        arguments.directory,
        parse_shop_address(arguments.shop),
        arguments.rate,
        arguments.seconds,
        arguments.batch,
        arguments.profile,
    )
    if arguments.overload is None:
        print(json.dumps(run_event_loop(measure_constant_rate(plan)), indent=1))
        return ExitCode.OK
    results = run_event_loop(run_overload_test(plan, arguments.overload))
    print(json.dumps(results, indent=1))
    return ExitCode.OK if results["holds"] else ExitCode.CHECK_FAILED


def parse_shop_address(text: str) -> str:
    """Validate the value of --shop and return it with a 0x prefix."""
    if not is_hex_address(text.strip()):
        raise BenchError(
            "--shop: an address is needed (0x and 40 hex digits), not "
            f"{format_redacted_value(text)}; `chandlery shop deploy` prints it"
        )
    return "0x" + text.strip()[-40:]
