"""In a run for invited people the DHT answers and stores only for them.

hivemind's calls do not go through the links of endpoint.py. So each of them carries the caller's ticket, signed for
this moment, and each record that of its signer. In an open run calls and records have no tickets.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from hivemind.dht.protocol import DHTProtocol
from hivemind.utils.auth import AuthorizerBase

from swarm.errors import BadMessage
from swarm.network.access.membership import Membership
from swarm.network.access.tickets import decode
from swarm.network.wire.keys import Keypair, verify

MAX_CALL_AGE_S = 60.0

_validate_dictionary = DHTProtocol._validate_dictionary


class CallTickets(AuthorizerBase):  # type: ignore[misc] # hivemind is not typed
    """Signs this peer's calls, and refuses those of non-members."""

    def __init__(self, keypair: Keypair, membership: Membership, clock: Callable[[], float]) -> None:
        self._keypair, self._membership, self._clock = keypair, membership, clock

    async def sign_request(self, request: Any, service_public_key: Any) -> None:
        if self._membership.ticket:
            request.auth.client_access_token.username = self._membership.ticket
            request.auth.time = self._clock()
            request.auth.signature = self._keypair.sign(_signed_bytes(request.auth.time))

    async def validate_request(self, request: Any) -> bool:
        if self._membership.is_open:
            return True
        word, time = request.auth.client_access_token.username, request.auth.time
        try:
            caller = decode(word)[0].holder
        except BadMessage:
            return False
        is_recent = abs(time - self._clock()) < MAX_CALL_AGE_S
        return (
            is_recent
            and verify(caller, _signed_bytes(time), request.auth.signature)
            and not self._membership.admit(caller, word)
        )

    async def sign_response(self, response: Any, request: Any) -> None:
        pass  # libp2p has connected to that peer id and to no other

    async def validate_response(self, response: Any, request: Any) -> bool:
        return True


def _signed_bytes(time: float) -> bytes:
    return b"swarm dht call\0" + time.hex().encode()


def leave_out_lapsed_records() -> None:
    """hivemind refuses all records under a key if one is invalid. An honest peer sends such a record if it has not
    heard of a removal yet, or if its clock is behind the receiver's."""

    def validate(protocol: Any, key: bytes, dictionary: Any) -> bool:
        with dictionary.freeze():
            for subkey, (value, expires) in list(dictionary.items()):
                if protocol.record_validator.has_lapsed(subkey, value, expires):
                    del dictionary[subkey]
        return bool(_validate_dictionary(protocol, key, dictionary))

    DHTProtocol._validate_dictionary = validate
