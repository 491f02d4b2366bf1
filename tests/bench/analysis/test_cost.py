"""Tests of resource demands and prices against worked examples."""

from pathlib import Path

import pytest

from chandlery.bench.analysis.costs.demand import (
    COST_FILE,
    DEFAULT_PRICES_PATH,
    CostResult,
    Prices,
    ResourceUsage,
    TargetResourceDemand,
    compute_order_cost,
    compute_resource_demand,
    cost_as_json,
    load_costs,
    load_prices,
    load_run_costs,
    parse_prices,
    save_costs,
    usage_between,
)
from chandlery.bench.errors import BenchError
from chandlery.bench.report.costs import _component_blocks, format_costs
from tests.bench.reporting import as_html
from tests.common.wording import mentions

PRICES = Prices("EUR", {"default": 0.36, "database": 0.72}, 0.36, 2.0, 4.0, "")


def usage(role: str, seconds: float, cpu_s: float, **more: float) -> ResourceUsage:
    return ResourceUsage(
        role,
        seconds,
        cpu_s,
        more.get("written", 0.0),
        more.get("sent", 0.0),
        more.get("fsyncs", 0.0),
    )


def demand() -> TargetResourceDemand:
    """Return the demand of 100 orders in 20 s: 5 ms each on the web server, and 20 ms
    each on a database that idles at a tenth of a core.
    """
    loaded = {
        "app1": usage("web", 20.0, 0.5, sent=1e6),
        "db": usage("database", 20.0, 4.0, written=2e6, sent=1e6, fsyncs=150),
    }
    rest = {"app1": usage("web", 10.0, 0.0), "db": usage("database", 10.0, 1.0)}
    found = compute_resource_demand(loaded, rest, 100)
    assert found is not None
    return found


def sample(at_s: int, **counters: float | None) -> dict[str, object]:
    component = {"name": "a", "role": "web", **counters}
    return {"at_ns": at_s * 10**9, "components": [component]}


def test_resource_usage_is_the_difference_between_two_samples() -> None:
    before = sample(1, cpu_seconds=1.5, write_bytes=100, sent_bytes=10, fsyncs=3)
    after = sample(5, cpu_seconds=2.0, write_bytes=400, sent_bytes=60, fsyncs=10)
    assert usage_between(before, after) == {
        "a": ResourceUsage("web", 4.0, 0.5, 300, 50, 7)
    }


def test_unmeasured_counters_are_none_instead_of_zero() -> None:
    before = sample(1, cpu_seconds=0.0, write_bytes=0, fsyncs=None)
    found = usage_between(before, sample(2, cpu_seconds=1.0, write_bytes=0, fsyncs=5))
    assert (found["a"].sent_bytes, found["a"].fsyncs) == (None, None)
    charged = compute_resource_demand(found, found, 10)
    assert charged is not None
    assert charged.sum_over_components("sent_bytes_per_order") is None
    assert charged.sum_over_components("cpu_s_per_order") == pytest.approx(0.1)


def test_cpu_demand_per_order_excludes_idle_cpu_use() -> None:
    app, database = demand().components
    assert app.marginal_cpu_s_per_order == pytest.approx(0.005)
    assert database.cpu_s_per_order == pytest.approx(0.04)
    assert database.marginal_cpu_s_per_order == pytest.approx((4.0 - 2.0) / 100)
    assert database.idle_cpu_cores == pytest.approx(0.1)
    assert database.fsyncs_per_order == pytest.approx(1.5)
    assert demand().orders_per_s == pytest.approx(5.0)


def test_resource_demand_per_order_is_none_without_completed_orders() -> None:
    assert compute_resource_demand({"a": usage("web", 1.0, 1.0)}, {}, 0) is None


def test_order_cost_is_resource_usage_multiplied_by_the_listed_prices() -> None:
    price = compute_order_cost(demand(), PRICES)
    assert price.hourly_machine_cost == pytest.approx(1.08)
    # 45 ms of CPU at 0.36 an hour, 20 kB sent at 2 a GB, 20 kB written at 4 a GB.
    used = 0.045 * 0.36 / 3600 + 20_000 * 2e-9 + 20_000 * 4e-9
    assert price.resource_usage_cost == pytest.approx(used)
    assert price.cost_at_measured_rate == pytest.approx(1.08 / 3600 / 5)
    assert price.cost_by_daily_order_count[1_000] == pytest.approx(1.08 * 24 / 1_000)


def test_default_price_list_is_valid_and_labelled_as_example() -> None:
    prices = load_prices(None)
    assert prices.hourly_price("validator") == prices.per_machine_hour["validator"]
    assert prices.hourly_price("no such role") == prices.per_machine_hour["default"]
    assert "example" in prices.toml_text.splitlines()[0]


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        (("core_hour", "core_hours"), "core_hour"),
        (('"EUR"', "3"), "currency"),
        (("default = 0.04", "other = 0.04"), "default"),
        (("web = 0.04", 'web = "free"'), "web"),
        (("[used]", "[used"), "TOML"),
    ],
)
def test_invalid_price_list_error_names_the_field(
    change: tuple[str, str], problem: str
) -> None:
    with pytest.raises(BenchError, match=problem):
        parse_prices(DEFAULT_PRICES_PATH.read_text().replace(*change), "prices.toml")


LIST = DEFAULT_PRICES_PATH.read_text()


@pytest.mark.parametrize(
    ("old", "new", "told"),
    [
        ("validator =", "validater =", "did you mean 'validator'"),
        ("validator =", "Validator =", "did you mean 'validator'"),
        ("validator =", "primary =", "role 'primary'"),
        ("core_hour =", "core_hours =", "'core_hours' is unknown: .* 'core_hour'"),
        ("dns = 0.01", "dns = '0,01'", "number.* '0,01'"),
        ("dns = 0.01", "dns = nan", "not nan"),
        ("dns = 0.01", "dns = 0.01\ndns = 0.02", "not valid TOML"),
    ],
)
def test_price_list_with_a_price_that_would_never_be_used_is_rejected(
    tmp_path: Path, old: str, new: str, told: str
) -> None:
    assert old in LIST
    path = tmp_path / "mine.toml"
    path.write_text(LIST.replace(old, new, 1))
    with pytest.raises(BenchError, match=told):
        load_prices(path)


def test_price_list_of_a_stored_run_is_accepted_despite_an_unknown_server_role() -> (
    None
):
    kept = LIST.replace("dns =", "queue =")
    assert parse_prices(kept, "the run's price list").hourly_price("queue") == 0.01


def test_price_list_with_a_bom_and_crlf_line_endings_is_loaded(tmp_path: Path) -> None:
    path = tmp_path / "mine.toml"
    path.write_bytes(LIST.replace("\n", "\r\n").encode("utf-8-sig"))
    assert load_prices(path).toml_text == LIST


MIX = {"browse": 120, "place_order": 100}


def result(**changes: object) -> CostResult:
    facts = {
        "target": "single",
        "resource_demand": demand(),
        "success_counts_by_operation": MIX,
        **changes,
    }
    return CostResult(**facts)  # type: ignore[arg-type]


def test_cost_results_round_trip_through_their_file(tmp_path: Path) -> None:
    made = [
        result(read_errors_by_counter={"fsyncs": "needs root"}),
        result(resource_demand=None),
    ]
    save_costs(tmp_path / COST_FILE, made, "the list")
    assert load_costs(tmp_path / COST_FILE) == (made, "the list")


def test_cost_output_names_unmeasured_counters_with_the_reason() -> None:
    text = "\n".join(
        format_costs(
            result(read_errors_by_counter={"fsyncs": "it needs root"}),
            load_prices(None),
        )
    )
    assert mentions(text, "not measured", "fsyncs", "it needs root")


def test_cost_output_says_why_a_target_could_not_be_benchmarked() -> None:
    gone = result(resource_demand=None, failure_reason="no nginx")
    assert format_costs(gone, load_prices(None)) == [
        "single",
        "  not measured: no nginx",
    ]
    assert cost_as_json(gone, load_prices(None))["missing"] == "no nginx"


def test_report_shows_the_costs_stored_in_the_run_folder(tmp_path: Path) -> None:
    assert as_html(_component_blocks(*load_run_costs(tmp_path))) == ""
    prices = load_prices(None)
    save_costs(
        tmp_path / COST_FILE,
        [result(target="<x>"), result(resource_demand=None)],
        prices.toml_text,
    )
    html = as_html(_component_blocks(*load_run_costs(tmp_path)))
    assert "&lt;x&gt;" in html
    assert "<x>" not in html
    assert "example price list" in html
    assert "not measured" in html


def test_cost_report_is_recomputed_when_the_stored_price_list_changes(
    tmp_path: Path,
) -> None:
    prices = load_prices(None)
    save_costs(tmp_path / COST_FILE, [result()], prices.toml_text)
    before = as_html(_component_blocks(*load_run_costs(tmp_path)))
    dear = prices.toml_text.replace("database = 0.12", "database = 12")
    save_costs(tmp_path / COST_FILE, [result()], dear)
    assert as_html(_component_blocks(*load_run_costs(tmp_path))) != before


def test_loading_a_cost_file_without_results_raises_an_error(tmp_path: Path) -> None:
    (tmp_path / COST_FILE).write_text("{}")
    with pytest.raises(BenchError, match="not a list of costs"):
        load_costs(tmp_path / COST_FILE)
