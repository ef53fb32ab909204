"""The training loops that card.py compares. Each takes one optimizer step per call, on a model with random weights."""

import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM

from benches.gpu.cases import Case
from swarm.config import PeerConfig
from swarm.data.base.batch import Batch
from swarm.model.architecture import architecture
from swarm.model.compute import compile_trials
from swarm.peer.join.first_part import plan_part
from swarm.train.fast_paths import spare_beside_graphs
from swarm.train.step.training_step import TrainingStep

OWN_LOOPS = {
    "swarm": "a peer with torch.compile and CUDA graphs",
    "swarm-graphs": "a peer with CUDA graphs only",
    "swarm-eager": "a peer with neither",
}
BASELINES = {
    "plain": "transformers and PEFT",
    "liger": "with Liger's kernels",
    "compiled": "with torch.compile",
    "reduce-overhead": "with torch.compile and its CUDA graphs",
}
LEARNING_RATE = 1e-5

Step = Callable[[], Any]


def own_step(case: Case, loop: str, batch: Batch, device: torch.device, facts: dict[str, Any]) -> Step:
    """The step of a peer that plans for the memory of the case, and cannot allocate more. It keeps each fast path whose
    result is right, so that the time of each can be seen."""
    compile_trials.REPLAY_SPEEDUP = 0.0
    run = case.run()
    config = PeerConfig(no_validation=True, max_gpu_memory=case.gpu_bytes, compile=loop == "swarm")
    plan = plan_part(run, config, device, statuses={}, peer_id="")
    assert plan.fragment_span == (0, run.fragments)
    mode = plan.planner.memory_mode
    said: list[str] = []
    passes = 2 if case.base else 3
    facts |= {"mode": mode.description, "plan_bytes": plan.needed.gpu_bytes, "said": said}
    facts["flop"] = passes * plan.planner.forward_flop * batch.numel()
    held = mode.build_model(run, device, with_states=False)
    mode.prepare_model(held.model, device)
    trials = compile_trials.CompileTrials(
        device,
        Path(tempfile.mkdtemp()) if loop == "swarm" else None,
        is_forced=True,
        spare_bytes=None if loop == "swarm-eager" else spare_beside_graphs(plan, held, device),
        emit=lambda event: said.append(str(getattr(event, "text", event))),
    )
    step = TrainingStep(held.stage, held.fragments, run, trials=trials, warn=said.append, **mode.step_options(device))
    return lambda: step.train(batch, LEARNING_RATE)


def baseline_step(case: Case, loop: str, batch: Batch, device: torch.device) -> Step:
    """The usual loop, with all of the card's memory. It takes each row as one text, and never reads the loss."""
    model = _baseline_model(case, loop, device)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizers = _optimizers(case, model)

    def loss_of(ids: torch.Tensor) -> Any:
        with torch.autocast(device.type, torch.bfloat16):
            return model(input_ids=ids, labels=ids, use_cache=False).loss

    if loop in ("compiled", "reduce-overhead"):
        loss_of = torch.compile(loss_of, dynamic=False, mode=None if loop == "compiled" else loop)

    def step() -> Any:
        torch.compiler.cudagraph_mark_step_begin()
        loss = loss_of(batch.tokens.to(device, non_blocking=True))
        loss.backward()
        torch.nn.utils.clip_grad_norm_(trained, 1.0)
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        return loss.detach()

    return step


def _baseline_model(case: Case, loop: str, device: torch.device) -> Any:
    run = case.run()
    with device:
        model = AutoModelForCausalLM.from_config(
            architecture(run), dtype=torch.bfloat16 if case.base else torch.float32
        )
    if loop == "liger":
        from liger_kernel.transformers import _apply_liger_kernel_to_instance

        _apply_liger_kernel_to_instance(model)
    if case.recomputes_baseline:
        model.gradient_checkpointing_enable()
    if lora := run.model.lora:
        import peft

        model = peft.get_peft_model(model, peft.LoraConfig(r=lora.rank, target_modules="all-linear"))
    return model.train()


def _optimizers(case: Case, model: Any) -> list[torch.optim.Optimizer]:
    trained = {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
    if case.optimizer != "muon":
        return [torch.optim.AdamW(trained.values(), lr=LEARNING_RATE, fused=True)]
    matrices = [trained.pop(name) for name in list(trained) if ".layers." in name and trained[name].ndim == 2]
    adamw = torch.optim.AdamW(trained.values(), lr=LEARNING_RATE, fused=True)
    return [torch.optim.Muon(matrices, lr=LEARNING_RATE), adamw]
