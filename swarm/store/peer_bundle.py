"""A model that one peer offers to another as a bundle (model_bundle.py), and its download."""

from collections.abc import Mapping
from functools import partial
from typing import Annotated

from pydantic import Field

from swarm.network.wire.records import Digest, Strict
from swarm.store.model_bundle import MAX_BUNDLE_BYTES
from swarm.store.model_offer import SnapshotFileName, StateProgress
from swarm.store.pull import Caller, Incoming, pull_bytes, pull_file, split_files
from swarm.store.references import Files
from swarm.store.server import Header
from swarm.store.transfer import Patience

MAX_OFFER_BYTES = 4 * 2**20


class BundleOffer(Strict):
    progress: StateProgress
    bundle: Digest
    sizes: dict[SnapshotFileName, Annotated[int, Field(ge=0, lt=2**53)]]


class PeerBundleSource:
    """A `ModelBundleSource` at another peer. `which` names the kind of its objects in requests. Raises NetworkError."""

    def __init__(self, endpoint: Caller, peer_id: str, which: Header, *, holder: str, activity: str) -> None:
        self.holder = holder
        self.activity = activity
        self.sizes: Mapping[str, int] = {}
        self._endpoint = endpoint
        self._peer_id = peer_id
        self._which = which

    async def read_bundle(self, offer: BundleOffer) -> Files:
        self.sizes = offer.sizes
        which = self._which | {"digest": offer.bundle}
        content = await pull_bytes(self._endpoint, self._peer_id, which, MAX_BUNDLE_BYTES)
        return {name: file for name, file in split_files(content).items() if "/" in name}

    async def pull(self, file: Incoming, patience: Patience) -> None:
        await patience.repeat(partial(pull_file, self._endpoint, self._peer_id, self._which, file, patience))
