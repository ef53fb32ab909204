"""The messages in which peers describe themselves, and the signed records that the DHT keeps.

A peer's status is sent directly every 1.5 s and kept in the DHT, which also has the run configs. The schemas are strict
and bounded: a message that does not fit is dropped, never repaired. A signature proves only who sent a message, so a
status is a peer's own unverified claim. Tips and run configs are checked by their hashes.
"""

import functools
import json
import math
import operator
from collections.abc import Callable, Mapping
from typing import Annotated, Any, Literal

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    ModelWrapValidatorHandler,
    SerializerFunctionWrapHandler,
    ValidationError,
    ValidationInfo,
    model_serializer,
    model_validator,
)

from swarm.config import MAX_FRAGMENTS
from swarm.errors import BadMessage
from swarm.network.wire import frames
from swarm.network.wire.keys import Keypair, verify

MAX_RECORD_BYTES = 9_500
"""The DHT of hivemind fails with records over 10 kB"""
MAX_TTL_S = 600.0
MAX_SPARES = 128
"""The limit on the spare copies in one status, which must fit into a heartbeat"""
MAX_TOKENS = 10**15
MAX_UPLOAD_RATE = 2**40
MAX_CAUGHT = 8
"""The maximum number of misbehaving peers that one status reports"""
MAX_COMPANY = 8
"""Any one of a peer's company ends its wait, so a large swarm needs no more"""
MAX_VACANCIES = 8

Digest = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
Maddr = Annotated[str, Field(max_length=200, pattern=r"^/[ -~]+$")]
PeerIdText = Annotated[str, Field(min_length=20, max_length=80, pattern=r"^[1-9A-HJ-NP-Za-km-z]+$")]
PeerName = Annotated[str, Field(max_length=40)]
Reach = Annotated[str, Field(pattern=r"^(public|punched|outbound|)$")]
RunId = Annotated[str, Field(pattern=r"^[a-z0-9][a-z0-9-]{0,39}-[0-9a-f]{12}$")]
TokenCount = Annotated[int, Field(ge=0, le=MAX_TOKENS)]


RECEIVED = "received"
"""The context of a validation whose data came from another peer or from the disk"""


class Strict(BaseModel):
    """A message from an untrusted peer: no coercion, no NaN. Unknown keys are ignored."""

    model_config = ConfigDict(extra="ignore", strict=True, allow_inf_nan=False, frozen=True)


class Hashed(Strict):
    """A message that is identified by the hash of its content and relayed between peers. It is kept as received, since
    every key is part of its hash."""

    @functools.cached_property
    def document(self) -> dict[str, Any]:
        """The message as plain data, to be sent or hashed."""
        return self.model_dump()

    @model_validator(mode="wrap")
    @classmethod
    def _keep_document(cls, data: Any, read: ModelWrapValidatorHandler[Any], info: ValidationInfo) -> Any:
        message = read(data)
        if info.context == RECEIVED:
            message.__dict__["document"] = data
        return message

    @model_serializer(mode="wrap")
    def _write(self, write: SerializerFunctionWrapHandler) -> dict[str, Any]:
        if "document" in self.__dict__:
            return dict(self.__dict__["document"])
        return dict(write(self))

    def model_copy(self, *, update: Mapping[str, Any] | None = None, deep: bool = False) -> Any:
        """Copy the record without its cached values. A copy with other values has another document and another hash."""
        copied = super().model_copy(update=update, deep=deep)
        for name in copied.__dict__.keys() - type(self).model_fields.keys():
            del copied.__dict__[name]
        return copied


Span = Annotated[list[Annotated[int, Field(ge=0, le=MAX_FRAGMENTS)]], Field(min_length=2, max_length=2)]
"""A range of fragments: the first, and one past the last"""


class StageClaim(Strict):
    """The stage that a peer would like to move to; pipeline/placement/placement.py decides which peer may."""

    stage: Span
    gain: Annotated[float, Field(ge=0, le=1e9)]
    heals: bool = False


class Tip(Strict):
    """A fragment's newest committed version at one peer."""

    version: Annotated[int, Field(ge=0, le=2**40)]
    digest: Digest
    tokens: TokenCount
    """The tokens trained in all committed rounds of this fragment"""


class Spare(Strict):
    """A copy, on a peer's disk, of a fragment that it does not hold."""

    fragment: Annotated[int, Field(ge=0, lt=MAX_FRAGMENTS)]
    tip: Tip


class BaseCopies(Strict):
    """What a peer has of a frozen base that is not on the hub (peer/spare_bases.py)."""

    stored: Annotated[list[Annotated[int, Field(ge=0, lt=MAX_FRAGMENTS)]], Field(max_length=MAX_FRAGMENTS)] = []
    """The fragments that it can send from its disk"""
    room_bytes: Annotated[int, Field(ge=0, le=2**50)] = 0
    """The room for further copies"""
    has_folder: bool = False
    """Its user has given it the whole model with `--base`"""


class Vacancy(Strict):
    """Fragments whose last holder is gone (averaging/spares/last_holders.py)."""

    peer_id: Annotated[str, Field(max_length=80)]
    """The id of that holder, or an empty string if it is unknown"""
    name: PeerName
    fragments: Annotated[list[Annotated[int, Field(ge=0, lt=MAX_FRAGMENTS)]], Field(max_length=MAX_FRAGMENTS)]
    is_young: bool = False
    """The run has just begun, and no copy of them could be made yet"""
    is_ahead: bool = False
    """That holder has stopped cleanly, with work on its disk that no copy has"""


MAX_TEXT_READINGS, MAX_READ_RANGES = 16, 32
SlotRange = Annotated[list[Annotated[int, Field(ge=0, le=2**53)]], Field(min_length=2, max_length=2)]


class TextReading(Strict):
    """What has been read of one shared source, and what a peer will read next (data/shared/pass_split.py)."""

    read: Annotated[list[SlotRange], Field(max_length=MAX_READ_RANGES)]
    claim: SlotRange


class TextStatus(Strict):
    """A peer's part in the shared text of a run."""

    chunks: Annotated[int, Field(ge=0, le=2**40)]
    """The number of chunks that it has"""
    readings: Annotated[dict[Annotated[str, Field(max_length=60)], TextReading], Field(max_length=MAX_TEXT_READINGS)]


SHARED_TEXT = "shared"
_TextKey = Annotated[str, Field(max_length=40)]
_VirtualTime = Annotated[float, Field(ge=0)]
Fingerprint = Annotated[str, Field(pattern=r"^([0-9a-f]{12})?$")]
OMITTED_IF_EMPTY = Field(exclude_if=operator.not_)
"""For fields of a signed message that stored messages lack, so that their signatures stay valid"""
MAX_PAUSES = 64
MAX_PAUSE_NUMBER = 2**53
MAX_PAUSE_END = 2.0**34


class DeclaredText(Strict):
    """What a member tells the others about its own text."""

    tokens: Annotated[int, Field(ge=1, le=MAX_TOKENS)]
    num_bytes: TokenCount
    """0 for the run's shared text"""
    num_rows: Annotated[TokenCount, OMITTED_IF_EMPTY] = 0
    """The distinct rows that `fingerprint` covers"""
    fingerprint: Annotated[Fingerprint, OMITTED_IF_EMPTY] = ""
    """One digest of all parsed rows together (private_data/own_rows.py); stored amendments can lack it"""

    @property
    def is_shared(self) -> bool:
        return not self.num_bytes

    @property
    def key(self) -> str:
        """The text's identifier, which is the same for copies. Without a fingerprint, texts of exactly the same size
        count as copies."""
        if self.is_shared:
            return SHARED_TEXT
        return self.fingerprint or f"{self.tokens}/{self.num_bytes}"


class TextPace(Strict):
    """How far a peer has read its own and the shared text (private_data/pacer.py)."""

    own: DeclaredText | None
    clock: _VirtualTime
    times: Annotated[dict[_TextKey, _VirtualTime], Field(max_length=2)]
    read: Annotated[dict[_TextKey, TokenCount], Field(max_length=2)]
    """The tokens that it has read of each text since its process started"""
    new_tokens: Annotated[dict[_TextKey, TokenCount], Field(max_length=1)] = {}
    """If the run lists another version of this person's text, the tokens of `own` that it lacks, by its key"""
    cut_tokens: Annotated[TokenCount, OMITTED_IF_EMPTY] = 0
    """The length of the longest example of `own`, if this peer has to cut it"""


class Pause(Strict):
    """A peer's announcement that it will return (private_data/states.py)."""

    number: Annotated[int, Field(ge=0, le=MAX_PAUSE_NUMBER)]
    """A peer's announcement with the highest number applies"""
    name: PeerName
    text: _TextKey
    """The key of its own text, or an empty string if it has none"""
    until: Annotated[float, Field(ge=0, le=MAX_PAUSE_END)] | None
    """The end in seconds since 1970. It is None if the end is unknown, and 0 if the pause is over"""


class TextPresence(Strict):
    """What decides the state of a text, besides who reads it."""

    pauses: Annotated[dict[PeerIdText, Pause], Field(max_length=MAX_PAUSES)] = {}
    """All pauses that this peer has heard of, by peer id"""
    is_unreadable: bool = False
    """Whether this peer has a text, but its stage lacks fragment 0"""
    finishes_without_absent: bool = False
    """Whether this is the owner's peer, and it will end a wait for a member who is gone"""


Duty = Literal["training", "following", "applying", "waiting", "surplus"]
"""What a peer does if the run has more peers than it can use (averaging/seats/standby.py)"""
DORMANT_DUTIES = ("applying", "waiting", "surplus")


class PieceLimits(Strict):
    """The pieces of microbatches (pipeline/pieces.py) that a peer can have in flight."""

    count: Annotated[int, Field(ge=0, le=2**16)]
    tokens: TokenCount
    """The tokens of all pieces together"""
    multiple: Annotated[int, Field(ge=1, le=2**20)] = 1
    """Shortened rows should be padded to a multiple of this length"""
    overlaps: bool = False
    """Whether it can take a step while pieces of the next one are in flight"""


Percent = Annotated[int, Field(ge=0, le=100)]


class TimeShares(Strict):
    """How a stage has spent the last minutes (pipeline/time_account.py)."""

    computing: Percent
    neighbor: Percent
    line: Percent
    rounds: Percent
    validation: Percent


class LossRecord(Strict):
    """How well the model has done on a peer's text (peer/health/loss_watch.py)."""

    scope: Annotated[str, Field(max_length=16)] = ""
    """A hash of the text, the phase and the newest rollback; only losses of one scope can be compared"""
    best: float | None = None
    good_tokens: TokenCount = 0
    """The run's tokens when the loss was last near the best one"""


LossVerdict = Literal["none", "normal", "high", "diverged"]
"""A peer that reads no text reports `none`. It reports `diverged` if the loss has stayed high after it returned to the
global weights"""


class Health(Strict):
    """A peer's vote on whether the run has collapsed (peer/health/recovery.py)."""

    record: LossRecord
    verdict: LossVerdict
    rollback: Annotated[int, Field(ge=0, le=2**40)]
    """The number of the newest rollback that all its fragments have"""


class Rest(Strict):
    """What a peer outside its hours has on its disk, and when it will train (averaging/takeover.py)."""

    rollback: Annotated[int, Field(ge=0, le=2**40)] = 0
    """The number of the newest rollback that its model includes"""
    tokens: TokenCount = 0
    """The mean of the tokens of its model's fragments"""
    is_whole: bool = False
    """Whether its newest checkpoint has every fragment. Otherwise it has no model to give"""
    is_complete: bool = False
    """Whether that model has reached the end of the run"""
    starts_at: Annotated[float, Field(ge=0, le=MAX_PAUSE_END)] | None = None
    """When its hours begin, in seconds since 1970. It is 0 once they have, and None if the peer cannot take over"""

    @property
    def rank(self) -> tuple[int, int]:
        return self.rollback, self.tokens


MAX_DEVICE_CHARS = 40
MAX_HOURS_CHARS = 300


class Status(Strict):
    """The state that a peer reports about itself."""

    run_id: RunId
    name: PeerName
    role: Annotated[str, Field(pattern=r"^(trainer|rendezvous|observer)$")]
    collects: bool = False
    """Whether it exchanges amendments and results like a trainer, but trains nothing (peer/result/collector.py)"""
    maddrs: Annotated[list[Maddr], Field(max_length=8)] = []
    reach: Reach = ""
    """Whether others can dial it (reachability.py), or an empty string if that is unknown"""
    tips: Annotated[list[Tip | None], Field(max_length=MAX_FRAGMENTS)] = []
    """The tip of each fragment of the run, with None for those that it does not hold. The list is empty if it holds
    none"""
    pending: Annotated[list[TokenCount], Field(max_length=MAX_FRAGMENTS)] = []
    """The tokens in its drift, by fragment, with 0 for those that it does not hold"""
    spares: Annotated[list[Spare], Field(max_length=MAX_SPARES)] = []
    spare_room_bytes: Annotated[int, Field(ge=0, le=2**50)] = 0
    """The room on its disk for all its spares together, or 0 if it keeps none"""
    bases: BaseCopies | None = None
    """Its copies of the frozen base. It is None unless the run has a frozen base that only peers have"""
    tokens: TokenCount = 0
    tokens_per_s: Annotated[float, Field(ge=0, le=1e9)] = 0.0
    serving: Span | None = None
    """The fragments that microbatches can use now, or None if there are none"""
    target: Span | None = None
    """The stage that it is loading fragments for, or None if it serves its final stage"""
    dropping: Annotated[list[Annotated[int, Field(ge=0, lt=MAX_FRAGMENTS)]], Field(max_length=MAX_FRAGMENTS)] = []
    """The fragments that it gives up after their next round"""
    cannot_load: bool = False
    """Whether it has a `target`, but no source for the next fragment"""
    speed: Annotated[float, Field(ge=0, le=1e12)] = 0.0
    """Its measured compute speed, in fragments times tokens per second, or 0 if that is not yet known"""
    pieces: PieceLimits | None = None
    """Its limits on pieces, or None if it trains only on rows of the run's length"""
    time_shares: TimeShares | None = None
    """How it spends its time. It is None unless the peer trains a part of the model"""
    claim: StageClaim | None = None
    loss: Annotated[float, Field(ge=0, le=1e6)] | None = None
    health: Health | None = None
    """What it knows of the loss, or None if the run has no rollbacks"""
    leaving: bool = False
    company: Annotated[dict[PeerIdText, PeerName], Field(max_length=MAX_COMPANY)] = {}
    """The peers that it waits for, or would wait for at its next start (averaging/company.py)"""
    is_returning: bool = False
    """Whether it waits for them now"""
    hours: Annotated[str, Field(max_length=MAX_HOURS_CHARS)] = ""
    """The hours in which it trains, in UTC, or an empty string if it has none"""
    will_rest: bool = False
    """Whether it is leaving because its hours have ended, and will serve its model from disk next"""
    rest: Rest | None = None
    """It is set while the peer is outside its hours. The peer then does not count as alive"""
    is_stuck: bool = False
    """Whether one of its passes stands still (peer/health/hang_watch.py)"""
    vacancies: Annotated[list[Vacancy], Field(max_length=MAX_VACANCIES)] = []
    rebuilds: bool = False
    """Whether its user has agreed that lost layers begin again"""
    stalled: bool = False
    """Whether its uncommitted work has reached its limit (averaging/lead.py)"""
    upload_rate: Annotated[int, Field(ge=0, le=MAX_UPLOAD_RATE)] = 0
    """The bytes per second that it sends in rounds (averaging/commits/upload_meter.py), or 0 if that is not yet
    known"""
    abstains: Annotated[list[Annotated[int, Field(ge=0, lt=MAX_FRAGMENTS)]], Field(max_length=MAX_FRAGMENTS)] = []
    """The fragments of which it may have missed versions, so that it opposes no new one
    (averaging/commits/voters.py)"""
    caught: Annotated[list[PeerIdText], Field(max_length=MAX_CAUGHT)] = []
    """Peers whose work was wrong when this peer recomputed it (reputation.py)"""
    text: TextStatus | None = None
    """What it has of the shared text. It is None if the run shares no text, or this peer does not train"""
    pace: TextPace | None = None
    """How much it has read. It is None if the run does not balance texts, or this peer reads none"""
    presence: TextPresence | None = None
    """What it knows of the members' presence, or None if the run does not balance texts"""
    duty: Duty = "training"
    notices: Annotated[list[Annotated[int, Field(ge=0, le=2**40)]], Field(max_length=MAX_FRAGMENTS)] = []
    """For each fragment, the version of which it can give a notice (averaging/seats/notices.py), or 0"""
    flops: Annotated[float, Field(ge=0, le=1e20)] = 0.0
    """The speed of its device in a matrix product, divided by its share of the model. It is 0 until the run has a
    roster"""
    release: Annotated[str, Field(max_length=20)] = ""
    device: Annotated[str, Field(max_length=MAX_DEVICE_CHARS)] = ""
    """Such as `CPU` or the product name of a GPU"""

    @property
    def stands_by(self) -> bool:
        """Whether it has no seat, and does not train for that reason."""
        return self.duty != "training"

    @property
    def is_dormant(self) -> bool:
        """Whether it does not even follow the rounds. Its tips are old states that it can still serve."""
        return self.duty in DORMANT_DUTIES

    def tip(self, fragment: int) -> Tip | None:
        """The tip of a fragment; None if this peer does not hold it."""
        return self.tips[fragment] if fragment < len(self.tips) else None

    def spare(self, fragment: int) -> Tip | None:
        """The tip of the spare copy of a fragment on this peer's disk; None if it has none."""
        return next((spare.tip for spare in self.spares if spare.fragment == fragment), None)

    def has_base(self, fragment: int) -> bool:
        """Whether this peer can send that fragment of the frozen base."""
        return self.tip(fragment) is not None or (self.bases is not None and fragment in self.bases.stored)

    def held(self) -> dict[int, Tip]:
        """The fragments that this peer holds -> their tips."""
        return {index: tip for index, tip in enumerate(self.tips) if tip is not None}


class Contact(Strict):
    """Another peer's addresses, passed on."""

    peer_id: PeerIdText
    maddrs: Annotated[list[Maddr], Field(max_length=8)]
    reach: Reach = ""


def parse[Model: Strict](model: type[Model], document: Any) -> Model:
    """Parse a message from plain data. Raises BadMessage with the first validation error."""
    try:
        return model.model_validate(document, context=RECEIVED)
    except ValidationError as error:
        first = error.errors(include_url=False, include_input=False)[0]
        where = ".".join(str(part) for part in first["loc"])
        raise BadMessage(f"a malformed {model.__name__}", why=f"{where}: {first['msg']}") from None


def seal(keypair: Keypair, key: bytes, payload: str, *, expires: float, ticket: str = "") -> bytes:
    """A signed value for the DHT. The signature covers its key and expiry, so it cannot be stored under another key or
    for longer. `ticket`: the signer's ticket, in a private run."""
    signature = keypair.sign(_signed_bytes(key, payload, expires))
    value = json.dumps(
        {
            "payload": payload,
            "sig": signature.hex(),
            **({"ticket": ticket} if ticket else {}),
        }
    ).encode()
    if len(value) > MAX_RECORD_BYTES:
        raise ValueError(f"a record of {len(value)} bytes, the limit is {MAX_RECORD_BYTES}")
    return value


def unseal(
    peer_id: str,
    key: bytes,
    value: bytes,
    *,
    expires: float,
    now: float,
    admit: Callable[[str, object], str] = lambda peer_id, ticket: "",
) -> str | None:
    """The payload of a signed value. None if it is too long, not signed by `peer_id`, expired, or its expiry is too far
    away or not a number. `admit`: `Membership.admit`, which is applied to the signer."""
    if not isinstance(expires, float) or not math.isfinite(expires) or not now < expires < now + MAX_TTL_S + 60:
        return None
    if len(value) > MAX_RECORD_BYTES:
        return None
    try:
        document = frames.parse_json(value)
        payload = document["payload"]
        signature = bytes.fromhex(document["sig"])
        signed = _signed_bytes(key, payload, expires)
    except BadMessage, ValueError, KeyError, TypeError, AttributeError:
        return None
    is_valid = verify(peer_id, signed, signature) and not admit(peer_id, document.get("ticket", ""))
    return payload if is_valid else None


def _signed_bytes(key: bytes, payload: str, expires: float) -> bytes:
    return b"swarm record\0" + key + expires.hex().encode() + b"\0" + payload.encode()
