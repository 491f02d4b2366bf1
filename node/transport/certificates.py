"""TLS 1.3 with self-signed certificates.

A certificate authority would be a single point of failure. Instead, each node signs its
certificate's fingerprint with its node key during the peer handshake. The certificate's
issuer and name therefore do not matter.
"""

import errno
import hashlib
import ssl
import stat
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from chandlery.common.durable_files import PRIVATE_MODE, make_folder, write_durably
from chandlery.common.user_files import back_up_file

CERTIFICATE_FILE = "cert.pem"
KEY_FILE = "key.pem"
CERTIFICATE_LIFETIME = timedelta(days=36_500)
KEY_EXCHANGE_GROUP = "prime256v1"
"""The only key exchange group offered; every TLS 1.3 implementation supports it (RFC
8446, 9.1). Otherwise a client could choose P-384, which makes a handshake six times as
expensive.
"""


class TlsCertificateError(Exception):
    """The TLS certificate is unusable. The message gives the cause and the fix."""

    exit_code = 3


def renew_certificate_if_damaged(directory: Path) -> bool:
    """Create a new certificate if its files are missing or damaged, and return whether
    that happened. Peers are unaffected, because the node key signs the certificate's
    fingerprint in every handshake.
    """
    for path in (directory / CERTIFICATE_FILE, directory / KEY_FILE):
        try:
            path.read_bytes()
        except OSError as error:
            if error.errno == errno.EIO:
                path.replace(path.with_name(f"{path.name}.damaged"))
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(
            directory / CERTIFICATE_FILE, directory / KEY_FILE
        )
    except FileNotFoundError, ssl.SSLError:
        # An operator may have put a certificate or key of their own here.
        for path in (directory / CERTIFICATE_FILE, directory / KEY_FILE):
            if path.exists():
                back_up_file(path)
            path.unlink(missing_ok=True)
        create_certificate(directory)
        return True
    return False


def create_certificate(directory: Path) -> None:
    """Create cert.pem and key.pem (readable only by the owner) in a new directory.

    Raises FileExistsError if there is a key already.
    """
    make_folder(directory, 0o700)
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "chandlery node")])
    now = datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + CERTIFICATE_LIFETIME)
        .sign(key, hashes.SHA256())
    )
    secret = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    write_durably(directory / KEY_FILE, secret, PRIVATE_MODE, overwrite=False)
    pem = certificate.public_bytes(serialization.Encoding.PEM)
    write_durably(directory / CERTIFICATE_FILE, pem)


def certificate_fingerprint(directory: Path) -> bytes:
    """Return the SHA-256 hash of the DER certificate. Raises TlsCertificateError."""
    try:
        pem = (directory / CERTIFICATE_FILE).read_text("ascii")
        return hashlib.sha256(ssl.PEM_cert_to_DER_cert(pem)).digest()
    except (OSError, ValueError) as error:
        raise TlsCertificateError(
            _unreadable_certificate_message(directory, error)
        ) from error


def server_tls_context(directory: Path) -> ssl.SSLContext:
    """Return a TLS 1.3 server context with the certificate in `directory`. Raises
    TlsCertificateError.
    """
    key_file = directory / KEY_FILE
    try:
        mode = key_file.stat().st_mode
        if mode & (stat.S_IRWXG | stat.S_IRWXO):
            raise TlsCertificateError(
                f"{key_file} can be read by others: run `chmod 600 {key_file}`"
            )
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.set_ecdh_curve(KEY_EXCHANGE_GROUP)
        context.load_cert_chain(directory / CERTIFICATE_FILE, key_file)
        # TLS sessions are never resumed, so do not issue session tickets.
        context.num_tickets = 0
    except (OSError, ValueError) as error:
        raise TlsCertificateError(
            _unreadable_certificate_message(directory, error)
        ) from error
    return context


def client_tls_context() -> ssl.SSLContext:
    """Return a TLS 1.3 client context that does not verify certificates, because the
    peer handshake authenticates node keys instead.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.set_ecdh_curve(KEY_EXCHANGE_GROUP)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _unreadable_certificate_message(directory: Path, error: Exception) -> str:
    return (
        f"the TLS certificate in {directory} cannot be read ({error}): "
        "restore it, or remove the directory's files and run `chandlery init` again"
    )
