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

PACKAGE_CATEGORIES = {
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
FILE_CATEGORIES = {"secp256k1": "signatures", "system": "handing work to threads"}
OTHER_CATEGORY = "sockets, TLS, HTTP, event loop"


def call_stack_category(frame: FrameType | None) -> str:
    """Return the profiling category of a call stack, such as "JSON-RPC".

    The stack is searched from the innermost frame outwards. The first module listed in
    `FILE_CATEGORIES` or `PACKAGE_CATEGORIES` determines the category.
    """
    while frame is not None:
        path = Path(frame.f_code.co_filename)
        if path.stem in FILE_CATEGORIES:
            return FILE_CATEGORIES[path.stem]
        for parent in path.parents:
            if parent.parent.name == "node" and parent.name in PACKAGE_CATEGORIES:
                return PACKAGE_CATEGORIES[parent.name]
        frame = frame.f_back
    return OTHER_CATEGORY


class Sampler:
    """A sampling profiler that attributes the main thread's CPU time to categories such
    as consensus or JSON-RPC.
    """

    def __init__(self, path: Path) -> None:
        """Create a profiler that writes its totals to `path` on each SIGUSR1."""
        self._path = path
        self._cpu_s_by_category: Counter[str] = Counter()
        self._cpu_s_at_last_sample = time.thread_time()

    def start(self) -> None:
        """Start sampling the call stack once per `SAMPLE_INTERVAL_S` seconds of process
        CPU time.
        """
        signal.signal(signal.SIGPROF, self._on_sample)
        signal.signal(signal.SIGUSR1, self._on_report_request)
        signal.setitimer(signal.ITIMER_PROF, SAMPLE_INTERVAL_S, SAMPLE_INTERVAL_S)

    def _on_sample(self, _: int, frame: FrameType | None) -> None:
        now_s = time.thread_time()
        self._cpu_s_by_category[call_stack_category(frame)] += (
            now_s - self._cpu_s_at_last_sample
        )  # type: ignore[assignment]
        self._cpu_s_at_last_sample = now_s

    def _on_report_request(self, _: int, __: FrameType | None) -> None:
        fresh = self._path.with_suffix(".new")
        fresh.write_text(json.dumps(self._cpu_s_by_category))
        fresh.replace(self._path)


def run_node(directory: str, samples: str) -> int:
    """Run `chandlery start DIRECTORY` under the profiler."""
    from chandlery.node.cli.main import main as command

    Sampler(Path(samples)).start()
    return command(["start", directory])


if __name__ == "__main__":
    sys.exit(run_node(*sys.argv[1:]))
