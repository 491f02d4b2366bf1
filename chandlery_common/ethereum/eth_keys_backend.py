"""An eth_keys backend that makes web3.py and py-evm use libsecp256k1.

The only fast library that eth_keys supports is coincurve. Without it, eth_keys falls
back to pure Python, which takes 8 ms instead of 0.1 ms per ECRECOVER.
`install_as_default_backend` makes this backend the default for the process. The
environment variable ECC_BACKEND_CLASS still takes precedence.
"""

from eth_keys import backends
from eth_keys.backends.native.main import NativeECCBackend
from eth_keys.datatypes import PrivateKey, PublicKey, Signature
from eth_keys.exceptions import BadSignature


class Libsecp256k1Backend(NativeECCBackend):
    """Uses libsecp256k1 to sign, recover signers and derive public keys. Rarer
    operations are inherited from the pure Python backend.
    """

    def __init__(self) -> None:
        # Import the secp256k1 library only when this backend is first used, because
        # many programs that import web3 never use a key.
        from chandlery.common.ethereum import secp256k1

        self._secp256k1 = secp256k1

    def ecdsa_sign(self, msg_hash: bytes, private_key: PrivateKey) -> Signature:
        """Sign a digest."""
        signature = self._secp256k1.sign(msg_hash, private_key.to_bytes())
        return Signature(signature, backend=self)

    def ecdsa_recover(self, msg_hash: bytes, signature: Signature) -> PublicKey:
        """Recover the signer's public key. Raises BadSignature."""
        try:
            point = self._secp256k1.recover_public_key(msg_hash, signature.to_bytes())
        except ValueError as error:
            raise BadSignature(str(error)) from error
        return PublicKey(point[1:], backend=self)

    def private_key_to_public_key(self, private_key: PrivateKey) -> PublicKey:
        """Derive the public key of a private key."""
        point = self._secp256k1.public_key(private_key.to_bytes())
        return PublicKey(point[1:], backend=self)


def install_as_default_backend() -> None:
    """Make `Libsecp256k1Backend` the default eth_keys backend in this process."""
    name = f"{__name__}.{Libsecp256k1Backend.__name__}"
    backends.get_default_backend_class = lambda: name
