"""Tests that `chandlery shop demo` starts everything, prints its addresses and stops on
Ctrl-C.
"""

import argparse
import re
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

import psutil
import pytest

from chandlery.shop_contract.demo import configure
from chandlery.shop_contract.jsonrpc import ShopError
from tests.commands import called

DEADLINE_S = 60


@pytest.mark.smoke
def test_ctrl_c_stops_the_demo_network_and_removes_its_directory() -> None:
    command = [sys.executable, "-m", "chandlery", "shop", "demo", "--validators", "1"]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    ) as demo:
        assert demo.stdout is not None
        said = ""
        for line in demo.stdout:
            said += line
            if "Ctrl-C stops all" in line:
                break
        found = re.search(r"as a customer +(http\S+)#key=0x[0-9a-f]{64}", said)
        assert found is not None
        with urllib.request.urlopen(found[1], timeout=10) as page:
            assert b"The candle shop" in page.read()
        explorer = re.search(r"block explorer +(http\S+)", said)
        assert explorer is not None
        with urllib.request.urlopen(explorer[1], timeout=10) as page:
            assert re.search(rb"<title>[^<]*explorer", page.read(), re.IGNORECASE)
        pem = re.search(r"addresses with (\S+)\.$", said, re.MULTILINE)
        assert pem is not None
        directory = Path(pem[1]).parent
        assert (directory / "shop.json").is_file()
        demo.send_signal(signal.SIGINT)
        assert demo.wait(DEADLINE_S) == 0
    assert not directory.exists()
    assert not any(
        str(directory) in " ".join(process.info["cmdline"] or ())
        for process in psutil.process_iter(["cmdline"])
    )


def test_leaving_the_demo_network_running_requires_the_dir_option() -> None:
    parser = argparse.ArgumentParser()
    configure(parser)
    arguments = parser.parse_args(["--leave-up"])
    with pytest.raises(ShopError, match="--leave-up needs --dir"):
        arguments.run(arguments)


@pytest.mark.long
def test_repeated_demo_keeps_its_shop_and_a_failed_one_keeps_the_network_up(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    directory = tmp_path_factory.mktemp("demo")
    command = [sys.executable, "-m", "chandlery", "shop", "demo", "--validators", "1"]
    command += ["--dir", str(directory)]
    try:
        subprocess.run([*command, "--leave-up"], check=True)
        shop = (directory / "shop.json").read_text()
        called("network", "down", str(directory))
        subprocess.run([*command, "--leave-up"], check=True)
        assert (directory / "shop.json").read_text() == shop

        (directory / "accounts.json").unlink()
        assert subprocess.run(command, timeout=DEADLINE_S, check=False).returncode != 0
        assert (directory / "control.sock").exists()
    finally:
        called("network", "down", str(directory))
