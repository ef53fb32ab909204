"""The trials of `scripts/families.py --published`: a narrow model of a published config against plain transformers.

Each trial raises AssertionError, or whatever else goes wrong, unless the model passes it.
"""

import functools
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import torch
from published_configs import VOCABULARY, WINDOW, write_checkpoint
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForMultimodalLM, AutoTokenizer

from swarm.cli import export
from swarm.config import ModelConfig, PipelineConfig, RunConfig, SourceConfig
from swarm.data.base.batch import Batch
from swarm.data.files.local_files import LocalFiles
from swarm.evaluation.forgetting import GENERAL_TEXT
from swarm.host.own_process import environment
from swarm.launch.model_details import with_model_details
from swarm.model.model_builder import embed_local_config
from swarm.model.support.extras import composite_prefixes
from swarm.model.wrappers import renamed
from swarm.train.held_model import CPU
from swarm.train.memory.memory_modes import MemoryMode
from swarm.train.serving import stage_compute
from swarm.train.step.training_step import TrainingStep

TOLERANCE = 1e-3
NEGLIGIBLE_GRADIENT = 1e-4
"""Share of the whole gradient's norm. Below it, the rounding of fp32 exceeds the tolerance of a single tensor"""
LENGTH = WINDOW + 6
IDS = torch.randint(3, VOCABULARY, (2, LENGTH), generator=torch.Generator().manual_seed(1))
IDS[0, 1] = VOCABULARY - 1
TEXTS = ((0, 0, LENGTH), (1, 0, 4), (1, 4, LENGTH))
"""(row, start, end): one text fills a row, and two are packed. Two are longer than the sliding window"""
BATCH = Batch(IDS, tuple(tuple((0, end - start) for at, start, end in TEXTS if at == row) for row in range(len(IDS))))
PEER_ROW = 48
PEER_TOKENS = 20 * PEER_ROW
"""The first command trains on while its first round runs, and must not reach the end"""
PEER_TIMEOUT_S = 900
_SWARM_PROGRAM = "import os, swarm.__main__ as command; os.setpriority = lambda *_: None; command.main()"
"""A peer trains at a low priority, and would hardly advance on a busy machine"""
_LOSS_PROGRAM = """
import json, sys, torch, transformers as hf
folder, ids = sys.argv[1], torch.tensor([json.loads(sys.argv[2])])
values = json.load(open(folder + "/config.json"))
if all(part["model_type"] in hf.CONFIG_MAPPING for part in (values, values.get("text_config", values))):
    auto = hf.AutoModelForImageTextToText if "text_config" in values else hf.AutoModelForCausalLM
    hf.AutoTokenizer.from_pretrained(folder)
    logits = auto.from_pretrained(folder, dtype=torch.float32)(input_ids=ids, use_cache=False).logits
    print(torch.nn.functional.cross_entropy(logits[0, :-1], ids[0, 1:]).item())
"""
"""Prints nothing if that release of transformers does not have the family"""


def load_plain(folder: Path) -> Any:
    """The model of a folder in fp32, with nothing but transformers."""
    config = AutoConfig.from_pretrained(folder)
    if hasattr(config, "quantization_config"):
        config.quantization_config["dequantize"] = True
    auto = AutoModelForCausalLM if config.get_text_config() is config else AutoModelForMultimodalLM
    return auto.from_pretrained(folder, config=config, dtype=torch.float32).float()


def assert_close(found: torch.Tensor, wanted: torch.Tensor, what: str, *, least_norm: float = 0.0) -> None:
    off = float((found - wanted).norm()) / max(float(wanted.norm()), least_norm)
    assert off <= TOLERANCE, f"{what}: off by {off:.2g}"


def _assert_same_loss(found: float, wanted: float, what: str) -> None:
    assert abs(found - wanted) <= TOLERANCE, f"{what} is {found:.4f} instead of {wanted:.4f}"


class PublishedTrials:
    def __init__(
        self, published: dict[str, Any], folder: Path, *, is_full: bool = False, other_transformers: str | None = None
    ) -> None:
        """`is_full`: the real peer trains all weights. `other_transformers`: a folder with another release of
        transformers, which must agree on the export."""
        self.folder = folder
        self.is_full = is_full
        self.other_transformers = other_transformers
        self.base = write_checkpoint(published, folder / "base")

    @functools.cached_property
    def run(self) -> RunConfig:
        """It has two fragments, unless the start finds that the model cannot be cut."""
        draft = RunConfig(
            name="trial",
            model=ModelConfig(source=str(self.base)),
            fragments=2,
            pipeline=PipelineConfig(activation_bits=32),
            sources={"chats": SourceConfig(format="chat", files=["chats.jsonl"])},
        )
        return with_model_details(embed_local_config(draft), folder=str(self.base), files=LocalFiles(), say=len)

    @functools.cached_property
    def wanted(self) -> tuple[torch.Tensor, torch.Tensor, dict[str, torch.Tensor]]:
        """The logits of the first row, the loss and the gradients in transformers, which gets each text alone."""
        model = load_plain(self.base)
        head = model.get_output_embeddings()
        head.weight = torch.nn.Parameter(head.weight.detach().clone())
        texts = [IDS[row, start:end] for row, start, end in TEXTS]
        logits = [model(input_ids=text[None], use_cache=False).logits[0] for text in texts]
        targets = torch.cat([text[1:] for text in texts])
        loss = torch.nn.functional.cross_entropy(torch.cat([one[:-1] for one in logits]), targets)
        loss.backward()
        return logits[0].detach(), loss.detach(), {name: one.grad for name, one in model.named_parameters()}

    def whole(self) -> None:
        self._compare_step(MemoryMode())

    def offloaded(self) -> None:
        assert self.run.fragments == 2, "the start has found that it cannot be cut"
        self._compare_step(MemoryMode(offloads_layers=True))

    def stages(self) -> None:
        """Two stages that are read separately, and compute as they do for a microbatch from the network."""
        assert self.run.fragments == 2, "the start has found that it cannot be cut"
        steps = [self._step(MemoryMode(), (index, index + 1)) for index in range(2)]
        first, last = (stage_compute(step, uses_trees=True) for step in steps)
        options = {"ids": IDS, "tokens": IDS.numel(), "segments": BATCH.segments}
        loss, gradient = last.loss(0, first.forward(0, IDS, start=0, end=1, **options), start=1, end=2, **options)
        first.backward(0, gradient)
        gradients = {}
        for index, compute in enumerate((first, last)):
            compute.gradients.accumulate(0)
            gradients |= compute.gradients.take(index)[0]
        with torch.no_grad():
            self._compare(steps[1].stage(steps[0].stage(IDS[:1])), loss, gradients)

    def _step(self, mode: MemoryMode, part: tuple[int, int] | None = None) -> TrainingStep:
        held = mode.build_model(self.run, CPU, part=part, weights_from=str(self.base), with_states=False)
        mode.prepare_model(held.model, CPU)
        return TrainingStep(held.stage, held.fragments, self.run, **mode.step_options(CPU))

    def _compare_step(self, mode: MemoryMode) -> None:
        step, gradients = self._step(mode), {}

        def note_gradients(complete: Any) -> None:
            for index in complete:
                gradients.update({name: one.grad for name, one in step.fragments[index].weights.items()})

        loss = step.run(BATCH, note_gradients).loss
        layers = range(step.stage.num_blocks)
        values = IDS[:1]
        with torch.no_grad():
            for span in [range(layer, layer + 1) for layer in layers] if mode.offloads_layers else [layers]:
                values = step.stage(values, start=span.start, end=span.stop)
        self._compare(values, loss, gradients)

    def _compare(self, logits: torch.Tensor, loss: float, gradients: dict[str, torch.Tensor]) -> None:
        wanted_logits, wanted_loss, wanted = self.wanted
        assert_close(logits[0], wanted_logits, "logits")
        assert_close(torch.tensor(loss), wanted_loss, "loss")
        prefixes = composite_prefixes(self.run)
        found = {renamed(name, prefixes): one for name, one in gradients.items()}
        assert found.keys() == {name for name, one in wanted.items() if one is not None}, "other tensors are trained"
        least_norm = NEGLIGIBLE_GRADIENT * float(torch.nn.utils.get_total_norm(wanted[name] for name in found))
        for name, gradient in found.items():
            assert_close(gradient, wanted[name], f"gradient of {name}", least_norm=least_norm)

    def peer(self) -> None:
        """`swarm start` trains a part of a run, the same command completes it, and `swarm export` writes it. On the
        passage that peers validate, transformers has their loss before and after."""
        data, out = self.folder / "chats.jsonl", self.folder / "export"
        home = ["--home", str(self.folder / "home")]
        chats = ([("user", f"{number}?"), ("assistant", f"{number % 7}")] for number in range(100))
        rows = ({"messages": [{"role": role, "content": text} for role, text in chat]} for chat in chats)
        data.write_text("\n".join(map(json.dumps, rows)), encoding="utf-8")
        start = ["start", str(self.base), str(data), "--ui", "json", "--device", "cpu", *home]
        start += ["--lr", "0.003", *(["--full"] if self.is_full else [])]
        start += ["--listen", "/ip4/127.0.0.1/tcp/0", "--mdns", "off", "--relay", "off", "--threads", "1"]
        start += ["--set", f"total_tokens={PEER_TOKENS}", "--set", f"sequence_length={PEER_ROW}"]
        start += ["--set", f"tokens_per_round={3 * PEER_ROW}"]
        before = self._events(*start, "--until-tokens", "1")
        after = self._events(*start)
        assert "complete" not in before and "complete" in after, "the first command must stop, and the second end"
        assert before["ready"][0]["run_id"] == after["ready"][0]["run_id"], "the run was not resumed"
        versions = {one["fragment"]: one["version"] for one in before["round"]}
        assert all(one["version"] > versions[one["fragment"]] for one in after["round"]), "the run began again"
        first, last = before["validation"][0], after["validation"][-1]
        assert last["loss"] < first["loss"], "the validation loss has not fallen"
        assert export.main([str(out), "--newest", *home]) == 0, "the export has failed"
        ids = AutoTokenizer.from_pretrained(out).encode(GENERAL_TEXT)[:PEER_ROW]
        for folder, validation in ((self.base, first), (out, last)):
            with torch.no_grad():
                logits = load_plain(folder)(input_ids=torch.tensor([ids]), use_cache=False).logits[0]
            loss = torch.nn.functional.cross_entropy(logits[:-1], torch.tensor(ids[1:]))
            _assert_same_loss(validation["general_loss"], float(loss), f"the peer's loss of the {folder.name}")
        if self.other_transformers is not None:
            program = ["-c", _LOSS_PROGRAM, str(out), json.dumps(ids)]
            if printed := self._python(program, PYTHONPATH=self.other_transformers):
                _assert_same_loss(float(printed), float(loss), "the loss in the other transformers")

    def _events(self, *arguments: str) -> dict[str, list[dict[str, Any]]]:
        events: dict[str, list[dict[str, Any]]] = {}
        for event in map(json.loads, self._python(["-c", _SWARM_PROGRAM, *arguments]).splitlines()):
            events.setdefault(event["event"], []).append(event)
        return events

    def _python(self, arguments: list[str], **variables: str) -> str:
        options: dict[str, Any] = {"cwd": self.folder, "env": environment() | variables, "timeout": PEER_TIMEOUT_S}
        done = subprocess.run([sys.executable, *arguments], capture_output=True, text=True, **options)
        assert done.returncode == 0, f"exit code {done.returncode}: {done.stderr[-600:]}"
        return done.stdout
