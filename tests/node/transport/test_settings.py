"""Tests of the mesh's inputs: the `[p2p]` settings, its certificate and invitations."""

import os
from pathlib import Path

import pytest

from chandlery.common.documents import UnreadableInputError
from chandlery.node.config import P2pConfig
from chandlery.node.primitives.types import Address
from chandlery.node.transport.certificates import (
    TlsCertificateError,
    certificate_fingerprint,
    create_certificate,
    server_tls_context,
)
from chandlery.node.transport.settings import (
    INVITED_PEERS_FILE,
    MeshError,
    MeshSettings,
    PeerAllowlist,
    parse_dial_target,
)

A = Address(b"\xaa" * 20)
B = Address(b"\xbb" * 20)


def test_peer_entry_parses_into_address_host_and_port() -> None:
    target = parse_dial_target(f"0x{A.hex()}@10.0.0.1:30301")
    assert (target.address, target.host, target.port) == (A, "10.0.0.1", 30301)
    assert target.endpoint == "10.0.0.1:30301"
    assert parse_dial_target(f"{A.hex()}@[::1]:1").endpoint == "[::1]:1"
    assert parse_dial_target(f"0x{A.hex()}@node.example:65535").host == "node.example"


@pytest.mark.parametrize(
    "text",
    [
        "",
        "10.0.0.1:30301",
        f"0x{A.hex()}@10.0.0.1",
        f"0x{A.hex()}@10.0.0.1:",
        f"0x{A.hex()}@:30301",
        f"0x{A.hex()}@h:0",
        f"0x{A.hex()}@h:65536",
        f"0x{A.hex()}@h:\u0663",
        "0x1234@10.0.0.1:30301",
        "0xzz@10.0.0.1:30301",
    ],
)
def test_malformed_peer_entry_raises_error_with_exit_code_2(text: str) -> None:
    with pytest.raises(MeshError, match=r"p2p\.peers: ") as error:
        parse_dial_target(text)
    assert error.value.exit_code == 2


def test_peer_list_omits_own_address_and_duplicates() -> None:
    config = P2pConfig(
        peers=tuple(
            f"0x{who.hex()}@h:{port}" for who, port in ((A, 1), (B, 2), (B, 2))
        ),
        observers=(f"0x{B.hex()}",),
    )
    settings = MeshSettings.from_config(config, A)
    assert [target.address for target in settings.dial_targets] == [B]
    assert settings.observer_addresses == (B,)
    with pytest.raises(MeshError, match=r"p2p\.observers: 'x' is not"):
        MeshSettings.from_config(P2pConfig(observers=("x",)), A)


# The node's certificate on disk.


def test_certificate_fingerprints_are_unique_and_stable(
    tmp_path: Path,
) -> None:
    for name in ("a", "b"):
        create_certificate(tmp_path / name)
        server_tls_context(tmp_path / name)
    first = certificate_fingerprint(tmp_path / "a")
    assert len(first) == 32
    assert certificate_fingerprint(tmp_path / "a") == first
    assert certificate_fingerprint(tmp_path / "b") != first


def test_tls_key_file_is_private_and_never_overwritten(tmp_path: Path) -> None:
    create_certificate(tmp_path)
    key = tmp_path / "key.pem"
    assert key.stat().st_mode & 0o077 == 0
    before = key.read_bytes()
    with pytest.raises(FileExistsError):
        create_certificate(tmp_path)
    assert key.read_bytes() == before


def test_tls_key_readable_by_other_users_is_rejected(tmp_path: Path) -> None:
    create_certificate(tmp_path)
    (tmp_path / "key.pem").chmod(0o640)
    with pytest.raises(TlsCertificateError, match="chmod 600") as error:
        server_tls_context(tmp_path)
    assert error.value.exit_code == 3


def test_missing_or_damaged_tls_certificate_error_suggests_the_init_command(
    tmp_path: Path,
) -> None:
    with pytest.raises(TlsCertificateError, match="chandlery init"):
        server_tls_context(tmp_path)
    with pytest.raises(TlsCertificateError, match="chandlery init"):
        certificate_fingerprint(tmp_path)
    create_certificate(tmp_path)
    (tmp_path / "cert.pem").write_text("damaged")
    with pytest.raises(TlsCertificateError, match="chandlery init"):
        server_tls_context(tmp_path)
    with pytest.raises(TlsCertificateError, match="chandlery init"):
        certificate_fingerprint(tmp_path)


# Invitations are stored in a file that the node rereads while it runs.


def test_peer_allowlist_is_reloaded_when_an_address_is_added_to_its_file(
    tmp_path: Path,
) -> None:
    invited = PeerAllowlist(tmp_path)
    assert invited() == frozenset()
    assert PeerAllowlist(tmp_path).add(A)
    assert invited() == {A}
    assert PeerAllowlist(tmp_path).add(B)
    assert not PeerAllowlist(tmp_path).add(A)
    assert invited() == {A, B}


def test_peer_allowlist_file_tolerates_comments_upper_case_bom_and_crlf(
    tmp_path: Path,
) -> None:
    text = f"\ufeff# friends\r\n\r\n  {A.hex().upper()}  # Anna\r\n0X{B.hex()}"
    (tmp_path / INVITED_PEERS_FILE).write_bytes(text.encode())
    assert PeerAllowlist(tmp_path).read() == {A, B}


def test_previous_peer_allowlist_is_kept_if_its_file_has_a_malformed_line(
    tmp_path: Path,
) -> None:
    invited = PeerAllowlist(tmp_path)
    invited.add(A)
    assert invited() == {A}
    with (tmp_path / INVITED_PEERS_FILE).open("a") as file:
        file.write("0x12\n")
    os.utime(tmp_path / INVITED_PEERS_FILE, (1, 1))
    assert invited() == {A}
    with pytest.raises(UnreadableInputError, match=r"line 2, is not a node address"):
        invited.add(B)
