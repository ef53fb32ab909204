"""The check at a peer's first start on a GPU, on a device that is made to compute wrongly; and the doctor's report."""

import pytest
import torch

from swarm.cli import doctor
from swarm.config import PeerConfig
from swarm.errors import ConfigError
from swarm.evaluation import device_benchmark
from swarm.testing.gpu import kernels
from swarm.train.holding.device_check import choose_checked_device

pytestmark = pytest.mark.slow


def break_operator(monkeypatch, broken, dtypes):
    compute = kernels._compute

    def wrong(operator, name, args, options):
        result = compute(operator, name, args, options)
        return result.mul_(0.5) if name == broken and result.dtype in dtypes else result

    monkeypatch.setattr(kernels, "_compute", wrong)


@pytest.mark.parametrize("capability", [8, 7, 6])
def test_a_gpu_is_checked_at_the_first_start_only(tmp_path, meter, capability):
    meter.capability, launches = capability, []
    for _ in range(2):
        with meter.measure() as used:
            device, _, config = choose_checked_device(PeerConfig(), tmp_path, pytest.fail)
        assert device.type == "cuda" and config == PeerConfig()
        launches.append(used.launches["mm"])
    assert launches[0] > 0 == launches[1]


def test_a_gpu_that_is_wrong_in_16_bits_trains_in_fp32(tmp_path, monkeypatch):
    break_operator(monkeypatch, "silu_backward", [torch.bfloat16])
    said = []
    device, _, config = choose_checked_device(PeerConfig(), tmp_path, said.append)
    assert (device.type, config.weights) == ("cuda", "fp32") and "using fp32" in said[0].text


def test_a_gpu_that_is_always_wrong_gives_way_to_the_cpu_unless_it_was_asked_for(tmp_path, monkeypatch):
    break_operator(monkeypatch, "silu_backward", [torch.bfloat16, torch.float32])
    said = []
    assert choose_checked_device(PeerConfig(), tmp_path, said.append)[0].type == "cpu"
    assert "gradient differs" in said[0].text and "using the CPU" in said[0].text
    with pytest.raises(ConfigError, match="does not train correctly"):
        choose_checked_device(PeerConfig(device="cuda"), tmp_path, said.append)


def test_the_doctor_checks_and_times_the_gpu(tmp_path, monkeypatch, capsys):
    monkeypatch.setitem(device_benchmark.BENCHMARK_SHAPES, "gpu", (1, 64, 1024, 2, 16))
    monkeypatch.setattr(device_benchmark, "TIMED_S", 0.0)
    assert doctor.main(["--benchmark", "--home", str(tmp_path)]) == 0
    report = capsys.readouterr().out
    assert "correct    yes" in report and report.count("tokens/s") == 2 and "products in bfloat16" in " ".join(
        report.split()
    )
