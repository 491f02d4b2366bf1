"""Tests that the docs, dashboard and alerts match the metrics that a node exports."""

import json
import os
import re
import shutil
import signal
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from chandlery.common.timing import wait_until
from chandlery.node.config import load_config
from chandlery.node.metrics import COUNTER_DEFINITIONS
from tests.common.wording import code_blocks, mentions
from tests.programs import judged
from tools.cluster import Cluster

FOLDER = Path(__file__).parents[3] / "docs" / "monitoring"
HEIGHT = "chandlery_height"
"""A gauge that only grows."""
LABELS_THERE = {"instance", "le", *(label for label, _ in COUNTER_DEFINITIONS.values())}
METRIC = re.compile(r"\bchandlery_[a-z_]+")


@pytest.fixture(scope="module")
def scraped(started: Cluster) -> str:
    return scrape(started)


def scrape(started: Cluster) -> str:
    config = load_config(started.directory / started.node_names[0], environment={})
    assert config.metrics.port, "it is fixed, so that Prometheus finds it"
    url = f"http://{config.metrics.host}:{config.metrics.port}/metrics"
    with urllib.request.urlopen(url, timeout=10) as answer:
        text: str = answer.read().decode()
    return text


def families(scraped: str) -> dict[str, str]:
    """Return the type of each metric, by name."""
    return dict(re.findall(r"^# TYPE (\S+) (\S+)$", scraped, re.MULTILINE))


def expressions(document: Any) -> Iterator[str]:
    """Yield every `expr` in a dashboard or rules file."""
    if isinstance(document, dict):
        if "expr" in document:
            yield document["expr"]
        document = list(document.values())
    if isinstance(document, list):
        for part in document:
            yield from expressions(part)


def test_docs_list_exactly_the_exported_metrics(scraped: str) -> None:
    text = (FOLDER / "README.md").read_text()
    rows = re.findall(r"^\| *`(chandlery_[a-z_]+)`", text, re.MULTILINE)
    assert set(rows) == set(families(scraped))


@pytest.mark.parametrize("name", ["dashboard.json", "alerts.yml"])
def test_dashboard_and_alert_queries_use_existing_metrics_and_labels(
    scraped: str, name: str
) -> None:
    text = (FOLDER / name).read_text()
    document = json.loads(text) if name.endswith("json") else yaml.safe_load(text)
    found = list(expressions(document))
    assert len(found) > 5
    known = families(scraped)
    for query in found:
        for metric in METRIC.findall(query):
            family = re.sub("_bucket$", "", metric)
            assert family in known, query
            is_rate = f"rate({metric}[" in query
            assert is_rate == (known[family] != "gauge" or family == HEIGHT), query
        for label in re.findall(r"\bby \(([^)]+)\)", query):
            names = {part.strip() for part in label.split(",")}
            assert names <= LABELS_THERE, query


@pytest.mark.long
def test_killed_validator_leaves_peer_list_and_its_missed_blocks_are_counted(
    cluster: Cluster,
) -> None:
    ids = [cluster.call_node_rpc(at, "admin_nodeInfo")["id"] for at in range(4)]

    def peers() -> set[str]:
        return {peer["id"] for peer in cluster.call_node_rpc(0, "admin_peers")}

    wait_until(lambda: peers() == set(ids[1:]), "all peers", 60)
    cluster.apply_fault_action("kill", cluster.node_names[3])
    first = (cluster.node_height(0) or 0) + 2
    cluster.wait_for_height(first + 4, [0])
    rows = cluster.call_node_rpc(0, "qbft_getSignerMetrics", hex(first), hex(first + 4))
    [dead] = [row for row in rows if row["address"] == ids[3]]
    assert sum(int(row["proposedBlockCount"], 16) for row in rows) == 4
    assert dead["proposedBlockCount"] == "0x0"
    assert int(dead["missedBlockCount"], 16) >= 1
    name = f'chandlery_missed_blocks_total{{validator="{ids[3]}"}} '
    assert float(scrape(cluster).partition(name)[2].split()[0]) >= 1
    assert peers() == set(ids[1:3])
    wait_until(lambda: "chandlery_ready 1" in scrape(cluster), "readiness", 60)


def test_promtool_accepts_the_documented_prometheus_config(tmp_path: Path) -> None:
    text = (FOLDER / "README.md").read_text()
    [found] = [block for block in code_blocks(text) if "scrape_configs:" in block]
    (tmp_path / "prometheus.yml").write_text(found)
    shutil.copy(FOLDER / "alerts.yml", tmp_path)
    said = judged("promtool", "check", "config", tmp_path / "prometheus.yml")
    assert "1 rule files found" in said
    assert yaml.safe_load(found)["scrape_configs"][0]["job_name"] == "chandlery"


def test_every_dashboard_panel_has_data_at_one_minute_scrape_interval(
    tmp_path: Path,
) -> None:
    """One minute is Prometheus's default scrape interval."""
    queries = list(expressions(json.loads((FOLDER / "dashboard.json").read_text())))
    labels = 'instance="anna", round="0", reason="r", method="m", kind="k"'
    series = [
        {"series": f'{metric}{{{labels}, le="{le}"}}', "values": "1+1x10"}
        for metric in sorted({name for q in queries for name in METRIC.findall(q)})
        for le in ("1", "+Inf")
    ]
    there = [{"labels": "{}", "value": 1}]
    asked = [
        {"expr": f"count({q}) > bool 0", "eval_time": "9m30s", "exp_samples": there}
        for q in queries
    ]
    check_rules(tmp_path, series, {"promql_expr_test": asked})


# Each alert maps to metrics that trigger it and the value that its summary shows.
FAULTS = {
    "ChandleryOneMoreLossStopsTheChain": (
        {"validator": 1, "validators_signing": 3, "quorum": 3, "validators": 4},
        "3",
    ),
    "ChandleryClockOff": ({"clock_offset_seconds": -8}, "8"),
    "ChandleryNoBlock": ({"head_age_seconds": 90}, "1m 30s"),
    "ChandleryFault": ({"faults": 2}, "2"),
}
SUMMARY_WORDS = {
    "ChandleryOneMoreLossStopsTheChain": ("3 validators",),
    "ChandleryClockOff": ("anna", "8 s", "behind"),
    "ChandleryNoBlock": ("anna", "1m 30s"),
    "ChandleryFault": ("anna", "2 faults"),
    "ChandleryDown": ("anna",),
}


def filled_in(template: str, value: str) -> str:
    """Render a summary template as Prometheus would for the instance "anna"."""
    text = template.replace("{{ $labels.instance }}", "anna")
    text = re.sub(r"{{ if gt \$value 0.*?{{ else }}(.*?){{ end }}", r"\1", text)
    return re.sub(r"{{ \$value.*?}}", value, text)


@pytest.mark.parametrize("name", SUMMARY_WORDS)
def test_each_alert_fires_with_the_expected_summary(tmp_path: Path, name: str) -> None:
    if name == "ChandleryDown":
        value = "0"
        series = [{"series": 'up{job="chandlery", instance="anna"}', "values": "0x9"}]
    else:
        values, value = FAULTS[name]
        series = [
            {"series": f'chandlery_{metric}{{instance="anna"}}', "values": f"{n}x9"}
            for metric, n in values.items()
        ]
    rules = yaml.safe_load((FOLDER / "alerts.yml").read_text())["groups"][0]["rules"]
    rule = next(rule for rule in rules if rule["alert"] == name)
    summary = filled_in(rule["annotations"]["summary"], value)
    assert mentions(summary, *SUMMARY_WORDS[name])
    told = {
        "exp_labels": {**rule["labels"], "instance": "anna"},
        "exp_annotations": {**rule["annotations"], "summary": summary},
    }
    if name == "ChandleryDown":
        told["exp_labels"]["job"] = "chandlery"
    alert = {"eval_time": "9m", "alertname": name, "exp_alerts": [told]}
    check_rules(tmp_path, series, {"alert_rule_test": [alert]})


def check_rules(folder: Path, series: list[Any], asked: dict[str, Any]) -> None:
    """Replay the series with promtool and check the expected results."""
    test = {"interval": "1m", "input_series": series, **asked}
    whole = {"rule_files": [str(FOLDER / "alerts.yml")], "tests": [test]}
    (folder / "test.yml").write_text(yaml.safe_dump(whole))
    judged("promtool", "test", "rules", folder / "test.yml")


@pytest.mark.needs("logrotate")
def test_documented_logrotate_config_rotates_the_node_log(tmp_path: Path) -> None:
    """Rotation must work in a group-writable directory, which many umasks produce."""
    text = (FOLDER.parent / "operating.md").read_text()
    [found] = [block for block in code_blocks(text) if "postrotate" in block]
    logs = tmp_path / "logs"
    logs.mkdir()
    (logs / "node.log").write_text("a line")
    logs.chmod(0o775)
    if os.geteuid() == 0:
        os.chown(logs, -1, 1)
    with subprocess.Popen(["sleep", "60"]) as node:  # SIGHUP terminates it.
        (tmp_path / "LOCK").write_text(str(node.pid))
        mine = found.replace("/srv/chandlery/node", str(tmp_path))
        mine = re.sub(r"\bsu \S+ \S+", f"su {os.geteuid()} {os.getegid()}", mine)
        (tmp_path / "rules").write_text(f"{mine}\n")
        state = ("--force", "--state", tmp_path / "state")
        judged("logrotate", *state, tmp_path / "rules")
        assert node.wait() == -signal.SIGHUP
    assert (logs / "node.log.1").read_text() == "a line"


def test_metric_labels_contain_no_addresses_or_hashes(scraped: str) -> None:
    values = re.findall(r'(?:reason|kind|method)="([^"]*)"', scraped)
    assert values
    assert not [value for value in values if re.search(r"0x|\bat \d|:\d{2}", value)]
