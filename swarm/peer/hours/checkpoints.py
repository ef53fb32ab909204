"""A resting peer gives its newest checkpoint to another peer of its run, as a bundle (store/model_bundle.py)."""

import asyncio
import contextlib
import math
import time
from collections.abc import Callable
from pathlib import Path

from swarm.checkpoint.amendment_file import is_text_withheld
from swarm.config import RunConfig
from swarm.errors import PeerRefused, SwarmError
from swarm.home.run_store import RunStore
from swarm.host.blobs import Blob, open_blob, sha256_of
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire.frames import parse_json
from swarm.network.wire.records import parse
from swarm.peer.data.own_text import has_private_scores, shares_scores
from swarm.store.garbage import open_objects
from swarm.store.model_bundle import Adopted, listed_objects, pack
from swarm.store.model_offer import StateProgress
from swarm.store.models import StoredModel, Wanted, newest_model
from swarm.store.peer_bundle import MAX_OFFER_BYTES, BundleOffer, PeerBundleSource
from swarm.store.pull import Caller, join_files, pull_bundle
from swarm.store.server import NOT_HERE, Header, ObjectSource

CHECKPOINT_KIND = "checkpoint"
OFFER_S = 3600.0
"""The sender first verifies its model, which for 50 GB on a slow disk takes a quarter of this."""


class CheckpointSource(ObjectSource):
    """Shares the newest checkpoint that is intact. It writes nothing, so it also works on a full disk.

    `on_verified` gets that model, which is older than the peer has announced if the newest one is damaged."""

    def __init__(self, run: RunConfig, store: RunStore, on_verified: Callable[[StoredModel], None]) -> None:
        super().__init__()
        self.asked_at = -math.inf
        """When another peer has last asked for it, on the monotonic clock."""
        self._run = run
        self._store = store
        self._on_verified = on_verified
        self._offered: dict[str, bytes | Path] = {}
        self._packing = asyncio.Lock()

    async def refs(self, link: Link, header: Header) -> Answer:
        self.asked_at = time.monotonic()
        async with self._packing:
            with contextlib.suppress(SwarmError, OSError):  # Their messages would reveal paths.
                return {}, await asyncio.to_thread(self._offer)
        raise PeerRefused("that peer cannot read its checkpoint")

    async def find(self, link: Link, header: Header) -> Blob:
        self.asked_at = time.monotonic()
        with contextlib.suppress(KeyError, OSError):
            found = self._offered[str(header.get("digest"))]
            return open_blob(found) if isinstance(found, Path) else found
        raise PeerRefused(NOT_HERE)

    def _offer(self) -> bytes:
        run = self._run
        store = self._store
        model = newest_model(store, Wanted(run.fragments))
        self._on_verified(model)
        if model.checkpoint is None or len(model.states) < run.fragments:
            raise FileNotFoundError
        with_scores = shares_scores(run, store) and not is_text_withheld(store)  # Scores quote held-out rows.
        bundle = pack(store, run, model.checkpoint, with_scores=with_scores)
        content = join_files(bundle)
        digests = listed_objects(store, bundle)
        objects = open_objects(store)
        self._offered = {sha256_of(content): content, **{one: objects.path(one) for one in digests.values()}}
        sizes = {name: objects.path(digest).stat().st_size for name, digest in digests.items()}
        offer = BundleOffer(progress=StateProgress.of(model), bundle=sha256_of(content), sizes=sizes)
        return offer.model_dump_json().encode()


async def fetch_checkpoint(
    endpoint: Caller, peer_id: str, run: RunConfig, store: RunStore, *, least: tuple[int, int], activity: str
) -> Adopted:
    """Make a resting peer's checkpoint the newest one in `store`. A later call continues an interrupted download.

    Args:
        least: The lowest `StoredModel.rank` that is of use.
        activity: What the user is shown meanwhile.

    Raises:
        NetworkError: The peer has not sent it.
        DamagedCheckpoint: What it has sent is damaged.
        HomeError: The disk has no room for it. OSError is also possible.
    """
    which = {"kind": CHECKPOINT_KIND}
    _, answer = await endpoint.call(peer_id, "refs", which, deadline_s=OFFER_S, max_answer=MAX_OFFER_BYTES)
    offer = parse(BundleOffer, parse_json(answer))
    if offer.progress.rank < least:
        raise PeerRefused("that peer has no intact checkpoint that is further")
    source = PeerBundleSource(endpoint, peer_id, which, holder="from-resting", activity=activity)
    bundle = await source.read_bundle(offer)
    return await pull_bundle(store, run, bundle, source, with_scores=not has_private_scores(run, store))
