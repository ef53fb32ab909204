"""A pass shows every sample once, and its blocks follow from the key."""

from swarm.data.base.sample import Sample
from swarm.data.base.seeded_rng import seeded_rng
from swarm.data.stream.sample_blocks import ShuffledBlocks
from swarm.data.stream.sample_reader import ReadSettings


def blocks_of_pass(pass_number=0, key="0/divided/pile/0"):
    documents = [Sample(f"d#{number}", f"text {number}".ljust(20)) for number in range(100)]
    blocks = ShuffledBlocks(documents, key=key, settings=ReadSettings(chunk_chars=200, room_chars=100, shots=2))
    return [[group.samples[0].name for group in blocks.read(pass_number, n)] for n in range(blocks.num_blocks)]


def test_a_pass_shows_each_sample_once_in_an_order_of_its_own():
    passes = [blocks_of_pass(number) for number in range(3)]
    assert passes[0] != passes[1] != passes[2] != passes[0] == blocks_of_pass(0)
    for blocks in passes:
        assert [*map(len, blocks)] == [10] * 10 and len({name for block in blocks for name in block}) == 100


def test_sources_phases_and_seeds_have_orders_of_their_own():
    keys = ["0/divided/pile/0", "0/divided/p3/0", "0/divided/pile/1", "1/divided/pile/0"]
    assert len({str(blocks_of_pass(key=key)) for key in keys}) == 4


def test_random_streams_never_change_between_versions():
    """Pinned: a checkpoint written before an upgrade must go on with the same rows after it."""
    assert seeded_rng("0/anna/pile/0", 0).randint(1000, size=3).tolist() == [291, 709, 240]
