"""Writes THIRD_PARTY_LICENSES.txt, the licences of the native executor's dependencies.

    python licenses.py

This needs cargo and the sources of all crates (`cargo fetch`). Run it after every
change to Cargo.lock; a test checks that the two files match. Crates that offer
Apache-2.0 are used under it and share one text. The other crates contribute their own
licence texts, including those of any bundled C code.
"""

import hashlib
import json
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

SOURCE_DIRECTORY = Path(__file__).resolve().parent
THIRD_PARTY_LICENSES_PATH = SOURCE_DIRECTORY / "THIRD_PARTY_LICENSES.txt"
TARGET_TRIPLES = (
    "x86_64-unknown-linux-gnu",
    "aarch64-unknown-linux-gnu",
    "x86_64-apple-darwin",
    "aarch64-apple-darwin",
)
LICENSE_FILE_NAME_PREFIXES = ("licen", "copying", "notice")
LICENSES_NOT_REQUIRING_TEXT = ("CC0-1.0",)
"""Licences that do not require their text to be redistributed."""
APACHE_LICENSE_PATH = SOURCE_DIRECTORY / "LICENSE"
MIT_LICENSE_TEXT = """\
MIT License

Copyright (c) {authors}

Permission is hereby granted, free of charge, to any person obtaining a copy
of this software and associated documentation files (the "Software"), to deal
in the Software without restriction, including without limitation the rights
to use, copy, modify, merge, publish, distribute, sublicense, and/or sell
copies of the Software, and to permit persons to whom the Software is
furnished to do so, subject to the following conditions:

The above copyright notice and this permission notice shall be included in all
copies or substantial portions of the Software.

THE SOFTWARE IS PROVIDED "AS IS", WITHOUT WARRANTY OF ANY KIND, EXPRESS OR
IMPLIED, INCLUDING BUT NOT LIMITED TO THE WARRANTIES OF MERCHANTABILITY,
FITNESS FOR A PARTICULAR PURPOSE AND NONINFRINGEMENT. IN NO EVENT SHALL THE
AUTHORS OR COPYRIGHT HOLDERS BE LIABLE FOR ANY CLAIM, DAMAGES OR OTHER
LIABILITY, WHETHER IN AN ACTION OF CONTRACT, TORT OR OTHERWISE, ARISING FROM,
OUT OF OR IN CONNECTION WITH THE SOFTWARE OR THE USE OR OTHER DEALINGS IN THE
SOFTWARE."""
"""The licence text for crates that declare MIT but do not include the text."""


def cargo_lock_digest() -> str:
    """Return the SHA-256 of Cargo.lock, from which the list is generated."""
    return hashlib.sha256((SOURCE_DIRECTORY / "Cargo.lock").read_bytes()).hexdigest()


def run_cargo(*arguments: str) -> str:
    """Run a read-only cargo command and return its output."""
    command = ["cargo", *arguments, "--locked", "--features", "python"]
    result = subprocess.run(
        command, cwd=SOURCE_DIRECTORY, check=True, stdout=subprocess.PIPE, text=True
    )
    return result.stdout


def linked_crates() -> list[str]:
    """Return the name and version of each crate linked into a wheel of any platform."""
    crates = set()
    for target in TARGET_TRIPLES:
        format_args = ("--prefix", "none", "--format", "{p}")
        tree = run_cargo("tree", "--edges", "normal", "--target", target, *format_args)
        for line in filter(None, tree.splitlines()):
            name, version, *extra_fields = line.split()
            # Skip lines with extra fields, which are proc macros and our own crates.
            if {*extra_fields} <= {"(*)"}:
                crates.add(f"{name} {version.removeprefix('v')}")
    return sorted(crates)


def read_license_texts(folder: Path) -> list[str]:
    """Return a crate's licence texts, including those of bundled C code."""
    files = sorted(
        file
        for file in folder.rglob("*")
        if file.is_file()
        and file.name.lower().startswith(LICENSE_FILE_NAME_PREFIXES)
        and file.suffix.lower() not in (".rs", ".py")
    )
    return [file.read_text(errors="replace").strip() for file in files]


def is_usable_under_apache(expression: str) -> bool:
    """Return whether a licence expression allows use under Apache-2.0 alone."""
    choices = expression.replace("/", " OR ").replace("(", "").replace(")", "")
    return " AND " not in choices and "Apache-2.0" in choices.split(" OR ")


def main() -> int:
    """Write the file, or return 1 if a crate lacks a required licence text."""
    metadata = json.loads(run_cargo("metadata", "--format-version", "1"))
    packages = {f"{p['name']} {p['version']}": p for p in metadata["packages"]}
    crates_by_text: dict[str, list[str]] = defaultdict(list)
    missing = []
    apache = APACHE_LICENSE_PATH.read_text().strip()
    for name in linked_crates():
        package = packages[name]
        expression = package["license"] or ""
        folder = Path(package["manifest_path"]).parent
        if is_usable_under_apache(expression):
            crates_by_text[apache].append(f"{name} ({expression})")
            continue
        texts = read_license_texts(folder)
        if not texts and expression == "MIT" and package["authors"]:
            texts = [MIT_LICENSE_TEXT.format(authors=", ".join(package["authors"]))]
        if not texts and package["repository"]:
            # The crates of one repository may ship its licence only once.
            origin = package["repository"], expression
            texts = [
                text
                for other in packages.values()
                if (other["repository"], other["license"]) == origin
                for text in read_license_texts(Path(other["manifest_path"]).parent)
            ]
        if not texts and expression not in LICENSES_NOT_REQUIRING_TEXT:
            missing.append(f"{name} ({expression})")
        for text in texts or [f"{expression}: no text to be passed on"]:
            crates_by_text[text].append(f"{name} ({expression})")
    if missing:
        print("no licence text in:", *missing, sep="\n  ")
        return 1
    crates_by_text[apache].append("the Rust standard library (MIT OR Apache-2.0)")
    sections = [
        "The native executor of chandlery contains the following software.\n"
        f"Made by licenses.py from Cargo.lock, sha256 {cargo_lock_digest()}"
    ]
    for text, names in sorted(crates_by_text.items(), key=lambda item: item[1]):
        sections.append("\n".join(f"  {name}" for name in names) + f"\n\n{text}")
    THIRD_PARTY_LICENSES_PATH.write_text(f"\n\n{'=' * 80}\n\n".join(sections) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
