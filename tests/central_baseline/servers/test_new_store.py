"""Tests Patroni against an etcd that has been founded while one member is absent."""

import ssl
import subprocess
import sys
from contextlib import ExitStack, suppress
from json import load
from urllib.request import urlopen

import pytest

from chandlery.central_baseline.servers.binaries import ETCD, find_executable
from chandlery.central_baseline.servers.etcd import Member, MemberConfig
from chandlery.central_baseline.servers.etcd_identity import (
    CERTIFICATE_FILE,
    KEY_FILE,
    derive_identity_files,
)
from chandlery.common.ports import LOOPBACK_HOST, find_free_ports
from chandlery.common.timing import wait_until

pytestmark = pytest.mark.system

TAKE_THE_LEASE = f"""
import sys
from chandlery.central_baseline.servers.patroni_patches import apply_patches
from patroni.dcs import get_dcs
apply_patches()
etcd = dict(hosts=[sys.argv[1]], use_proxies=True, protocol="https")
etcd.update(cacert="{CERTIFICATE_FILE}", cert="{CERTIFICATE_FILE}", key="{KEY_FILE}")
store = get_dcs(dict(scope="shop", name="db1", ttl=20, retry_timeout=30, etcd3=etcd))
assert store.attempt_to_acquire_leader()
"""


def cluster_version(member, identity):
    tls = ssl.create_default_context(cafile=identity / CERTIFICATE_FILE)
    tls.load_cert_chain(identity / CERTIFICATE_FILE, identity / KEY_FILE)
    url = f"{member.client_url}/version"
    with suppress(OSError), urlopen(url, timeout=5, context=tls) as response:
        return load(response)["etcdcluster"]


def test_patroni_takes_the_lease_before_all_members_of_a_new_store_run(tmp_path):
    for name, text in derive_identity_files("secret", [LOOPBACK_HOST]).items():
        (tmp_path / name).write_text(text)
    members = tuple(
        Member(f"db{n}", LOOPBACK_HOST, *find_free_ports(2)) for n in (1, 2, 3)
    )
    cluster = ",".join(f"{member.name}={member.peer_url}" for member in members)
    with ExitStack() as stack:
        for own in members[:2]:
            config = MemberConfig(own, members, own.host, tmp_path / own.name, tmp_path)
            options = [*config.options(), f"--initial-cluster={cluster}"]
            etcd = subprocess.Popen([find_executable(ETCD), *options])
            stack.enter_context(etcd)
            stack.callback(etcd.kill)
        first = members[0]
        wait_until(
            lambda: cluster_version(first, tmp_path) == "3.0.0", "a new store", 90
        )
        address = f"{first.host}:{first.client_port}"
        command = [sys.executable, "-c", TAKE_THE_LEASE, address]
        subprocess.run(command, cwd=tmp_path, check=True, timeout=90)
