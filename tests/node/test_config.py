"""Tests of settings precedence (flag, environment, node.toml, default) and of misspelt
names.
"""

import re
from dataclasses import fields
from pathlib import Path

import pytest

from chandlery.node.config import (
    CONFIG_SECTION_CLASSES,
    ConfigError,
    load_config,
    unknown_environment_variables,
)
from tools.reference.source import docstrings_by_name

ROOT = Path(__file__).parents[2]


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    (tmp_path / "node.toml").write_text(
        '[rpc]\nport = 1\n[p2p]\npeers = ["0xaa@h:1"]\n[log]\nlevel = "debug"\n'
    )
    return tmp_path


def test_a_missing_setting_has_its_default(directory: Path) -> None:
    assert load_config(directory, environment={}).rpc.max_batch == 1_000


def test_config_file_overrides_the_default(directory: Path) -> None:
    config = load_config(directory, environment={})
    assert (config.rpc.port, config.p2p.peers) == (1, ("0xaa@h:1",))


def test_the_environment_overrides_the_file(directory: Path) -> None:
    environment = {"CHANDLERY_RPC_PORT": "2", "CHANDLERY_P2P_TLS": "false"}
    config = load_config(directory, environment=environment)
    assert (config.rpc.port, config.p2p.tls) == (2, False)


def test_a_flag_overrides_the_environment(directory: Path) -> None:
    environment = {"CHANDLERY_RPC_PORT": "2"}
    assert load_config(directory, {"rpc.port": 3}, environment).rpc.port == 3


def test_a_flag_that_was_not_given_overrides_nothing(directory: Path) -> None:
    assert load_config(directory, {"rpc.port": None}, {}).rpc.port == 1


def test_lists_in_the_environment_are_separated_by_commas(directory: Path) -> None:
    environment = {"CHANDLERY_RPC_ALLOWED_HOSTS": "a, b"}
    assert load_config(directory, environment=environment).rpc.allowed_hosts == (
        "a",
        "b",
    )


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("CHANDLERY_DEBUG", "1"),
        ("CHANDLERY_SERVICE_HOST", "10.0.0.1"),
        ("CHANDLERY_PORT", "tcp://10.0.0.1:8545"),
        ("CHANDLERY_RPC_PORT", "tcp://10.0.0.1:8545"),
        ("CHANDLERY_HARVEST", "somebody else's"),
    ],
)
def test_unrelated_environment_variables_are_ignored(
    directory: Path, name: str, value: str
) -> None:
    assert load_config(directory, environment={name: value}).rpc.port == 1


def test_every_environment_variable_used_in_the_code_is_recognized() -> None:
    """Otherwise users who set the variable would be warned that it is unknown."""
    read = {
        name
        for package in ("node", "central_baseline", "bench", "chandlery_common")
        for path in (ROOT / package).rglob("*.py")
        for name in re.findall(r"\bCHANDLERY_[A-Z0-9_]*[A-Z0-9]", path.read_text())
    }
    assert "CHANDLERY_PASSWORD" in read
    assert unknown_environment_variables(dict.fromkeys(read, "")) == []


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[rpc]\nprot = 1\n", "did you mean 'port'"),
        ("[rcp]\nport = 1\n", "did you mean 'rpc'"),
        ('[rpc]\nport = "x"\n', "a whole number"),
        ("[rpc]\nport = 70000\n", "from 0 to 65535"),
        ("[rpc]\nmax_batch = -1\n", "max_batch: .* 0 or more"),
        ("[storage]\nstate_window = 0\n", "1 or more is needed, not 0"),
        ("[executor]\nmemory_mib = 8\n", "64 or more is needed, not 8"),
        ('[executor]\nkind = "quick"\n', "one of auto"),
        ("[rpc]\nport = 8545.0\n", "whole number is needed, not 8545.0"),
        ("[rpc]\nport = true\n", "whole number is needed, not True"),
        ('[rpc]\nhost = "127.0.0.1:8545"\n', "a host without its port"),
        ("[rpc]\ncors_origins = [1]\n", "quoted strings"),
        ("[rpc]\ntoken = 271828\n", "token: a quoted string is needed$"),
        ("[rpc]\nport = 1\nport = 2\n", "not valid TOML"),
        ("[rpc\n", "not valid TOML"),
        ("rpc = 1\n", "unknown section"),
    ],
)
def test_invalid_config_file_is_rejected_with_a_reason(
    tmp_path: Path, text: str, message: str
) -> None:
    (tmp_path / "node.toml").write_text(text)
    with pytest.raises(ConfigError, match=message):
        load_config(tmp_path, environment={})


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("CHANDLERY_RPC_PORT", "x"),
        ("CHANDLERY_RPC_PROT", "1"),
        ("CHANDLERY_P2P_TLS", "?"),
        ("CHANDLERY_RPC_MAX_BATCH", "1_0"),
        ("CHANDLERY_RPC_MAX_BATCH", "\u0663"),
        ("CHANDLERY_RCP_PORT", "1"),
        ("CHANDLERY_PORT", "1"),
    ],
)
def test_invalid_environment_variable_error_names_the_variable(
    directory: Path, name: str, value: str
) -> None:
    with pytest.raises(ConfigError, match=name):
        load_config(directory, environment={name: value})


def test_config_file_with_bom_and_crlf_is_accepted(tmp_path: Path) -> None:
    (tmp_path / "node.toml").write_bytes("[rpc]\r\nport = 1\r\n".encode("utf-8-sig"))
    assert load_config(tmp_path, environment={}).rpc.port == 1


def test_missing_config_file_error_suggests_init(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="chandlery init"):
        load_config(tmp_path, environment={})


@pytest.mark.parametrize(
    ("section", "key"),
    [
        (section, field.name)
        for section, record in CONFIG_SECTION_CLASSES.items()
        for field in fields(record)
        if type(field.default) is int
    ],
)
def test_config_value_of_zero_has_the_effect_documented_for_that_setting(
    tmp_path: Path, section: str, key: str
) -> None:
    record = CONFIG_SECTION_CLASSES[section]
    description = " ".join(docstrings_by_name(record)[key].split())
    assert re.search(r"[.;] 0 [a-z]", description)
    (tmp_path / "node.toml").write_text(f"[{section}]\n{key} = 0\n")
    if "0 is refused" in description:
        with pytest.raises(ConfigError, match=key):
            load_config(tmp_path, environment={})
        return
    loaded = getattr(load_config(tmp_path, environment={}), section)
    expected = getattr(record(), key) if "0 selects the default" in description else 0
    assert getattr(loaded, key) == expected


def test_config_accepts_empty_rpc_host_empty_cors_origin_and_huge_gas_cap(
    tmp_path: Path,
) -> None:
    (tmp_path / "node.toml").write_text(
        f'[rpc]\nhost = ""\ncors_origins = [""]\ncall_gas_cap = {2**64}\n'
    )
    rpc = load_config(tmp_path, environment={}).rpc
    assert (rpc.host, rpc.cors_origins, rpc.call_gas_cap) == ("", ("",), 2**64)


def test_stored_setting_without_effect_is_dropped(tmp_path: Path) -> None:
    (tmp_path / "node.toml").write_text("[p2p]\nstandby_ms = 25\nport = 7\n")
    assert load_config(tmp_path, environment={}).p2p.port == 7
