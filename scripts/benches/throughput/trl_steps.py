"""The steps of TRL's SFTTrainer, as a job of worker.py."""

import json
import statistics
import tempfile
from pathlib import Path
from typing import Any

import torch

from benches.throughput.worker import Lockstep

_FP32 = {"bf16": False, "gradient_checkpointing": False}
SETTINGS: dict[str, dict[str, Any]] = {
    "packed": {**_FP32, "packing": True},
    "wrapped": {**_FP32, "packing": True, "packing_strategy": "wrapped"},  # the examples of a row see each other
    "grouped": {**_FP32, "train_sampling_strategy": "group_by_length"},
    "compiled": {**_FP32, "train_sampling_strategy": "group_by_length", "torch_compile": True},
    "bf16-grouped": {"gradient_checkpointing": False, "train_sampling_strategy": "group_by_length"},
    "bf16-compiled": {
        "gradient_checkpointing": False,
        "train_sampling_strategy": "group_by_length",
        "torch_compile": True,
    },
    "checkpointed": {"bf16": False, "packing": True},
    "eight-bit": {"bf16": False, "train_sampling_strategy": "group_by_length", "optim": "adamw_bnb_8bit"},
    "bf16": {"gradient_checkpointing": False, "packing": True},
}
"""TRL's defaults are bf16 and gradient checkpointing. Its two losses, nll and dft, compute the same products"""
FASTEST = "grouped"


def take_steps(
    lockstep: Lockstep, *, model: str, file: str, lora: bool, length: int, sequences: int, settings: str
) -> None:
    import datasets  # these are of the extra `dev`
    import peft
    import transformers
    import trl

    class Trainer(trl.SFTTrainer):
        tokens = 0

        def training_step(self, model: Any, inputs: dict[str, Any], *args: Any) -> Any:
            if "attention_mask" in inputs:
                self.tokens = int(inputs["attention_mask"].sum())
            else:  # packed rows are padded to the longest of their batch
                lengths = inputs["cu_seq_lens_q"].diff()
                starts = inputs["cu_seq_lens_q"][:-1][lengths > 0]
                texts = inputs["labels"].flatten().tensor_split(starts[1:].tolist())
                self.tokens = sum(len(text) for text in texts if (text >= 0).any())
            return super().training_step(model, inputs, *args)

    class Alternates(transformers.TrainerCallback):
        def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            control.should_training_stop = not lockstep.ready()

        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            control.should_training_stop = not lockstep.done(trainer.tokens)

    datasets.disable_progress_bars()
    rows = [_as_prompt_and_completion(json.loads(line)) for line in Path(file).read_text().splitlines()]
    adapters = peft.LoraConfig(r=16, lora_alpha=32, target_modules="all-linear") if lora else None
    with tempfile.TemporaryDirectory() as folder:
        config = trl.SFTConfig(
            folder,
            max_length=length,
            per_device_train_batch_size=sequences,
            num_train_epochs=1000,
            use_cpu=True,
            save_strategy="no",
            logging_strategy="no",
            report_to="none",
            disable_tqdm=True,
            model_init_kwargs={"dtype": torch.float32},
            **{"optim": "adamw_torch_fused"} | SETTINGS[settings],
        )
        data = datasets.Dataset.from_list(rows)
        trainer = Trainer(model, config, train_dataset=data, peft_config=adapters, callbacks=[Alternates()])
        trainer.remove_callback(transformers.PrinterCallback)
        if not config.packing:
            _batch_like(trainer, length * sequences)
        trainer.train()


def _as_prompt_and_completion(row: dict[str, Any]) -> dict[str, Any]:
    """In this format, TRL learns the answers only, as a peer does."""
    return {"prompt": row["messages"][:-1], "completion": row["messages"][-1:]} if "messages" in row else row


def _batch_like(trainer: Any, tokens: int) -> None:
    """Sets the batch size to this many tokens on average."""
    mean = statistics.fmean(len(ids) for ids in trainer.train_dataset["input_ids"])
    trainer.args.per_device_train_batch_size = trainer._train_batch_size = max(1, round(tokens / mean))


JOBS = {"trl": take_steps}
