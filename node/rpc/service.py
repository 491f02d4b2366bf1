"""The JSON-RPC service of a node: it collects all method handlers and starts the
servers.

HTTP modules are imported only when a server starts, so that in-process test chains do
not need them.
"""

from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from chandlery.node.config import PublicRpcConfig, RpcConfig
from chandlery.node.rpc.chain import Chain
from chandlery.node.rpc.dispatch import Dispatcher, HandlersByMethod, RpcMethodHandler
from chandlery.node.rpc.gate import AdmissionController
from chandlery.node.rpc.methods.blocks import BlockMethods
from chandlery.node.rpc.methods.chain import (
    ChainMethods,
    EthUtilityMethods,
    ProofMethods,
)
from chandlery.node.rpc.methods.logs import LogMethods
from chandlery.node.rpc.methods.state import StateMethods
from chandlery.node.rpc.methods.tracing import TracingMethods
from chandlery.node.rpc.methods.transactions import TransactionMethods
from chandlery.node.rpc.overload import OverloadRule
from chandlery.node.rpc.simulate import SimulationMethods

if TYPE_CHECKING:
    from chandlery.node.rpc.pages import WebPageRouter
    from chandlery.node.rpc.server import RpcServer


class RpcService:
    """A chain's JSON-RPC methods and the servers for its private and public ports."""

    def __init__(
        self,
        chain: Chain,
        config: RpcConfig,
        directory: Path | None = None,
        public: PublicRpcConfig | None = None,
        new_overload_rule: Callable[[], OverloadRule | None] = lambda: None,
        more_methods: HandlersByMethod | None = None,
    ) -> None:
        """`directory` is the node's directory, which holds the settings of the node's
        web pages.

        `new_overload_rule` is called once per port. Without a rule, a port sheds no
        load.
        """
        self._new_overload_rule = new_overload_rule
        self.refusal_counts: Counter[str] = Counter()
        """Number of refused requests or batches on the private and public ports, by
        reason. It is exported as a metric.
        """
        self._public_port_config = public if public and public.port else None
        blocks = BlockMethods(chain)
        self._transaction_methods = TransactionMethods(chain, blocks.find_receipt)
        self._log_methods = LogMethods(
            chain, config.max_log_blocks, config.max_log_results
        )
        methods: dict[str, RpcMethodHandler] = {}
        limits = config.call_gas_cap, config.call_timeout_ms
        state = StateMethods(chain, *limits)
        for table in (
            blocks.method_table(),
            ChainMethods(chain).method_table(),
            ProofMethods(chain).method_table(),
            state.method_table(),
            SimulationMethods(chain, *limits).method_table(),
            TracingMethods(chain, *limits).method_table(),
            EthUtilityMethods(chain, config.call_gas_cap).method_table(),
            self._transaction_methods.method_table(),
            self._log_methods.method_table(),
            more_methods or {},
        ):
            methods.update(table)
        self.try_eth_call_inline = state.try_eth_call_inline
        self._bulk_handlers = {
            **state.bulk_handlers(),
            **self._transaction_methods.bulk_handlers(),
        }
        self.dispatcher = Dispatcher(methods, config.max_batch, self._bulk_handlers)
        self._chain = chain
        self._config = config
        self._directory = directory
        self._servers: "list[RpcServer]" = []
        self.port = config.port
        self.public_port = 0

    async def start(self) -> None:
        """Start listening, and set `port` to the bound port.

        Raises RpcPortUnavailableError.
        """
        from chandlery.node.rpc.access import FallbackNodesForWebPages
        from chandlery.node.rpc.pages import WebPageRouter
        from chandlery.node.rpc.server import RpcServer

        page_config = {
            "world": "chain",
            "rpc": "../",  # Relative to the page, because a proxy may add a sub-path.
            "explorer": "../explorer/",
            "chain_id": self._chain.chain_id,
            "client": self._chain.client_version,
        }
        folder = self._directory
        server = RpcServer(
            self._chain,
            self.dispatcher,
            self._config,
            siblings=FallbackNodesForWebPages(folder),
            pages=WebPageRouter(page_config, folder, (), self._public_rpc_urls),
            gate=self._new_admission_controller(self.dispatcher, self._config),
        )
        await server.start()
        self._servers.append(server)
        self.port = server.port
        if self._public_port_config is not None:
            # The public port does not reveal the node's peers and transaction pool, so
            # the explorer leaves out those views.
            pages = WebPageRouter(
                {**page_config, "is_public": True}, folder, (), self._public_rpc_urls
            )
            public = self._build_public_server(self._public_port_config, pages)
            await public.start()
            self._servers.append(public)
            self.public_port = public.port

    @property
    def has_block_listeners(self) -> bool:
        """Whether any client may be waiting for the chain's `new_heads_topic`."""
        return bool(
            self._log_methods.filter_count
            or self._transaction_methods.waiter_count
            or any(server.websockets.clients for server in self._servers)
        )

    def is_overloaded(self) -> bool:
        """Return whether the chain is late, or a port is refusing clients."""
        return self._chain.are_blocks_late() or any(
            server.admission_controller.is_overloaded for server in self._servers
        )

    def _public_rpc_urls(self) -> list[str]:
        return [node["url"] for node in self._chain.public_nodes()]

    def _build_public_server(
        self, public: PublicRpcConfig, pages: "WebPageRouter"
    ) -> "RpcServer":
        from chandlery.node.rpc.access import (
            AutoReloadingCertificate,
            public_port_settings,
            select_public_rpc_methods,
        )
        from chandlery.node.rpc.server import RpcServer

        names = select_public_rpc_methods(self.dispatcher.method_names)
        dispatcher = Dispatcher(
            self.dispatcher.handlers(names), self._config.max_batch, self._bulk_handlers
        )
        # Count the requests of both ports in the same metric.
        dispatcher.request_counts = self.dispatcher.request_counts
        dispatcher.response_cache = self.dispatcher.response_cache
        tls = None
        if public.certificate:
            tls = AutoReloadingCertificate(
                self._directory or Path(), public
            ).listener_tls_context
        settings = public_port_settings(self._config, public)
        admission = self._new_admission_controller(dispatcher, settings)
        return RpcServer(
            self._chain, dispatcher, settings, tls, None, pages, admission, ("shop",)
        )

    async def stop(self) -> None:
        """Close connections and subscriptions."""
        self._transaction_methods.unsubscribe_from_heads()
        self._transaction_methods.unsubscribe_from_drops()
        self._log_methods.stop()
        for server in self._servers:
            await server.stop()

    def _new_admission_controller(
        self, dispatcher: Dispatcher, config: RpcConfig
    ) -> AdmissionController:
        return AdmissionController(
            dispatcher,
            config.rate_per_s,
            self._new_overload_rule(),
            self.refusal_counts,
        )
