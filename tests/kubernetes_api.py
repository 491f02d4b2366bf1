"""A real Kubernetes API server for validating manifests.

It checks more than the schema, for example that every mount has a volume.

    with api_server(folder) as api:
        assert api.complaints(documents) == []

The cluster has no nodes, so nothing is ever started.
"""

import json
import ssl
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from chandlery.common.ports import LOOPBACK_HOST, find_free_ports
from tests.programs import judge

START_S = 120
TOKEN = "of-a-server-that-only-this-test-has"
# This table maps each kind to its API path.
PATHS = {
    "Namespace": "api/v1/namespaces",
    "ConfigMap": "api/v1/namespaces/{}/configmaps",
    "Secret": "api/v1/namespaces/{}/secrets",
    "Service": "api/v1/namespaces/{}/services",
    "Deployment": "apis/apps/v1/namespaces/{}/deployments",
    "StatefulSet": "apis/apps/v1/namespaces/{}/statefulsets",
    "Pod": "api/v1/namespaces/{}/pods",
    "NetworkPolicy": "apis/networking.k8s.io/v1/namespaces/{}/networkpolicies",
    "PodDisruptionBudget": "apis/policy/v1/namespaces/{}/poddisruptionbudgets",
}


@dataclass(frozen=True)
class Api:
    """A client for a running API server."""

    url: str

    def complaints(self, documents: Iterable[dict[str, Any]]) -> list[str]:
        """Return the server's errors and warnings for the documents and their pods.
        Only namespaces are actually stored.
        """
        found = []
        for document in (each for d in documents for each in (d, *_pods(d))):
            name = f"{document['kind']} {document['metadata']['name']}"
            space = document["metadata"].get("namespace", "default")
            path = PATHS[document["kind"]].format(space)
            is_space = document["kind"] == "Namespace"
            query = "fieldValidation=Strict" + ("" if is_space else "&dryRun=All")
            try:
                with self.ask(f"{path}?{query}", document) as answer:
                    warnings = answer.headers.get_all("Warning", [])
                    found += [f"{name}: {warning}" for warning in warnings]
            except urllib.error.HTTPError as error:
                with error:
                    found.append(f"{name}: {json.load(error)['message']}")
        return found

    def ask(self, path: str, body: object = None) -> Any:
        """Send a request with an optional JSON body."""
        request = urllib.request.Request(
            f"{self.url}/{path}",
            None if body is None else json.dumps(body).encode(),
            {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"},
        )
        trusting = ssl._create_unverified_context()
        return urllib.request.urlopen(request, timeout=30, context=trusting)


def _pods(document: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the pod that a controller would create for the workload."""
    wanted = document.get("spec", {})
    if "template" in wanted:
        claims = [
            {"name": name, "persistentVolumeClaim": {"claimName": f"{name}-0"}}
            for claim in wanted.get("volumeClaimTemplates", [])
            for name in [claim["metadata"]["name"]]
        ]
        inner = wanted["template"]["spec"]
        yield {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {**document["metadata"], **wanted["template"]["metadata"]},
            "spec": {**inner, "volumes": inner.get("volumes", []) + claims},
        }


@contextmanager
def api_server(folder: Path) -> Iterator[Api]:
    """Run a server on loopback, with all its files in the folder."""
    etcd, server = judge("etcd"), judge("kube-apiserver")
    store, peers, port = find_free_ports(3)
    at = f"http://{LOOPBACK_HOST}:"
    (folder / "tokens.csv").write_text(f"{TOKEN},judge,1,system:masters\n")
    key = folder / "key.pem"
    subprocess.run(
        ["openssl", "genrsa", "-out", key, "2048"], check=True, capture_output=True
    )
    with (folder / "log").open("wb") as log:
        running = [
            subprocess.Popen(words, stdout=log, stderr=log, cwd=folder)
            for words in (
                [
                    *(etcd, "--data-dir", "etcd", "--unsafe-no-fsync"),
                    *("--listen-client-urls", f"{at}{store}"),
                    *("--advertise-client-urls", f"{at}{store}"),
                    *("--listen-peer-urls", f"{at}{peers}"),
                    *("--initial-advertise-peer-urls", f"{at}{peers}"),
                    *("--initial-cluster", f"default={at}{peers}"),
                ],
                [
                    *(server, "--etcd-servers", f"{at}{store}"),
                    *("--bind-address", LOOPBACK_HOST, "--secure-port", str(port)),
                    *("--cert-dir", "certificates", "--token-auth-file", "tokens.csv"),
                    *("--service-account-issuer", "https://judge.invalid"),
                    *("--service-account-key-file", str(key)),
                    *("--service-account-signing-key-file", str(key)),
                    *("--service-cluster-ip-range", "10.0.0.0/24"),
                    # No controller creates the service accounts it requires.
                    *("--disable-admission-plugins", "ServiceAccount"),
                ],
            )
        ]
    api = Api(f"https://{LOOPBACK_HOST}:{port}")
    try:
        _until_ready(api, running, folder / "log")
        yield api
    finally:
        for process in reversed(running):
            process.terminate()
            process.wait()


def _until_ready(api: Api, running: list[subprocess.Popen[bytes]], log: Path) -> None:
    deadline = time.monotonic() + START_S
    while True:
        try:
            with api.ask("readyz"):
                return
        except OSError as error:
            if isinstance(error, urllib.error.HTTPError):
                error.close()
            ended = [process for process in running if process.poll() is not None]
            assert not ended, log.read_text()[-2000:]
            assert time.monotonic() < deadline, log.read_text()[-2000:]
            time.sleep(0.2)
