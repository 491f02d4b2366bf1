"""Tests of the proxies' health checks, on Patroni's real REST server."""

import math
import socket
from types import SimpleNamespace

import pytest
from patroni.api import RestApiHandler, RestApiServer
from patroni.postgresql.misc import PostgresqlRole, PostgresqlState

from chandlery.central_baseline.servers import patroni_health
from chandlery.common.ports import find_free_ports


class Node:
    """The parts of a Patroni node that a health check reads."""

    noloadbalance = False
    next_run = math.inf
    dcs = SimpleNamespace(cluster=None)

    def __init__(self):
        self.ha = self
        self.has_lease = True
        self.queries = 0
        [self.port] = find_free_ports(1)

    def is_leader(self):
        return self.has_lease

    def query_status(self):
        self.queries += 1
        return {"state": "running", "role": "primary"}

    def check(self, path="/primary"):
        with socket.create_connection(("127.0.0.1", self.port), 60) as client:
            client.sendall(f"OPTIONS {path} HTTP/1.0\r\n\r\n".encode())
            return int(client.recv(100).split()[1])


@pytest.fixture
def node(monkeypatch):
    node = Node()
    # Registering the present methods makes the fixture restore them.
    for name in ("server_activate", "process_request"):
        monkeypatch.setattr(RestApiServer, name, getattr(RestApiServer, name))
    monkeypatch.setattr(RestApiHandler, "get_postgresql_status", node.query_status)
    patroni_health.answer_checks_from_lease()
    server = RestApiServer(node, {"listen": f"127.0.0.1:{node.port}"})
    server.start()
    yield node
    server.shutdown()
    server.server_close()


def test_checks_follow_the_lease_immediately_without_a_query(node):
    for node.has_lease in (True, True, False, True):
        assert node.check() == (200 if node.has_lease else 503)
    assert node.queries == 0


def test_check_queries_postgresql_while_the_main_loop_is_stuck(node):
    node.next_run = 0
    assert [node.check(), node.check()] == [200, 200]
    assert node.queries == 2


def test_other_requests_are_answered_by_patroni(node):
    assert [node.check(), node.check("/standby-leader")] == [200, 503]
    assert node.queries == 1


def test_only_a_running_standby_passes_the_replica_check_without_a_query(node):
    for state, role, status in (
        (PostgresqlState.RUNNING, PostgresqlRole.REPLICA, 200),
        (PostgresqlState.STARTING, PostgresqlRole.REPLICA, 503),
        (PostgresqlState.STOPPED, PostgresqlRole.DEMOTED, 503),
        (PostgresqlState.RUNNING, PostgresqlRole.PRIMARY, 503),
    ):
        node.postgresql = SimpleNamespace(state=state, role=role)
        assert node.check("/replica") == status
    assert node.queries == 0
