"""Tests of naming a node by its URL or its directory."""

from pathlib import Path

import pytest

from chandlery.common.commands import CommandError
from chandlery.common.endpoints import ENDPOINT_ENV_VAR
from chandlery.common.node_urls import rpc_url
from chandlery.node.config import RpcConfig


def test_rpc_url_precedence_is_flag_environment_node_config_default(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv(ENDPOINT_ENV_VAR, raising=False)
    assert rpc_url(None, tmp_path) == f"http://127.0.0.1:{RpcConfig().port}"
    (tmp_path / "node.toml").write_text('[rpc]\nhost = "::"\nport = 1\ntoken = "a/b"\n')
    assert rpc_url(None, tmp_path) == "http://token:a%2Fb@[::1]:1"
    monkeypatch.setenv(ENDPOINT_ENV_VAR, "http://localhost:2")
    assert rpc_url(None, tmp_path) == "http://localhost:2"
    assert rpc_url("http://localhost:3", tmp_path) == "http://localhost:3"
    assert rpc_url(str(tmp_path)).endswith(":1")


def test_rpc_url_lookup_rejects_a_path_that_is_not_a_node_directory(
    tmp_path: Path,
) -> None:
    with pytest.raises(CommandError, match="not the directory of a node"):
        rpc_url(str(tmp_path))
    for text in (str(tmp_path / "missing"), ""):
        with pytest.raises(CommandError, match="no such folder"):
            rpc_url(text)
