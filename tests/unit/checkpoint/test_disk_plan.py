"""The plans at GPT-J's size. tests/benches/test_large_rounds.py compares them with counted bytes."""

import pytest

from swarm.averaging.decisions.opening import LINE_SHARE
from swarm.averaging.decisions.shares import uploaded_fragments
from swarm.averaging.state.layout import FragmentLayout
from swarm.averaging.traffic import DAY_S
from swarm.host.hardware.averaging_memory import averaging_rows
from swarm.host.hardware.retention import BUFFERED_FILE_RETENTION, FILE_RETENTION, FULL_RETENTION
from swarm.host.hardware.workload import StageSize, Workload
from swarm.train.memory.disk_needs import plan_disk
from tests.unit.averaging.methods.test_recorded_methods import run_of

GPT_J = [FragmentLayout((), 0, values // 256) for values in (408_000_000, *[201_000_000] * 26, 408_000_000)]


@pytest.mark.parametrize("peers", [2, 4, 32])
@pytest.mark.parametrize("method", ["fine_tune", "lookahead"])
def test_gpt_j_writes_at_most_300_gb_a_day_at_20_mbit(method, peers):
    run = run_of(method)
    uploaded = uploaded_fragments(1 / peers, peers) * sum(layout.usual_bytes(run) for layout in GPT_J)
    rounds = DAY_S * LINE_SHARE * 2.5e6 / uploaded
    assert plan_disk(run, GPT_J, BUFFERED_FILE_RETENTION, rounds_per_day=rounds, num_peers=peers).daily_bytes < 300e9


@pytest.mark.parametrize(("num_fragments", "saved_per_value"), [(1, 0.375), (2, 0.5), (4, 0.6)])
def test_the_fragment_in_a_round_takes_twice_its_share_of_the_buffer(num_fragments, saved_per_value):
    layouts = GPT_J[1 : 1 + num_fragments]
    unbuffered, buffered = (
        plan_disk(run_of("fine_tune"), layouts, retention, rounds_per_day=1, num_peers=2).daily_bytes
        for retention in (FILE_RETENTION, BUFFERED_FILE_RETENTION)
    )
    assert unbuffered - buffered == pytest.approx(saved_per_value * sum(layout.numel for layout in layouts))


def test_a_small_model_writes_only_its_checkpoints():
    assert plan_disk(run_of("lookahead"), GPT_J[1:2], FULL_RETENTION, rounds_per_day=1000).daily_bytes == 20e9


@pytest.mark.parametrize(("largest", "limit"), [(200e6, 0.7e9), (750e6, 0.8e9), (2e9, 1.5e9)])
def test_rounds_of_a_state_in_files_need_little_memory(largest, limit):
    size = StageSize(8 * 10**9, 32, num_fragments=32, largest=int(largest))
    assert sum(row[1] for row in averaging_rows(size, Workload(4096, 32, 2048, retention=FILE_RETENTION))) < limit
