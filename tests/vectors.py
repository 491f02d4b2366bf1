"""Locates the public test vectors, which are not part of the repository.

They are read from the directory in TESTS_VECTORS (default: ../shared/vectors). Tests
that need them are skipped without them. The subdirectories come from these sources:

- rlp, trie, keystore: the JSON files of https://github.com/ethereum/tests
- transactions, state_tests: cases from the same repository, repacked with xz;
  tests/node/execution/state_vectors.py reads the format
- qbft: https://github.com/Consensys/qbft-tests
- execution-apis: the recorded exchanges of https://github.com/ethereum/execution-apis
"""

import os
from pathlib import Path

_DEFAULT = Path(__file__).resolve().parents[2] / "shared" / "vectors"
PUBLIC_VECTORS = Path(os.environ.get("TESTS_VECTORS") or _DEFAULT)
