"""A frozen base on a GPU: loading, the 4-bit kernel, sharing, and answering with too little memory."""

import functools
import gc
import json

import pytest
import torch

from swarm.cli import chat, evaluate
from swarm.data.base.batch import Batch
from swarm.export import run_export
from swarm.home.run_store import RunStore
from swarm.inference.local_model import LocalModel
from swarm.inference.opened_model import open_model
from swarm.model.base import frozen_matrix, nf4_kernel, tables
from swarm.model.base.frozen_matrix import Matrix, freeze_matrix
from swarm.model.compute.autocast import set_fast_half_dtype
from swarm.model.lora import frozen_tensors, is_adapted
from swarm.peer.join.model_sharing import BaseReader
from swarm.peer.join.run_folder import resolve_base_folder
from swarm.train import base_cache, base_loader
from swarm.train.base_cache import BaseCache
from swarm.train.checks import device_check
from swarm.train.held_model import build_held_model
from tests.gpu.support import error
from tests.unit.export.chat_models import chat_model
from tests.unit.inference.support import adapted, make_home, make_weights
from tests.unit.train.test_base_loader import lora_run, write_model

pytestmark = pytest.mark.slow
GPU = torch.device("cuda")


@pytest.fixture(autouse=True)
def passed_check(monkeypatch):
    """The device check has its own tests."""
    monkeypatch.setattr(device_check, "_problem", lambda *_, **__: "")


@pytest.fixture(scope="module")
def places(tmp_path_factory):
    folder = tmp_path_factory.mktemp("places")
    found = make_weights(folder / "run", **adapted(folder / "base"))
    resolve_base_folder(found.run, RunStore(make_home(folder / "home", found)), str(folder / "base"))
    run_export.export_run(found, folder / "export")
    make_home(folder / "full", make_weights(folder / "full-run"))
    return folder


def test_a_base_reaches_the_device_compact_and_tied_from_source_and_cache(meter, tmp_path, monkeypatch):
    monkeypatch.setattr(tables, "COMPACT_TABLE_VALUES", 0)
    monkeypatch.setattr(base_loader, "MIN_CACHED_WEIGHTS", 0)
    monkeypatch.setattr(base_cache, "DISK_RESERVE_BYTES", 0)
    folder = write_model(tmp_path / "model")
    wanted = build_held_model(lora_run(), weights_from=folder)
    for _ in range(2):
        held = build_held_model(lora_run(), weights_from=folder, device=GPU, cache=BaseCache(tmp_path))
        assert held.base_digests == wanted.base_digests and len(list(tmp_path.glob("cache/bases/*"))) == 2
        assert all(tensor.is_cuda for _, tensor in frozen_tensors(held.model))
        held.model.to(GPU)
        embedding, lm_head = held.model.model.embed_tokens.weight, held.model.lm_head.weight
        assert lm_head.data_ptr() == embedding.data_ptr() and lm_head.dtype == torch.bfloat16
        ids = torch.tensor([[1, 2, 3]])
        torch.testing.assert_close(held.model(input_ids=ids.to(GPU)).logits.cpu(), wanted.model(input_ids=ids).logits)


@pytest.mark.parametrize("problem", ["", "bitsandbytes is not installed"])
def test_nf4_is_decoded_by_one_kernel_or_by_torch(meter, monkeypatch, problem):
    matrix, inputs = freeze_matrix(torch.randn(256, 128), "nf4"), torch.randn(65, 128)
    on_gpu = Matrix(nf4_kernel.in_kernel_layout(matrix.values).to(GPU), matrix.scales.to(GPU), matrix.shape)
    moved = inputs.to(GPU)
    assert frozen_matrix.kernel_problem(moved.device) == ""
    monkeypatch.setattr(frozen_matrix, "kernel_problem", lambda device: problem)
    with meter.measure() as used:
        found = frozen_matrix.linear(moved, on_gpu, None)
    torch.testing.assert_close(found.cpu(), frozen_matrix.linear(inputs, matrix, None), rtol=1e-4, atol=1e-4)
    assert used.launches["dequantize_4bit"] == (0 if problem else 1)
    assert problem or (used.launches.total() <= 3 and not used.waits), used


@pytest.mark.parametrize("is_correct", [True, False])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_few_rows_are_multiplied_without_decoding_if_that_kernel_is_correct(meter, monkeypatch, dtype, is_correct):
    unchecked = functools.cache(frozen_matrix.has_fused_product.__wrapped__)
    monkeypatch.setattr(frozen_matrix, "has_fused_product", unchecked)
    if not is_correct:
        monkeypatch.setattr(
            frozen_matrix, "fused_product", lambda *args, **how: -nf4_kernel.fused_product(*args, **how)
        )
    matrix, inputs, bias = freeze_matrix(torch.randn(96, 128), "nf4"), torch.randn(4, 1, 128), torch.randn(96)
    on_gpu = Matrix(matrix.values.to(GPU), matrix.scales.to(GPU), matrix.shape)
    for _ in range(2):  # the first call checks the kernels
        with meter.measure() as used:
            found = frozen_matrix.linear(inputs.to(GPU, dtype), on_gpu, bias.to(GPU))
    assert error(found.cpu(), frozen_matrix.linear(inputs, matrix, bias)) < max(1e-5, 2 * torch.finfo(dtype).eps)
    assert (used.launches["gemm_4bit"], used.launches["dequantize_4bit"]) == (is_correct, not is_correct)


def test_a_device_without_that_kernel_decodes_the_matrix(monkeypatch):
    def missing_kernel(*arguments, **options):
        raise RuntimeError("no kernel image is available for execution on the device")

    monkeypatch.setattr(frozen_matrix, "fused_product", missing_kernel)
    assert not frozen_matrix.has_fused_product.__wrapped__(torch.device(GPU), torch.bfloat16)


def test_chunks_for_newcomers_wait_for_training_only_once(monkeypatch):
    waits, values = [], torch.arange(8.0)
    monkeypatch.setattr(torch.cuda.Stream, "wait_stream", lambda self, other: waits.append(other))
    reader, tensor = BaseReader(lambda fragment: None), values.to(GPU)
    chunks = [reader.read(0, "a", tensor, slice(start, start + 4), torch.bfloat16) for start in (0, 4)]
    assert b"".join(chunks) == values.bfloat16().view(torch.uint8).numpy().tobytes() and len(waits) == 1


def test_a_checkpoint_answers_from_its_compact_base(places):
    logits = {}
    for device in ("cuda", "cpu"):
        with open_model(places / "home", device=device, say=print) as opened:
            logits[device] = opened.model.next_logits([84, 104, 101])
            assert is_adapted(opened.model._model) == (device == "cuda")
    torch.testing.assert_close(logits["cuda"], logits["cpu"], rtol=0, atol=0.01)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("place", ["home", "full", "export"])
def test_a_model_that_does_not_fit_runs_on_the_cpu_or_says_why_not(meter, places, place, monkeypatch, capsys):
    # The self-check needs more memory than this model, and would report the card as full.
    monkeypatch.setattr("swarm.train.checks.device_check._checked_gpu", lambda *chosen: chosen[:3])
    arguments = [str(places / place), "--prompt", "The", "--max-tokens", "3", "--temperature", "0", "--json"]
    assert chat.main([*arguments, "--device", "cpu"]) == 0
    wanted = json.loads(capsys.readouterr().out)["text"]
    with meter.limited(25_000):
        assert chat.main(arguments) == 0
        said = capsys.readouterr()
        assert json.loads(said.out)["text"] == wanted and "so it runs on the CPU" in said.err
        assert chat.main([*arguments, "--device", "cuda"]) == 1
        assert evaluate.main([str(places / place), "--device", "cuda"]) == 1
    said = capsys.readouterr().err
    assert said.count("the GPU has run out of memory") == 2 and "--device cpu" in said


def test_a_conversation_survives_an_answer_that_runs_out_of_memory(meter, places, monkeypatch, capsys):
    def lines(is_person):
        with meter.limited(0):
            yield "first"
        yield "second"

    monkeypatch.setattr(chat, "input_lines", lines)
    assert chat.main([str(places / "home"), "--max-tokens", "2", "--json"]) == 0
    said = capsys.readouterr()
    assert "(/new)" in said.err and json.loads(said.out)["prompt"] == "second"


def test_a_loss_is_measured_with_fewer_sequences_at_once(meter):
    model = LocalModel(build_held_model(lora_run()).model.to(GPU))
    batch = Batch(torch.randint(0, 256, (8, 32), generator=torch.Generator().manual_seed(0)))
    with meter.measure() as used:
        wanted = model.loss(batch)
    with meter.limited((used.peak_bytes - meter.allocated_bytes) // 3):
        assert model.loss(batch) == pytest.approx(wanted)


@pytest.fixture(scope="module")
def deep(tmp_path_factory):
    """A model with 7 MB of matrices in bfloat16, and 1.9 MB in nf4."""
    folder = tmp_path_factory.mktemp("deep")
    chat_model(folder / "base", num_hidden_layers=24, hidden_size=128, intermediate_size=256, initializer_range=0.02)
    found = make_weights(folder / "run", model={"config": None, "source": str(folder / "base"), "lora": {"rank": 1}})
    resolve_base_folder(found.run, RunStore(make_home(folder / "home", found)), str(folder / "base"))
    run_export.export_run(found, folder / "export", dtype=torch.bfloat16)
    return folder


def answer(place, device, say=print):
    with open_model(place, device=device, say=say) as opened:
        logits = torch.stack([opened.model.next_logits([84, 104, 101][:end]) for end in (2, 3)])
        return logits, opened.model.loss(Batch(torch.tensor([[84, 104, 101]])))[0]


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(("place", "half"), [("home", torch.bfloat16), ("export", torch.float16), ("home", None)])
def test_layers_that_do_not_fit_are_streamed_with_the_same_result(meter, deep, place, half):
    set_fast_half_dtype(GPU, half)
    said = []
    whole, loss = answer(deep / place, "cuda", said.append)
    assert "streaming" not in str(said) and error(whole, answer(deep / place, "cpu")[0]) < 0.1
    gc.collect()
    with meter.limited(1_800_000):
        streamed, streamed_loss = answer(deep / place, "cuda", said.append)
    assert "layers from main memory" in said[-1] and torch.equal(streamed, whole) and streamed_loss == loss
    if place == "home" and half:
        assert torch.equal(whole, whole.to(half).float()), "computed in the measured precision"


@pytest.mark.nightly
@pytest.mark.parametrize("place", ["home", "export"])
@pytest.mark.parametrize("failing, remedy", [("fp32", "using the CPU"), ("auto", "using fp32")])
def test_inference_follows_the_device_check(deep, monkeypatch, place, failing, remedy):
    monkeypatch.setattr(device_check, "_problem", lambda device, weights, *_: "wrong" * (weights == failing))
    said = []
    assert error(answer(deep / place, "auto", said.append)[0], answer(deep / place, "cpu")[0]) < 1e-4
    assert remedy in said[0]
