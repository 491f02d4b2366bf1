"""Derives the certificate that admits a program to a shop's etcd.

etcd's peer port knows no passwords, and its client port accepts everybody until a
client has enabled them. Both ports therefore use mutual TLS, from their first
connection on. All members and Patroni share one self-signed certificate, and trust no
other. Ed25519 signatures are deterministic, so every host derives the same files from
the shop's secret.

Source: etcd documentation, "Transport security model"; RFC 8032.
"""

import hmac
import ipaddress
from collections.abc import Iterable
from datetime import UTC, datetime

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
)
from cryptography.x509.oid import NameOID

CERTIFICATE_FILE = "etcd.crt"
KEY_FILE = "etcd.key"
VALID_FROM = datetime(1970, 1, 1, tzinfo=UTC)
VALID_UNTIL = datetime(9999, 12, 31, tzinfo=UTC)
"""Neither a shop's age nor a wrong clock may lock it out of its lease store."""


def derive_identity_files(secret: str, hosts: Iterable[str]) -> dict[str, str]:
    """Return the certificate and the key for members on these hosts, by file name."""
    seed = hmac.digest(secret.encode(), b"etcd", "sha256")
    key = Ed25519PrivateKey.from_private_bytes(seed)
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "lease store")])
    names = x509.SubjectAlternativeName(map(_general_name, sorted(set(hosts))))
    certificate = (
        x509.CertificateBuilder(
            name, name, key.public_key(), 1, VALID_FROM, VALID_UNTIL
        )
        .add_extension(names, critical=False)
        .sign(key, None)
    )
    key_text = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return {
        CERTIFICATE_FILE: certificate.public_bytes(Encoding.PEM).decode(),
        KEY_FILE: key_text.decode(),
    }


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)
