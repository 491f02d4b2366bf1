"""Runs a node under a sampling profiler, for `tools.cpu_parts`.

python -m tools.profiler DIRECTORY SAMPLES_FILE
"""

import json
import signal
import sys
import time
from collections import Counter
from pathlib import Path
from types import FrameType

SAMPLE_INTERVAL_S = 0.001

CATEGORY_BY_PACKAGE = {
    "transport": "peers: frames",
    "consensus": "consensus: codec and rules",
    "driver": "driver",
    "txpool": "pool, gossip, sync",
    "gossip": "pool, gossip, sync",
    "sync": "pool, gossip, sync",
    "rpc": "JSON-RPC",
    "storage": "look-ups in the block store",
    "execution": "calls of the executor",
}
CATEGORY_BY_MODULE = {"secp256k1": "signatures", "system": "handing work to threads"}
OTHER_CATEGORY = "sockets, TLS, HTTP, event loop"


def call_stack_category(frame: FrameType | None) -> str:
    """Return the profiling category of a call stack, such as "JSON-RPC".

    The stack is searched from the innermost frame outwards. The first module listed in
    `CATEGORY_BY_MODULE` or `CATEGORY_BY_PACKAGE` determines the category.
    """
    while frame is not None:
        path = Path(frame.f_code.co_filename)
        if path.stem in CATEGORY_BY_MODULE:
            return CATEGORY_BY_MODULE[path.stem]
        for parent in path.parents:
            if parent.parent.name == "node" and parent.name in CATEGORY_BY_PACKAGE:
                return CATEGORY_BY_PACKAGE[parent.name]
        frame = frame.f_back
    return OTHER_CATEGORY


class SamplingProfiler:
    """A sampling profiler that attributes the main thread's CPU time to categories such
    as consensus or JSON-RPC.
    """

    def __init__(self, path: Path) -> None:
        """Create a profiler that writes its totals to `path` on each SIGUSR1."""
        self._output_path = path
        self._cpu_s_by_category: Counter[str] = Counter()
        self._cpu_s_at_last_sample = time.thread_time()

    def start(self) -> None:
        """Start sampling the call stack once per `SAMPLE_INTERVAL_S` seconds of process
        CPU time.
        """
        signal.signal(signal.SIGPROF, self._on_sample)
        signal.signal(signal.SIGUSR1, self._write_profile_on_signal)
        signal.setitimer(signal.ITIMER_PROF, SAMPLE_INTERVAL_S, SAMPLE_INTERVAL_S)

    def _on_sample(self, _: int, frame: FrameType | None) -> None:
        now_s = time.thread_time()
        self._cpu_s_by_category[call_stack_category(frame)] += (
            now_s - self._cpu_s_at_last_sample
        )  # type: ignore[assignment]
        self._cpu_s_at_last_sample = now_s

    def _write_profile_on_signal(self, _: int, __: FrameType | None) -> None:
        temp_path = self._output_path.with_suffix(".new")
        temp_path.write_text(json.dumps(self._cpu_s_by_category))
        temp_path.replace(self._output_path)


def run_node_under_profiler(directory: str, samples: str) -> int:
    """Run `chandlery start DIRECTORY` under the profiler."""
    from chandlery.node.cli.main import main as command

    SamplingProfiler(Path(samples)).start()
    return command(["start", directory])


if __name__ == "__main__":
    sys.exit(run_node_under_profiler(*sys.argv[1:]))
