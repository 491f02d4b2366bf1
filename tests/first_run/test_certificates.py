"""Tests that downloads trust the CAs in SSL_CERT_FILE."""

import ssl
import subprocess
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import certifi
import pytest

from chandlery.central_baseline.errors import UsageError
from chandlery.central_baseline.servers.builds import (
    MIRROR_ENV_VAR,
    Build,
    install_build,
)
from tests.central_baseline.servers.test_builds import publish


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
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            with pytest.raises(UsageError, match="set SSL_CERT_FILE"):
                install_build(build, tmp_path / "cache")
            monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
            install_build(build, tmp_path / "cache")
        finally:
            server.shutdown()
    assert build.is_installed_in(tmp_path / "cache")
