"""The request in which two peers tell each other their newest amendment. A resting peer answers it without torch."""

from swarm.averaging.network import Messenger
from swarm.network.transport.incoming_requests import Handler
from swarm.network.wire.call_rates import CallRate

AMENDMENT_CALLS = CallRate(1.0, burst=20)
EXCHANGE_S = 5.0


def serve_amendments(endpoint: Messenger, handler: Handler) -> None:
    endpoint.register_handler("amendment", handler, rate=AMENDMENT_CALLS)
