"""The options of `swarm peer`: their help, choices and readers. Names and defaults come from `PeerConfig`."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

from swarm.config import PeerConfig
from swarm.config.data import COLUMN_PARTS
from swarm.units import parse_bytes, parse_count, parse_number, parse_rate

_MADDR = "MADDR"
PEER_LISTS = ("initial_peers", "rendezvous")
LIMITS_HELP = {
    "hours": ("HOURS", "hours in which to train, such as 22:00-07:00; the peer pauses otherwise"),
    "max_upload": ("RATE", "upload limit per second, such as 1MB or 8mbit"),
    "threads": ("N", "CPU threads for training; 0: torch decides"),
    "on_battery": ("ACTION", "train or pause while this machine is not plugged in"),
    "on_busy_gpu": ("ACTION", "train or pause while another program uses the NVIDIA GPU"),
    "max_temperature": ("CELSIUS", "pause while the CPU or GPU is above this temperature"),
}
OPTION_HELP: dict[str, dict[str, tuple[str, str]]] = {
    "start or join a run (default: resume the run in the home folder)": {
        "new_swarm": ("", "start a new run that others can join"),
        "run": ("FILE", "config of the new run: a YAML file, or a preset such as gpt-jt (default: demo)"),
        "model": ("MODEL", "instead of --run: folder or hub id of a model to fine-tune on --data"),
        "check": ("", "show a new run's data, settings, memory and time, then exit"),
        "initial_peers": (_MADDR, "join a run through these peers; they send the model and the settings"),
        "ticket": ("WORD", "your invitation, for runs that need one; the home folder remembers it"),
        "run_id": ("ID", "the run to join or resume, if there are several"),
        "join_timeout_s": ("SECONDS", "timeout for joining"),
        "until_tokens": ("N", "leave cleanly once the swarm has trained N tokens (such as 20M)"),
        "stay": ("", "when the run is complete, stay until Ctrl+C, so that others can fetch your part of the model"),
        "wait_for_owner": (
            "WHEN",
            "serve the finished model until the owner has it: yes, no, or auto, which is yes on a terminal",
        ),
        "no_group": ("", "do not announce this run to the members of your group; it is remembered for the run"),
        "restart": ("", "restart the peer automatically after a crash"),
    },
    "a new run from --model and --data": {
        "lora": ("", "train LoRA adapters instead of all weights: less memory and traffic"),
        "private": ("", "only people that you invite can join (default: anyone who has a peer's address)"),
        "share_text": ("", "send the text to everyone who joins, so that they need none of their own"),
        "share_model": ("", "send a gated model to the friends you invite, if its licence allows that"),
        "learning_rate": ("RATE", "peak learning rate, such as 2e-4 (default: chosen for the model)"),
        "epochs": ("N", "passes over the text for a peer alone, such as 3 or 0.5 (default: chosen for the text)"),
        "rank": ("N", "rank of the LoRA adapters; their alpha is twice that (default: 16)"),
        "sequence_length": ("N", "tokens that the model sees at once (default: chosen for the text)"),
        "batch_size": ("N", "sequences in one step of one peer (default: chosen for the text)"),
        "seed": ("N", "seed of the adapters and of the order of the text (default: 0)"),
        "set": ("KEY=VALUE", "any other key of the run file, such as train.weight_decay=0.1; can be repeated"),
        "new_data": ("", "if the data has changed, start again from the original model; the earlier run is kept"),
        "chat": ("", "the text is conversations, and only the answers are trained on (default: detected)"),
        "reward": (
            "REWARD",
            "learn from rewards of sampled answers (GRPO): exact, number, regex, json, or FILE.py:FUNCTION. "
            "Peers that join name their own copy of the file",
        ),
        "text_field": ("NAME", "column or key that holds the text; with --prompt-field, the answer"),
        "prompt_field": ("NAME", "column or key that holds the prompt, which is excluded from the loss"),
        "column": (
            "PART=NAME",
            "column of a part of each row, such as system=meta.rules or rejected=worse. The parts: "
            f"{', '.join(COLUMN_PARTS)}",
        ),
        "system_prompt": ("TEXT", "system message for the rows that have none"),
        "eval_data": ("FILE", "file, folder or pattern to validate on (default: a held-out part of --data)"),
        "all_files": ("", "also read credentials, files in .gitignore, dependencies, and symlinks that lead outside"),
        "expected_upload": ("RATE", "upload speed of the slowest peer (default: 10mbit)"),
        "expected_peers": ("N", "has no effect on new runs: training adapts to the number of peers"),
    },
    "this machine": {
        "home": ("DIR", "folder for this peer's identity, checkpoints and known addresses"),
        "name": ("TEXT", "name shown to other peers; it is remembered (default: two words made from the peer id)"),
        "role": ("ROLE", "trainer, or rendezvous: connects other peers, trains nothing, and needs no run"),
        "device": ("DEVICE", "auto, cpu, cuda[:N] (also AMD), xpu[:N], mps, or all: one peer for each NVIDIA GPU"),
        "fragments": ("A:B", "fragments of the model to hold: A to B - 1, counted from 0, or auto"),
        "weights": ("KIND", "precision of the weights: fp32, bf16, or auto for the fastest that fits"),
        "optimizer_bits": ("BITS", "precision of AdamW's moments: 32, 8, or auto for 32 if that fits"),
        "compile": ("", "use torch.compile, mainly for GPUs; the first step is slow, and needs a C++ compiler"),
        "max_memory": ("SIZE", "limit for main memory, and for GPU memory, such as 6GB (default: what is free)"),
        "max_gpu_memory": ("SIZE", "another limit for GPU memory (default: --max-memory)"),
        "base": ("DIR", "local copy of a LoRA run's base model, or swarm to download it from peers"),
        "data": (
            "FOLDER",
            "the only folder where a run that you join may read text files; peers with later parts of the "
            "model can read them, too. With --model: the file, folder or pattern to train on",
        ),
        "spare_disk": (
            "SIZE",
            "disk limit for spare copies of fragments and for shared text (20MB of text are always allowed); "
            "0: no copies (default: a tenth of what is free, 20GB at most)",
        ),
        "listen": (_MADDR, "addresses to listen on (default: a free TCP port, kept for the next start)"),
        "announce": (_MADDR, "addresses to advertise, if they differ from --listen, as with port forwarding"),
        "open_port": ("", "ask your router to forward the port while this peer runs (UPnP)"),
        "rendezvous": (_MADDR, "a rendezvous peer through which friends reach you if your router blocks connections"),
        "mailbox": (
            "SIZE",
            "with --role rendezvous: keep the encrypted state and text of private runs in this much disk, so "
            "that friends can take turns",
        ),
        "mailbox_owners": ("ID", "keep only the runs of these peers in the mailbox (default: anybody's)"),
        "mdns": (
            "WHEN",
            "find peers in your local network by multicast DNS: on, off, or auto, which is on in a terminal "
            "and in a service, except in a container",
        ),
        "no_introductions": ("", "do not introduce peers behind routers to each other, or forward their links"),
    },
    "limits (swarm limits changes them while the peer runs)": LIMITS_HELP,
    "output": {
        "page": ("PORT", "local web page: on, off, a port, or auto, which is on except with --ui json"),
        "phone": ("", "also serve the page to your home network, under a secret link"),
        "ui": ("KIND", "output format: plain, live, json, or auto, which is live on a terminal"),
        "report_to": ("NAME", "also write loss and speed to tensorboard (in the run's folder) or wandb"),
        "no_validation": ("", "skip validation, and with it the samples and the best checkpoint"),
        "verbose": ("", "show every round, and the traceback of an error"),
    },
}
PEER_FIELDS = {f.name: f for f in dataclasses.fields(PeerConfig)}
OPTION_CHOICES = {
    "role": ("trainer", "rendezvous"), "ui": ("auto", "plain", "live", "json"),
    "weights": ("auto", "fp32", "bf16"), "optimizer_bits": ("auto", "32", "8"),
    "wait_for_owner": ("auto", "yes", "no"),
    "on_battery": ("train", "pause"), "on_busy_gpu": ("train", "pause"), "mdns": ("auto", "on", "off"),
}  # fmt: skip
OPTION_READERS: dict[str, Callable[[str], Any]] = {
    "join_timeout_s": float, "until_tokens": parse_count, "threads": parse_count, "max_memory": parse_bytes,
    "max_gpu_memory": parse_bytes,
    "spare_disk": parse_bytes, "mailbox": parse_bytes, "max_upload": parse_rate, "max_temperature": parse_count,
    "expected_peers": parse_count, "expected_upload": parse_rate, "learning_rate": parse_number,
    "epochs": parse_number, "rank": int, "sequence_length": parse_count, "batch_size": parse_count, "seed": int,
}  # fmt: skip
OPTION_ALIASES = {"verbose": ["-v"], "learning_rate": ["--lr"], "rank": ["--lora-rank"]}
