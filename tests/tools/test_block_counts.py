"""Tests of counting operations per block, and upper bounds on those counts."""

from collections import Counter
from dataclasses import replace

import pytest

from chandlery.common.timing import wait_until
from tools import block_counts, cpu_parts
from tools.block_counts import (
    EVENT_LOOP_THREAD_NAME,
    EVENT_LOOP_WAKE_UPS_LABEL,
    FRAMES_SENT_LABEL,
    FSYNCS_LABEL,
    SYSTEM_CALLS_LABEL,
    THREAD_HAND_OFFS_LABEL,
    MinimumOperationsPerBlock,
    OperationCounts,
    count_traced_syscalls,
    format_counts_table,
)

BLOCKS = 20
NO_TIMEOUTS = replace(
    cpu_parts.CONSENSUS_CONFIG_FOR_EMPTY_BLOCKS, round_timeout_ms=600_000
)
"""Settings under which no round times out, however busy the machine is."""


def test_strace_parser_counts_an_interrupted_system_call_once() -> None:
    log = (
        "7     write(0x5, 0x7f, 0x10) = 0x10\n"
        "12345 fdatasync(0x9 <unfinished ...>\n"
        "7     write(0x6, 0x7f, 0x10) = 0x10\n"
        "12345 <... fdatasync resumed>) = 0\n"
        "7     epoll_pwait(0x3, 0x7f, 0x400, 0, 0, 0x8) = 0\n"
        "7     epoll_pwait(0x3, 0x7f, 0x400, 0x32, 0, 0x8) = 0x1\n"
    )
    assert count_traced_syscalls(log, {"12345": "disk"}) == {
        (SYSTEM_CALLS_LABEL, "write"): 2,
        (SYSTEM_CALLS_LABEL, "fdatasync"): 1,
        (SYSTEM_CALLS_LABEL, "epoll_pwait"): 2,
        (FSYNCS_LABEL, "disk"): 1,
        (EVENT_LOOP_WAKE_UPS_LABEL, ""): 1,
    }


def test_report_shows_frames_and_fsyncs_per_block_beside_theoretical_minimum() -> None:
    counts = Counter(
        {(FRAMES_SENT_LABEL, "PrepareMessage"): 120, (FRAMES_SENT_LABEL, "Status"): 30}
    )
    shown = format_counts_table(
        counts,
        10,
        MinimumOperationsPerBlock(validator_count=4, quorum_size=3, orders=0),
    )
    rows = [line.split() for line in shown.splitlines()]
    assert ["frames", "sent", "15.0", "18"] in rows
    assert ["Status", "3.0"] in rows
    assert ["fsyncs", "no", "strace", "13"] in rows


@pytest.fixture(scope="module")
def measured(tmp_path_factory: pytest.TempPathFactory) -> tuple[OperationCounts, int]:
    """Return the counts of four real nodes, and the number of heights at which any of
    them can have worked meanwhile.
    """
    directory = tmp_path_factory.mktemp("counts") / "net"
    with cpu_parts.running_network(
        directory, NO_TIMEOUTS, block_counts.start_instrumented_node
    ) as network:

        def heights() -> list[int]:
            urls = [place.rpc_url for place in network.local_nodes]
            return [int(cpu_parts.call_rpc(url, "eth_blockNumber"), 16) for url in urls]

        def is_full_mesh() -> bool:
            urls = [place.rpc_url for place in network.local_nodes]
            return all(
                cpu_parts.call_rpc(url, "net_peerCount") == "0x3" for url in urls
            )

        wait_until(is_full_mesh, "a full mesh", 300)
        connected = max(heights())
        wait_until(lambda: min(heights()) > connected + 3, "the warm-up", 300)
        first, before = min(heights()), network.operation_counts()
        last = max(heights()) + BLOCKS
        wait_until(lambda: min(heights()) >= last, "the measured blocks", 300)
        return network.operation_counts() - before, max(heights()) + 1 - first


@pytest.mark.system
@pytest.mark.timeout(900)
def test_each_consensus_message_is_sent_once_to_each_peer(
    measured: tuple[OperationCounts, int],
) -> None:
    counts, heights = measured
    assert 0 < counts[FRAMES_SENT_LABEL, "ProposalMessage"] <= 3 * heights
    assert 0 < counts[FRAMES_SENT_LABEL, "PrepareMessage"] <= 12 * heights
    assert 0 < counts[FRAMES_SENT_LABEL, "CommitMessage"] <= 12 * heights
    assert counts[FRAMES_SENT_LABEL, "RoundChangeMessage"] == 0


@pytest.mark.system
@pytest.mark.timeout(900)
def test_number_of_jobs_sent_to_the_disk_io_thread_per_block_is_bounded(
    measured: tuple[OperationCounts, int],
) -> None:
    counts, heights = measured
    assert 0 < counts[THREAD_HAND_OFFS_LABEL, "disk"] <= (1 + 4 + 4 + 4) * heights


@pytest.mark.system
@pytest.mark.timeout(900)
@pytest.mark.skipif(
    not block_counts.can_run_strace(), reason="strace cannot trace here"
)
def test_fsyncs_per_block_are_bounded_and_never_on_the_event_loop(
    measured: tuple[OperationCounts, int],
) -> None:
    """Each node flushes its PREPARE, the body, its COMMIT and the final block, and the
    proposer its PROPOSAL. One more per block covers files that are started anew.
    """
    counts, heights = measured
    assert 0 < counts[FSYNCS_LABEL, "disk"] <= (4 * 4 + 1 + 1) * heights
    assert counts[FSYNCS_LABEL, EVENT_LOOP_THREAD_NAME] == 0
    assert counts[EVENT_LOOP_WAKE_UPS_LABEL, ""] > 0
