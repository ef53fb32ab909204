"""The trials of scripts/families.py: a tiny checkpoint of a family goes the way of a real one, from a folder.

Each trial raises AssertionError, or whatever else goes wrong, unless the family passes it.
"""

import dataclasses
import functools
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from transformers import AutoModelForCausalLM, AutoModelForImageTextToText

from swarm.averaging.state.global_state import initial_state
from swarm.config import LoraConfig, ModelConfig, RunConfig, SourceConfig
from swarm.data.files.local_files import LocalFiles
from swarm.export.run_export import export_adapter, export_run
from swarm.home.run_store import RunStore
from swarm.inference.global_weights import GlobalWeights
from swarm.launch.model_details import with_model_details
from swarm.model.architecture import architecture
from swarm.model.compute.segment_attention import model_inputs
from swarm.model.model_builder import embed_local_config
from swarm.model.support.extras import is_multimodal, persistent_buffers
from swarm.peer.join.kept_model import store_extras
from swarm.train.held_model import HeldModel, build_held_model

VOCABULARY = 264
"""enough for the byte tokenizer"""
IDS = torch.randint(3, 256, (2, 12), generator=torch.Generator().manual_seed(1))
CHATS = (((0, 1), (-2, 4), (0, 1), (-3, 6)), ((0, 1), (-4, 8), (3, 3)))
"""segments of two rows: two chats, and one chat with padding"""
CHAT_SPANS = ((0, 0, 5), (0, 5, 12), (1, 0, 9))
ADAPTERS = LoraConfig(rank=4, alpha=8.0, base="fp32", tokens=[int(IDS[0, 2]), int(IDS[1, 5])])


def assert_close(found: torch.Tensor, wanted: torch.Tensor, what: str) -> None:
    off = float((found - wanted).abs().max() / wanted.abs().max())
    assert off < 1e-4, f"{what}: off by {off:.2g}"


@torch.no_grad()
def logits_of(model: Any) -> torch.Tensor:
    return model.train(False)(input_ids=IDS, use_cache=False).logits


def loss_of(logits: torch.Tensor) -> torch.Tensor:
    return torch.nn.functional.cross_entropy(logits[:, :-1].flatten(0, 1), IDS[:, 1:].flatten())


def stored_tensors(folder: Path) -> dict[str, torch.Tensor]:
    with safe_open(folder / "model.safetensors", "pt") as file:
        return {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118 - it is no dictionary


class Trials:
    def __init__(self, model: Any, folder: Path) -> None:
        """`model`: with random weights. They are moved further, so that no bias, norm or buffer has its default."""
        self.folder, self.base = folder, folder / "base"
        generator = torch.Generator().manual_seed(2)
        with torch.no_grad():
            for tensor in (*model.parameters(), *persistent_buffers(model).values()):
                if tensor.is_floating_point():
                    tensor.add_(0.05 * torch.randn(tensor.shape, generator=generator))
        model.save_pretrained(self.base)
        self.wanted = logits_of(AutoModelForCausalLM.from_pretrained(self.base))

    def run(self, lora: LoraConfig | None) -> RunConfig:
        draft = RunConfig(
            name="trial",
            model=ModelConfig(source=str(self.base), lora=lora),
            fragments=2,
            sources={"chats": SourceConfig(format="chat", files=["chats.jsonl"])},
        )
        return with_model_details(embed_local_config(draft), folder=str(self.base), files=LocalFiles(), say=len)

    @functools.cached_property
    def started(self) -> tuple[RunConfig, HeldModel]:
        run = self.run(None)
        return run, build_held_model(run, weights_from=str(self.base))

    def full(self) -> None:
        """The model has the logits of its base, and a step of gradient descent lowers its loss."""
        model = self.started[1].model
        assert_close(logits_of(model), self.wanted, "logits")
        before = {name: tensor.clone() for name, tensor in model.state_dict().items()}
        try:
            self._descend(model, rate=1e-3)
        finally:
            model.load_state_dict(before)

    def chats(self) -> None:
        """Each chat of a packed row has the logits that it has alone."""
        model = self.started[1].model.train(False)
        with torch.no_grad():
            packed = model(input_ids=IDS, **model_inputs(model, CHATS), use_cache=False).logits
            for row, start, end in CHAT_SPANS:
                alone = model(input_ids=IDS[row : row + 1, start:end], use_cache=False).logits[0]
                assert_close(packed[row, start:end], alone, "a chat")

    def stages(self) -> None:
        """Two stages that are read separately give the loss of the whole."""
        run, values = self.started[0], IDS
        assert run.fragments == 2, "the trial step has found that it cannot be cut"
        with torch.no_grad():
            for part in ((0, 1), (1, 2)):
                values = build_held_model(run, part=part, weights_from=str(self.base)).stage.train(False)(values)
        assert_close(values, self.wanted, "logits")
        assert_close(loss_of(values), loss_of(self.wanted), "loss")

    def export(self) -> None:
        """A peer that has only what other peers send exports the untrained run: it has the logits of its base, and as
        many values."""
        run, held = self.started
        store_extras(run, str(self.base), RunStore(self.folder))
        received, out = str(RunStore(self.folder).objects), self.folder / "export"
        joined = build_held_model(run, weights_from=received)
        export_run(GlobalWeights(run, joined, list(held.states.values()), base=received), out)
        assert_close(logits_of(AutoModelForCausalLM.from_pretrained(out)), self.wanted, "logits")
        before, after = (sum(one.numel() for one in stored_tensors(folder).values()) for folder in (self.base, out))
        assert after >= before, f"the export has {after:,} of {before:,} values"

    def lora(self) -> None:
        """Adapters start as the base and learn. PEFT and the merged export give the logits of the trained model."""
        from peft import PeftModel

        run = self.run(ADAPTERS)
        held = build_held_model(run, weights_from=str(self.base))
        assert_close(logits_of(held.model), self.wanted, "logits at the start")
        self._descend(held.model, rate=1e-2)
        trained = {name: tensor for name, tensor in held.model.named_parameters() if tensor.requires_grad}
        generator = torch.Generator().manual_seed(3)
        with torch.no_grad():
            for tensor in trained.values():  # so that each adapter matters
                tensor.add_(0.05 * torch.randn(tensor.shape, generator=generator))
        wanted = logits_of(held.model)
        states = [
            dataclasses.replace(initial_state(index, layout.flatten(trained), 1), version=1)
            for index, layout in held.layouts.items()
        ]
        found = GlobalWeights(run, held, states, base=str(self.base))
        export_adapter(found, self.folder / "adapter")
        auto = AutoModelForImageTextToText if is_multimodal(architecture(run)) else AutoModelForCausalLM
        base = auto.from_pretrained(self.base)
        assert_close(logits_of(PeftModel.from_pretrained(base, self.folder / "adapter")), wanted, "logits in PEFT")
        export_run(found, self.folder / "merged")
        assert_close(logits_of(AutoModelForCausalLM.from_pretrained(self.folder / "merged")), wanted, "merged logits")

    def _descend(self, model: Any, *, rate: float) -> None:
        """One step of gradient descent, which is shortened if it overshoots."""
        loss_of(model.train(True)(input_ids=IDS, use_cache=False).logits).backward()
        for step in (rate, -0.99 * rate):
            with torch.no_grad():
                for parameter in model.parameters():
                    if parameter.grad is not None:
                        parameter -= step * parameter.grad
            if loss_of(logits_of(model)) < loss_of(self.wanted):
                model.zero_grad()
                return
        raise AssertionError("a step does not lower the loss")
