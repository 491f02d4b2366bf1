"""Locates the public test vectors, which are not part of the repository.

CONTRIBUTING.md says where they come from. Tests that need them are skipped without.
"""

import os
from pathlib import Path

_DEFAULT = Path(__file__).resolve().parents[2] / "shared" / "vectors"
PUBLIC_VECTORS = Path(os.environ.get("TESTS_VECTORS") or _DEFAULT)
