"""What a peer refuses: microbatches of impossible sizes, training for strangers, and more than there is room for."""

from types import SimpleNamespace
from typing import Any

import pytest

from swarm.config import DataConfig, ModelConfig, RunConfig, TrainConfig
from swarm.errors import BadMessage, PeerRefused
from swarm.model.architecture import architecture, max_positions
from swarm.network.wire.records import Status, Tip
from swarm.pipeline import microbatch_codec
from swarm.pipeline.admission import BUSY, WAITING_S, Admission, check_size
from swarm.pipeline.downstream import ModelShape
from swarm.pipeline.messages import BLOCKS, MicrobatchRequest
from swarm.pipeline.stage_directory import TrainerDirectory

SHAPE = ModelShape(4, 8, 1000, max_tokens=64, sequence_length=8, max_length=16)
A, B, C, STRANGER = (name * 20 for name in "ABCS")
TRAINS = MicrobatchRequest(origin=B, number=1, start=1, sequences=2, length=8)
ASKS = TRAINS.model_copy(update={"train": False})
HELD = {A: 0, B: 0, C: 2}
"""trainers -> their first fragment"""


class Clock:
    now_s = 100.0

    def __call__(self) -> float:
        return self.now_s


def admission(clock: Clock | None = None) -> Admission:
    peers = SimpleNamespace(first_held=HELD.get, is_caught=lambda peer_id: False)
    return Admission(peers, encodings=[BLOCKS], clock=clock or Clock())


def room(made: Admission, asked: MicrobatchRequest, here: list[MicrobatchRequest], *, places: int = 8) -> bool:
    try:
        made.check_room(asked, here, max_in_flight=places)
    except PeerRefused as refusal:
        assert str(refusal) == BUSY
        return False
    return True


def of(origin: str) -> MicrobatchRequest:
    return TRAINS.model_copy(update={"origin": origin})


# ---- sizes ----


@pytest.mark.parametrize(
    ("change", "what"),
    [
        ({"sequences": 9}, "a microbatch of 72 tokens"),
        ({"length": 7}, "training rows of 7 tokens"),
        ({"length": 9}, "training rows of 9 tokens"),
        ({"train": False, "length": 17}, "rows of 17 tokens"),
        ({"train": False, "length": 16}, ""),
        ({"train": False, "length": 2}, ""),
        ({"train": False, "logits": 9}, "logits of 9 positions of 8"),
        ({"train": False, "logits": 8, "sequences": 8}, ""),
    ],
)
def test_only_sizes_that_the_model_can_compute_are_taken(change: dict[str, object], what: str) -> None:
    asked = TRAINS.model_copy(update=change)
    if what:
        with pytest.raises(BadMessage, match=what):
            check_size(asked, SHAPE)
    else:
        check_size(asked, SHAPE)


def test_logits_are_bounded_in_bytes() -> None:
    large = ModelShape(4, 8, 200_000, max_tokens=64, sequence_length=8, max_length=16)
    asked = ASKS.model_copy(update={"logits": 3})
    assert microbatch_codec.logits_bytes(asked, vocabulary=200_000) > microbatch_codec.MAX_LOGITS_BYTES
    with pytest.raises(BadMessage, match="bytes of logits"):
        check_size(asked, large)


@pytest.mark.parametrize(
    ("config", "longest"),
    [
        ({"model_type": "gptj", "n_layer": 2, "n_embd": 8, "n_head": 2, "rotary_dim": 4, "n_positions": 32}, 32),
        ({"model_type": "llama", "hidden_size": 8, "num_attention_heads": 2, "max_position_embeddings": 8}, 16),
        ({"model_type": "mpt", "n_layers": 2, "d_model": 8, "n_heads": 2, "max_seq_len": 48}, 48),
        ({"model_type": "bloom", "n_layer": 2, "hidden_size": 8, "n_head": 2}, 64),
    ],
)
def test_the_longest_row_is_what_the_model_has_positions_for(config: dict[str, object], longest: int) -> None:
    """Rows as long as the run's are always possible, and a model without positions is limited by memory alone."""
    run = RunConfig(
        name="test",
        fragments=2,
        data=DataConfig(stdlib=True),
        model=ModelConfig(config=config),
        train=TrainConfig(sequence_length=16, batch_sequences=4),
    )
    shape = ModelShape.of(run, hidden=8, vocabulary=100, positions=max_positions(architecture(run)))
    assert (shape.sequence_length, shape.max_length, shape.max_tokens) == (16, longest, 64)


# ---- senders ----


@pytest.mark.parametrize(
    ("change", "asker", "what"),
    [
        ({}, B, ""),
        ({"start": 3}, C, ""),
        ({}, STRANGER, "only peers that train"),
        ({"origin": STRANGER}, B, "only peers that train"),
        ({"start": 2}, C, "a microbatch at fragment 2 from a peer that holds none before it"),
        ({"start": 0}, B, "a microbatch at fragment 0"),
        ({"train": False, "origin": STRANGER, "start": 0}, STRANGER, ""),
    ],
)
def test_training_is_for_trainers_and_inference_for_everybody(change: dict[str, object], asker: str, what: str) -> None:
    asked = TRAINS.model_copy(update=change)
    if what:
        with pytest.raises(PeerRefused, match=what):
            admission().check_sender(asked, asker)
    else:
        admission().check_sender(asked, asker)


def test_statuses_say_who_trains_and_from_which_fragment_on() -> None:
    tip = Tip(version=1, digest="0" * 64, tokens=1)

    def status(role: str, *tips: Tip | None) -> Status:
        return Status(run_id="run-0123456789ab", name="x", role=role, tips=list(tips))

    class Directory:
        def alive(self) -> dict[str, Status]:
            return {
                "first": status("trainer", tip, None, None),
                "last": status("trainer", None, None, tip),
                "joins": status("trainer"),
                "meets": status("rendezvous"),
            }

        def is_out_of_reach(self, peer_id: str) -> bool:
            return peer_id == "far"

    directory: Any = Directory()
    peers = TrainerDirectory(directory, reputation=None)
    found = {name: peers.first_held(name) for name in ("first", "last", "joins", "meets", "far", "unknown")}
    assert found == {"first": 0, "last": 2, "joins": None, "meets": None, "far": 0, "unknown": None}


@pytest.mark.parametrize("change", [{"bits": 4}, {"back_bits": 32}])
def test_the_run_says_in_how_many_bits_values_travel(change: dict[str, object]) -> None:
    for asked in (TRAINS, ASKS):
        with pytest.raises(BadMessage, match="bits"):
            admission().check_sender(asked.model_copy(update=change), B)


# ---- places ----


def test_places_for_training_and_for_inference_are_counted_separately() -> None:
    made = admission()
    assert room(made, TRAINS, [ASKS] * 50 + [TRAINS] * 6)
    assert room(made, ASKS, [TRAINS] * 50 + [ASKS]) and not room(made, ASKS, [ASKS] * 2)
    assert room(made, ASKS, [], places=1) and not room(made, ASKS, [ASKS], places=1)


def test_a_single_origin_gets_nearly_all_places_and_the_rest_is_for_others() -> None:
    made = admission()
    assert room(made, of(A), [of(A)] * 27, places=32) and not room(made, of(A), [of(A)] * 28, places=32)
    assert room(made, of(B), [of(A)] * 28, places=32) and not room(made, of(B), [of(A)] * 28 + [of(C)] * 4, places=32)
    assert room(admission(), of(A), [of(A)] * 3, places=4), "all places of a small peer"


def test_a_free_place_is_kept_for_a_waiting_origin_that_has_fewer() -> None:
    clock = Clock()
    made = admission(clock)
    assert not room(made, of(B), [of(A)] * 4, places=4)
    assert not room(made, of(A), [of(A)] * 3, places=4), "B is expected back"
    assert room(made, of(B), [of(A)] * 3, places=4)
    assert room(made, of(A), [of(A)] * 2 + [of(B)], places=4), "B has come"
    assert not room(made, of(B), [of(A)] * 4, places=4)
    clock.now_s += WAITING_S
    assert room(made, of(A), [of(A)] * 3, places=4), "B has gone elsewhere"


def test_origins_with_equally_many_places_do_not_keep_each_other_out() -> None:
    made = admission()
    here = [of(A)] * 2 + [of(B)] * 2
    assert not room(made, of(A), here, places=4) and not room(made, of(B), here, places=4)
    assert room(made, of(A), here, places=5) and room(made, of(B), here, places=5)
