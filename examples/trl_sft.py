"""LoRA with TRL's SFTTrainer, which friends can join: python trl_sft.py MODEL ROWS.jsonl

Each row has a `prompt` and a `completion`. It needs `pip install trl`.
"""

import sys

from datasets import load_dataset
from peft import LoraConfig
from trl import SFTConfig, SFTTrainer

import swarm  # added

model, rows = sys.argv[1:]
data = load_dataset("json", data_files=rows, split="train").train_test_split(test_size=0.05, seed=0)
settings = SFTConfig(
    "sft-output",
    max_steps=300,
    per_device_train_batch_size=4,
    learning_rate=1e-3,
    bf16=False,
    gradient_checkpointing=False,
)
trainer = SFTTrainer(
    model,
    settings,
    train_dataset=data["train"],
    eval_dataset=data["test"],
    peft_config=LoraConfig(r=16, lora_alpha=32, target_modules="all-linear"),
)
trainer.add_callback(swarm.TrainerCallback())  # added
trainer.train()
loss = trainer.evaluate()["eval_loss"]
print(f"held-out loss: {loss:.3f}")
