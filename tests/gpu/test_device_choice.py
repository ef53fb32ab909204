"""The check at a peer's first start on a GPU, on a device that is made to compute wrongly; and the doctor's report."""

import math
import sys
from types import SimpleNamespace

import pytest
import torch
from transformers.utils import import_utils

from swarm.cli import doctor
from swarm.config import PeerConfig
from swarm.errors import ConfigError
from swarm.evaluation import device_benchmark
from swarm.host.hardware import device as devices
from swarm.host.hardware.device_faults import faults_of
from swarm.model.base import streaming
from swarm.model.compute.autocast import fast_half_dtype, set_fast_half_dtype
from swarm.testing.gpu import kernels
from swarm.train.checks import device_check, feature_checks
from swarm.train.checks.device_check import check_device, choose_checked_device, measure_precision
from tests.gpu.support import short_device_check
from tests.unit.train.step.support import scale_attention_gradients

GPU = torch.device("cuda")


def break_operator(monkeypatch, broken, dtypes):
    compute = kernels._compute

    def wrong(operator, name, args, options):
        result = compute(operator, name, args, options)
        return result.mul_(0.5) if name == broken and result.dtype in dtypes else result

    monkeypatch.setattr(kernels, "_compute", wrong)


def set_seconds(monkeypatch, float32, bfloat16, float16):
    """None: the device lacks that type."""

    def product_seconds(device, dtype, features):
        if (seconds := {torch.float32: float32, torch.bfloat16: bfloat16, torch.float16: float16}[dtype]) is None:
            raise RuntimeError("not implemented")
        return seconds

    monkeypatch.setattr(device_check, "product_seconds", product_seconds)


@pytest.mark.parametrize(
    "seconds, hip, half",
    [
        pytest.param((1, 0.3, 0.28), None, torch.bfloat16, id="both types are fast"),
        pytest.param((1, 1.5, 0.2), None, torch.float16, id="T4"),
        pytest.param((1, 1.5, 4), None, None, id="GTX 16"),
        pytest.param((1, 0.95, 0.9), None, None, id="too little gain"),
        pytest.param((1, None, 0.5), "7.2", torch.float16, id="AMD without bfloat16"),
        pytest.param((1, 0.3, 0.3), "7.2", torch.bfloat16, id="AMD with bfloat16"),
    ],
)
def test_timing_chooses_the_precision(meter, monkeypatch, seconds, hip, half):
    meter.capability = 7
    monkeypatch.setattr(torch.version, "hip", hip)
    set_seconds(monkeypatch, *seconds)
    measure_precision(GPU)
    assert fast_half_dtype(GPU) == half


def test_a_noisy_timing_does_not_take_bfloat16_from_a_card_that_has_it(meter, monkeypatch):
    meter.capability = 8
    set_seconds(monkeypatch, 10, 3.1, 2.5)
    measure_precision(GPU)
    assert fast_half_dtype(GPU) == torch.bfloat16


def test_a_rising_clock_does_not_favor_the_last_type(meter, monkeypatch):
    meter.capability = 7
    seconds = iter([4, 2])
    monkeypatch.setattr(device_check, "product_seconds", lambda *_: next(seconds, 1))
    measure_precision(GPU)
    assert fast_half_dtype(GPU) is None


@pytest.mark.nightly
def test_negated_gradients_of_queries_and_keys_are_found(monkeypatch):
    monkeypatch.setattr("swarm.train.memory.memory_modes.fuse_grouped_attention", lambda: None)
    scale_attention_gradients(monkeypatch, (-1, -1, 1), lambda query: query.is_cuda)
    assert "in one matrix" in check_device(GPU).problem


def test_a_repeated_check_finds_a_device_that_has_become_faulty(monkeypatch, tmp_path):
    monkeypatch.setattr(device_check, "CHECK_CASES", ())
    verdicts = tmp_path / "cache" / "devices"
    verdicts.mkdir(parents=True)
    assert not device_check.repeat_check(GPU, "auto", tmp_path) and not verdicts.exists()
    break_operator(monkeypatch, "baddbmm", [torch.bfloat16, torch.float16, torch.float32])
    assert "Muon's update differs" in device_check.repeat_check(GPU, "auto", tmp_path)


def test_a_repeated_check_reports_a_feature_that_has_become_faulty(monkeypatch, tmp_path):
    monkeypatch.setattr(device_check, "CHECK_CASES", ())
    monkeypatch.setattr(feature_checks, "_codec_problem", lambda device: "it differs")
    assert device_check.repeat_check(GPU, "auto", tmp_path) == "the stage codec: it differs"


@pytest.mark.slow_repeats
@pytest.mark.parametrize("part", ["features", "cases", "Muon"])
def test_a_full_card_is_not_a_broken_one(meter, monkeypatch, tmp_path, part):
    if part != "features":
        monkeypatch.setattr(device_check, "check_features", lambda device: None)
    if part != "cases":
        monkeypatch.setattr(device_check, "CHECK_CASES", ())
    said = []
    with meter.limited(2**16):
        with pytest.raises(device_check.DeviceFull):
            device_check.repeat_check(GPU, "auto", tmp_path)
        with pytest.raises(ConfigError, match="too little free memory"):
            choose_checked_device(PeerConfig(device="cuda"), tmp_path, said.append)
        assert choose_checked_device(PeerConfig(), tmp_path, said.append)[0].type == "cpu"
    assert not faults_of(GPU) and "Close other programs" in said[0].text


@pytest.mark.nightly
def test_a_repeated_check_runs_beside_a_model_that_leaves_little_memory(meter, monkeypatch, tmp_path):
    monkeypatch.setattr(device_check, "CHECK_CASES", device_check.CHECK_CASES[:1])
    with meter.limited(250_000_000):
        assert not device_check.repeat_check(GPU, "auto", tmp_path)


def test_a_forecast_avoids_the_16_bits_in_which_muon_is_wrong(monkeypatch):
    monkeypatch.setattr(device_check, "CHECK_CASES", ())
    break_operator(monkeypatch, "baddbmm", [torch.bfloat16])
    _, reason, config = device_check.check_for_forecast(PeerConfig(device="all"))
    assert config.weights == "fp32" and "Muon's update differs" in reason


@pytest.mark.slow
def test_a_kernel_that_reads_past_its_operands_in_long_sums_is_found(monkeypatch):
    """Like torch 2.13 on M1 and M2: what it reads is whatever the allocator's cache holds."""
    compute, leftover = kernels._compute, [0.0]

    def wrong(operator, name, args, options):
        if name == "fill_" and math.isnan(args[1]):
            leftover[0] = math.nan
        result = compute(operator, name, args, options)
        return result.add_(leftover[0]) if name == "mm" and args[0].shape[1] >= 32_767 else result

    monkeypatch.setattr(kernels, "_compute", wrong)
    assert "gradient differs" in check_device(GPU, weights="fp32").problem


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("capability, half", [(7, torch.float16), (6, None)])
def test_a_gpu_is_checked_at_the_first_start_only(tmp_path, meter, capability, half):
    meter.capability, launches = capability, []
    for _ in range(2):
        set_fast_half_dtype(GPU, torch.float64)
        with meter.measure() as used:
            device, _, config = choose_checked_device(PeerConfig(), tmp_path, pytest.fail)
        assert device.type == "cuda" and config == PeerConfig() and fast_half_dtype(GPU) == half
        launches.append(used.launches["mm"])
    assert launches[0] > 0 == launches[1]


@pytest.mark.slow
def test_a_gpu_that_is_wrong_in_16_bits_trains_in_fp32(tmp_path, monkeypatch):
    break_operator(monkeypatch, "silu_backward", [torch.bfloat16])
    said = []
    with short_device_check():
        device, _, config = choose_checked_device(PeerConfig(), tmp_path, said.append)
    assert (device.type, config.weights) == ("cuda", "fp32") and "using fp32" in said[0].text
    assert fast_half_dtype(GPU) is None


@pytest.mark.nightly
def test_a_gpu_that_is_always_wrong_gives_way_to_the_cpu_unless_it_was_asked_for(tmp_path, monkeypatch):
    break_operator(monkeypatch, "silu_backward", [torch.bfloat16, torch.float32])
    said = []
    assert choose_checked_device(PeerConfig(), tmp_path, said.append)[0].type == "cpu"
    assert "gradient differs" in said[0].text and "using the CPU" in said[0].text
    with pytest.raises(ConfigError, match="does not train correctly"):
        choose_checked_device(PeerConfig(device="cuda"), tmp_path, said.append)


@pytest.mark.slow
def test_the_doctor_checks_and_times_the_gpu(tmp_path, monkeypatch, capsys):
    monkeypatch.setitem(device_benchmark.BENCHMARK_SHAPES, "gpu", (1, 64, 1024, 2, 16))
    monkeypatch.setattr(device_benchmark, "TIMED_S", 0.0)
    assert doctor.main(["--benchmark", "--home", str(tmp_path)]) == 0
    report = capsys.readouterr().out
    assert (
        "correct    yes" in report
        and report.count("tokens/s") == 2
        and "products in bfloat16" in " ".join(report.split())
    )


@pytest.mark.nightly
@pytest.mark.parametrize("queries, words", [(1, "logits in generation"), (600, "gradient differs")])
def test_attention_that_is_wrong_only_in_generation_or_in_long_texts_is_found(monkeypatch, queries, words):
    compute = kernels._compute

    def wrong(operator, name, args, options):
        result = compute(operator, name, args, options)
        if name in (kernels.ATTENTION, "bmm") and args[0].shape[-2] == queries:
            result[0].zero_()
        return result

    monkeypatch.setattr(kernels, "_compute", wrong)
    assert words in check_device(GPU).problem


@pytest.mark.nightly
def test_a_streamed_layer_that_arrives_late_is_found(monkeypatch):
    load = streaming._Streamer._load
    monkeypatch.setattr(streaming._Streamer, "_load", lambda self, block: load(self, 0 if block == 2 else block))
    assert "gradient differs" in check_device(GPU).problem


@pytest.mark.nightly
@pytest.mark.parametrize("module, operator", [(devices, "mm"), (device_check, "silu_backward")])
def test_an_amd_card_that_crashes_gives_way_to_the_cpu(tmp_path, monkeypatch, module, operator):
    rehearse, said = devices.rehearse_on_rocm, []
    crash = (
        "import os; from swarm.testing.gpu import kernels; compute = kernels._compute; "
        f"kernels._compute = lambda *args: os.abort() if args[1] == {operator!r} else compute(*args); "
    )
    monkeypatch.chdir(tmp_path)  # for a core dump
    monkeypatch.setattr(torch.version, "hip", "7.2")
    monkeypatch.setattr(module, "rehearse_on_rocm", lambda code: rehearse(crash + code))
    device, reason, _ = choose_checked_device(PeerConfig(), tmp_path, said.append)
    assert device.type == "cpu" and "ROCm crashes (Aborted)" in f"{reason} {said}"


@pytest.mark.slow
def test_importing_a_family_loads_no_kernel_from_the_hub(monkeypatch):
    asked = []
    monkeypatch.setitem(sys.modules, "kernels", SimpleNamespace(get_kernel=lambda name, **_: asked.append(name)))
    monkeypatch.setattr(import_utils, "is_kernels_available", lambda: True)
    assert not import_utils.is_flash_attn_2_available.__wrapped__(kernels_fallback_ok=True) and not asked
