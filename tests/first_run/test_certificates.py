"""Tests that downloads trust the CAs that pip and conda are told to trust."""

import ssl
import subprocess
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import certifi
import pytest

from chandlery.central_baseline.errors import UsageError
from chandlery.central_baseline.servers.authorities import (
    CA_VARIABLES,
    collect_authorities,
)
from chandlery.central_baseline.servers.builds import (
    MIRROR_ENV_VAR,
    Build,
    install_build,
)
from tests.central_baseline.servers.test_builds import publish

PEM = b"-----BEGIN CERTIFICATE-----\nY29tcGFueQ==\n-----END CERTIFICATE-----\n"


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    for name in (*CA_VARIABLES, "PIP_CONFIG_FILE", "CONDARC"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("CONDA_EXE", str(tmp_path / "forge/bin/conda"))
    (tmp_path / "ca.pem").write_bytes(PEM)


@pytest.mark.parametrize("name", CA_VARIABLES)
@pytest.mark.parametrize("path", ["ca.pem", "."])
def test_variable_names_a_file_or_a_directory(tmp_path, monkeypatch, name, path):
    monkeypatch.setenv(name, str(tmp_path / path))
    assert PEM in collect_authorities(print)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        (".config/pip/pip.conf", "[global]\ncert = ~/ca.pem"),
        (".pip/pip.conf", "[install]\ncert = ~/ca.pem"),
        (".condarc", "ssl_verify: ~/ca.pem"),
        ("forge/condarc.d/company.yml", "ssl_verify: $HOME/ca.pem"),
    ],
)
def test_configuration_file_names_a_ca(tmp_path, name, text):
    (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / name).write_text(text)
    assert PEM in collect_authorities(print)


def test_unreadable_file_does_not_hide_the_rest_of_its_directory(tmp_path, monkeypatch):
    (tmp_path / "private.key").touch()
    read_bytes = Path.read_bytes

    def read_without_root(path):
        if path.name == "private.key":
            raise PermissionError
        return read_bytes(path)

    monkeypatch.setattr(Path, "read_bytes", read_without_root)
    monkeypatch.setenv("PIP_CERT", str(tmp_path))
    warnings = []
    assert PEM in collect_authorities(warnings.append)
    assert any("private.key" in warning for warning in warnings)


@pytest.mark.slow
@pytest.mark.needs("openssl")
def test_mirror_is_refused_with_a_remedy_until_its_ca_is_named(tmp_path, monkeypatch):
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    for options in (
        "-subj /CN=ca -keyout ca.key -out ca.pem",
        "-subj /CN=host -keyout host.key -out host.pem -CA ca.pem -CAkey ca.key "
        "-addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1",
    ):
        subprocess.run(f"{request} {options}".split(), cwd=tmp_path, check=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "host.pem", tmp_path / "host.key")
    (tmp_path / "noarch").mkdir()
    build = Build("wick 1.*", (publish(tmp_path / "noarch", "1.5"),))
    handler = partial(SimpleHTTPRequestHandler, directory=tmp_path)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        monkeypatch.setenv(MIRROR_ENV_VAR, f"https://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        monkeypatch.setenv("SSL_CERT_FILE", certifi.where())
        monkeypatch.setenv("PIP_CERT", str(tmp_path / "missing.pem"))
        (tmp_path / ".condarc").write_text("ssl_verify: false")
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            with pytest.raises(UsageError, match=r"PIP_CERT names.*set SSL_CERT_FILE"):
                install_build(build, tmp_path / "cache")
            (tmp_path / ".condarc").write_text("ssl_verify: ~/ca.pem")
            install_build(build, tmp_path / "cache")
        finally:
            server.shutdown()
    assert build.is_installed_in(tmp_path / "cache")
