"""What machines compute with: the known ones, what is said of others, and what is refused."""

import math

import pytest

from swarm.errors import ConfigError
from swarm.plan.hardware import GIB, KNOWN_GPUS, PLAIN_CPU, REST_WATTS, UTILIZATION, hardware_spec


def test_the_smallest_known_gpu_with_the_memory_is_assumed() -> None:
    assert [hardware_spec(None, gpu_bytes=size * 10**9).name for size in (6, 8, 12, 24)] == [
        "rtx-3060-laptop",
        "rtx-4060",
        "rtx-3060",
        "rtx-3090",
    ]
    assert hardware_spec(None, gpu_bytes=0) is PLAIN_CPU
    with pytest.raises(ConfigError, match="no known GPU has 200 GB") as caught:
        hardware_spec(None, gpu_bytes=200 * 10**9)
    assert "--flops" in caught.value.do


@pytest.mark.parametrize("name", KNOWN_GPUS)
def test_known_gpu_specs_are_plausible(name: str) -> None:
    computer = KNOWN_GPUS[name]
    assert hardware_spec(name, gpu_bytes=0) == computer
    assert computer.bf16_flops >= 1.9 * computer.fp32_flops > 1e13 and computer.gpu_bytes % GIB == 0
    assert REST_WATTS + 70 < computer.watts < 1000
    assert 5e9 < computer.bf16_flops / computer.watts < 2e12
    if name.startswith("rtx"):
        assert computer.bf16_flops == pytest.approx(2 * computer.fp32_flops, rel=0.01)


def test_peers_with_bfloat16_weights_use_tensor_cores() -> None:
    computer = KNOWN_GPUS["rtx-3060"]
    assert computer.flop_per_s(halved=True) == pytest.approx(UTILIZATION * 25.5e12)
    assert computer.flop_per_s(halved=False) == pytest.approx(UTILIZATION * 12.7e12)


def test_given_figures_override_the_specs() -> None:
    mine = hardware_spec("rtx-3060", gpu_bytes=0, utilization=0.5, watts=250.0)
    assert mine.flop_per_s(halved=True) == pytest.approx(0.5 * 25.5e12) and mine.watts == 250
    stated = hardware_spec(None, gpu_bytes=12 * 10**9, flops=1e13, utilization=0.1)
    assert stated.flop_per_s(halved=True) == stated.flop_per_s(halved=False) == 1e13, "that is what it gets done"
    assert stated.watts == KNOWN_GPUS["rtx-3060"].watts and stated.name == "a GPU"
    assert hardware_spec(None, gpu_bytes=0, utilization=0.1) is PLAIN_CPU, "measured, not a peak"
    assert hardware_spec(None, gpu_bytes=0, flops=1e12).name == "cpu"


def test_an_unknown_gpu_names_those_that_are_known() -> None:
    with pytest.raises(ConfigError, match="unknown GPU 'rtx-9999'") as caught:
        hardware_spec("rtx-9999", gpu_bytes=0)
    assert "rtx-3060, rtx-4070" in caught.value.do


@pytest.mark.parametrize(
    "wrong",
    [
        {"flops": 0.0},
        {"flops": -1e12},
        {"flops": math.nan},
        {"flops": math.inf},
        {"utilization": 0.0},
        {"utilization": 1.5},
        {"utilization": -0.1},
        {"utilization": math.nan},
        {"watts": -1.0},
        {"watts": math.nan},
    ],
)
def test_impossible_figures_are_refused(wrong: dict[str, float]) -> None:
    options = {"flops": "--flops", "utilization": "--utilisation", "watts": "--watts"}
    [key] = wrong
    with pytest.raises(ConfigError, match=options[key]):
        hardware_spec("rtx-3060", gpu_bytes=0, **wrong)
