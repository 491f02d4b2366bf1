"""Tests of naming a node by its URL or its directory."""

from pathlib import Path

import pytest

from chandlery.common.commands import CommandError
from chandlery.common.endpoints import NODE_URL_ENV_VAR
from chandlery.common.node_urls import resolve_node_rpc_url
from chandlery.node.config import RpcConfig


def test_rpc_url_comes_from_flag_then_env_var_then_node_config_then_default(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv(NODE_URL_ENV_VAR, raising=False)
    assert (
        resolve_node_rpc_url(None, tmp_path) == f"http://127.0.0.1:{RpcConfig().port}"
    )
    (tmp_path / "node.toml").write_text('[rpc]\nhost = "::"\nport = 1\ntoken = "a/b"\n')
    assert resolve_node_rpc_url(None, tmp_path) == "http://token:a%2Fb@[::1]:1"
    monkeypatch.setenv(NODE_URL_ENV_VAR, "http://localhost:2")
    assert resolve_node_rpc_url(None, tmp_path) == "http://localhost:2"
    assert resolve_node_rpc_url("http://localhost:3", tmp_path) == "http://localhost:3"
    assert resolve_node_rpc_url(str(tmp_path)).endswith(":1")


def test_rpc_url_lookup_rejects_a_path_that_is_not_a_node_directory(
    tmp_path: Path,
) -> None:
    with pytest.raises(CommandError, match="not the directory of a node"):
        resolve_node_rpc_url(str(tmp_path))
    for text in (str(tmp_path / "missing"), ""):
        with pytest.raises(CommandError, match="no such folder"):
            resolve_node_rpc_url(text)
