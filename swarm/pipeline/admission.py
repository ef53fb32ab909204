"""Decides which microbatches a peer refuses before anything is computed or stored for them.

Microbatches that train change the weights of this peer and take its time. So only trainers of the run may send them,
and only for fragments after one that they hold; any peer may request inference (a loss or logits). A peer that has just
joined may not be known here yet. It gets the same refusal as from a full peer, and retries soon. Nothing is trained for
a peer whose work was found to be wrong (answer_checks.py).

Slots for training, for probes and for inference are counted separately, so busy clients fill only the few inference
slots, and training keeps all of its own. An inference microbatch takes little memory: it has no graph, no gradients,
and nothing that waits for a verdict. No origin takes all training slots, and a free one goes to the waiting origin that
has the fewest, so that one with many microbatches cannot starve the others.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Iterable, Sequence

from swarm.errors import BadMessage, PeerRefused
from swarm.network.wire.records import PieceLimits
from swarm.pipeline import microbatch_codec
from swarm.pipeline.downstream import ModelShape
from swarm.pipeline.messages import BUSY, Encoding, MicrobatchRequest
from swarm.pipeline.stage_directory import StageDirectory

TRAINING_PER_INFERENCE = 4
"""The training slots for each inference slot. There is at least one inference slot"""
PLACES_PER_SPARE = 8
"""An origin leaves one in this many training slots to others"""
WAITING_S = 2.0
"""An origin that was refused because all slots were taken is expected to send its microbatch again within this time"""
MAX_NUMBERS = 1024
"""Microbatch numbers kept per origin: several times as many as can be in flight while a message may be repeated"""
MAX_ORIGINS = 256


def check_size(request: MicrobatchRequest, shape: ModelShape) -> None:
    """Raise BadMessage if a microbatch is not of the run's sizes, or larger than memory was planned for."""
    if request.tokens > shape.max_tokens:
        raise BadMessage(f"a microbatch of {request.tokens} tokens", why=f"the limit is {shape.max_tokens}")
    if request.counted_tokens > request.sequences * shape.sequence_length:
        raise BadMessage(f"a piece that counts as {request.counted_tokens} tokens", why="that is more than its rows")
    is_cut = request.counted_tokens and request.length < shape.sequence_length
    if request.train and request.length != shape.sequence_length and not is_cut:
        raise BadMessage(f"training rows of {request.length} tokens", why=f"the run's have {shape.sequence_length}")
    if request.length > shape.max_length:
        raise BadMessage(f"rows of {request.length} tokens", why=f"the model has positions for {shape.max_length}")
    if request.logits:
        if request.logits > request.length:
            raise BadMessage(f"logits of {request.logits} positions of {request.length}")
        size = microbatch_codec.logits_bytes(request, vocabulary=shape.vocabulary)
        if size > microbatch_codec.MAX_LOGITS_BYTES:
            raise BadMessage(f"{size} bytes of logits", why=f"the limit is {microbatch_codec.MAX_LOGITS_BYTES}")


def slots_per_origin(slots: int) -> int:
    return slots - slots // PLACES_PER_SPARE


class Admission:
    """Decides which microbatches a stage accepts. It runs on the network's event loop.

    `encodings` are those that the run allows, and `clock` returns seconds."""

    def __init__(self, peers: StageDirectory, *, encodings: Collection[Encoding], clock: Callable[[], float]) -> None:
        self._peers = peers
        self._encodings = encodings
        self._clock = clock
        self._refused_at: dict[str, float] = {}
        """The time at which each origin found no free slot"""

    def check_sender(self, request: MicrobatchRequest, asker: str) -> None:
        """Raise PeerRefused if `asker` may not send this microbatch now, and BadMessage if it is invalid."""
        if request.encoding not in self._encodings:
            raise BadMessage(f"values in {request.bits} and {request.back_bits} bits", why="the run has others")
        if not (request.train or request.is_probe):
            return
        if self._peers.is_caught(asker):
            raise PeerRefused("your work has failed this peer's verification")
        first = self._peers.first_held(asker)
        if first is None or self._peers.first_held(request.origin) is None:
            raise PeerRefused("only peers that train in this run may send microbatches to train on")
        if first >= request.start:
            raise PeerRefused(f"a microbatch at fragment {request.start} from a peer that holds none before it")

    def check_room(
        self,
        request: MicrobatchRequest,
        here: Sequence[MicrobatchRequest],
        *,
        max_in_flight: int,
        pieces: PieceLimits | None = None,
    ) -> None:
        """Check that this peer has room for a microbatch. `here`: the microbatches at this peer, with its own;
        `max_in_flight`: training microbatches that there is memory for, unless `pieces` allows more and smaller ones.
        Raises PeerRefused."""
        # also those that wait for the processor, for a version or for a verdict: each has bytes or gradients in memory
        kind = request.train, request.is_probe
        places = Counter(other.origin for other in here if (other.train, other.is_probe) == kind)
        if not request.train:
            if places.total() >= max(1, max_in_flight // TRAINING_PER_INFERENCE):
                raise PeerRefused(BUSY)
            return
        origin = request.origin
        now = self._clock()
        self._refused_at = {
            other: at for other, at in self._refused_at.items() if other != origin and now - at < WAITING_S
        }
        if pieces and request.tokens + sum(other.tokens for other in here if other.train) <= pieces.tokens:
            max_in_flight = pieces.count
        is_full = places.total() >= max_in_flight or places[origin] >= slots_per_origin(max_in_flight)
        if is_full or any(places[other] < places[origin] for other in self._refused_at):
            self._refused_at[origin] = now
            raise PeerRefused(BUSY)


class FinishedMicrobatches:
    """Remembers which microbatches are done, so that a repeated message cannot begin or count one again.

    Each origin has its own quota, so that none can evict the microbatches of another. If there are too many origins,
    the one that has been idle for longest is forgotten."""

    def __init__(self) -> None:
        self._numbers: OrderedDict[str, OrderedDict[int, None]] = OrderedDict()

    def __contains__(self, microbatch: tuple[str, int]) -> bool:
        """`microbatch`: (origin, number)."""
        origin, number = microbatch
        return number in self._numbers.get(origin, ())

    def __len__(self) -> int:
        return sum(map(len, self._numbers.values()))

    def add(self, origin: str, numbers: Iterable[int]) -> None:
        own = self._numbers.setdefault(origin, OrderedDict())
        self._numbers.move_to_end(origin)
        own.update(dict.fromkeys(numbers))
        while len(own) > MAX_NUMBERS:
            own.popitem(last=False)
        while len(self._numbers) > MAX_ORIGINS:
            self._numbers.popitem(last=False)
