"""The options of `swarm peer`: their help, choices and readers. Names and defaults come from `PeerConfig`."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

from swarm.config import PeerConfig
from swarm.units import parse_bytes, parse_count, parse_number, parse_rate

_MADDR = "MADDR"
PEER_LISTS = ("initial_peers", "rendezvous")
LIMITS_HELP = {
    "hours": ("HOURS", "when to take part, such as 22:00-07:00; else it pauses"),
    "max_upload": ("RATE", "what to send a second at most, such as 1MB or 8mbit"),
    "threads": ("N", "CPU threads for training; 0: torch decides"),
    "on_battery": ("WHAT", "train or pause while this machine is not plugged in"),
    "on_busy_gpu": ("WHAT", "train or pause while another program uses the NVIDIA GPU"),
    "max_temperature": ("CELSIUS", "pause when the processor or GPU gets hotter"),
}
OPTION_HELP: dict[str, dict[str, tuple[str, str]]] = {
    "what to do (none of these: go on with the run in the home folder)": {
        "new_swarm": ("", "start a run; others join you"),
        "run": ("FILE", "what the new swarm trains: a YAML file, or a ready-made run such as gpt-jt (default: demo)"),
        "model": ("MODEL", "or: a folder or hub id of a model that the new swarm trains on the text of --data"),
        "check": ("", "with --new-swarm: say what the run would read, learn and need, and start nothing"),
        "initial_peers": (_MADDR, "join a run through these peers; all else comes from the swarm"),
        "ticket": ("WORD", "your invitation, for runs that need one; the home folder remembers it"),
        "run_id": ("ID", "which run, where several share one network"),
        "join_timeout_s": ("SECONDS", "give up joining after this long"),
        "until_tokens": ("N", "leave cleanly once the swarm has trained N tokens (20M is understood)"),
        "stay": ("", "when the run is complete, stay until Ctrl+C, so that others can fetch your part of the model"),
        "restart": ("", "start again, from the home folder, whatever ends this peer but you (not on Windows)"),
    },
    "a new run from --model and --data": {
        "lora": ("", "train small adapters, which takes less memory and traffic"),
        "private": ("", "only people that you invite can join (default: anyone who has a peer's address)"),
        "share_text": ("", "send the text to everyone who joins, so that they need none of their own"),
        "learning_rate": ("RATE", "peak learning rate, such as 2e-4 (default: chosen for the model)"),
        "epochs": ("N", "passes over the text by all peers together, such as 3 or 0.5 (default: chosen for the text)"),
        "chat": ("", "the text is conversations, of which only the answers are learnt (default: detected)"),
        "reward": (
            "REWARD", "learn from rewards of sampled answers (GRPO): exact, number, regex, json, or FILE.py:FUNCTION. "
            "Peers that join name their own copy of the file",
        ),
        "text_field": ("NAME", "column or key that holds the text; with --prompt-field, the answer"),
        "prompt_field": ("NAME", "column or key that holds the prompt, which is read but not learnt"),
        "all_files": ("", "also read credentials, files in .gitignore, dependencies, and links that lead outside"),
        "expected_upload": ("RATE", "upload speed of the slowest peer (default: 10mbit)"),
        "expected_peers": ("N", "has no effect on new runs: training adapts to the peers that are there"),
    },
    "this machine": {
        "home": ("DIR", "the only folder this program writes to: identity, checkpoints, addresses"),
        "name": ("TEXT", "what others see; it is remembered (default: two words made from the peer id)"),
        "role": ("ROLE", "trainer, or rendezvous: connects other peers, trains nothing, and needs no run"),
        "device": ("DEVICE", "auto, cpu, cuda, cuda:N, mps, or all: one peer for each GPU"),
        "fragments": ("A:B", "which fragments of the model to hold: those from A to before B, counted from 0, or auto"),
        "weights": ("KIND", "fp32, bf16 (3 bytes a weight, and half the gradients), or auto: fp32 where that fits"),
        "optimizer_bits": ("BITS", "of AdamW's moments: 32, 8, or auto: 32 where that fits"),
        "compile": ("", "use torch.compile, mainly for GPUs; the first step is slow, and needs a C++ compiler"),
        "max_memory": ("SIZE", "how much memory to take at most, such as 6GB (default: what is free)"),
        "base": ("DIR", "your copy of the frozen model that a run's adapters are for, or swarm: get it from peers"),
        "data": (
            "FOLDER", "the only folder where a run that you join may read text files; peers with later parts of the "
            "model can read them, too. With --model: the file, folder or pattern to train on",
        ),
        "spare_disk": (
            "SIZE", "disk for spare copies of what others hold, and for shared text, of which 20MB are always allowed; "
            "0: no copies (default: a tenth of what is free, 20GB at most)",
        ),
        "listen": (_MADDR, "addresses to listen on (default: a free TCP port, kept for the next start)"),
        "announce": (_MADDR, "addresses to tell others, where they differ, as with port forwarding"),
        "open_port": ("", "ask your router to forward the port while this peer runs (UPnP)"),
        "rendezvous": (_MADDR, "a rendezvous peer through which friends reach you if your router lets nobody in"),
        "no_introductions": ("", "do not introduce peers behind routers to each other, or forward their links"),
    },
    "limits (swarm limits changes them while the peer runs)": LIMITS_HELP,
    "what you see": {
        "page": ("PORT", "page for browsers on this machine: on, off, a port, or auto: on, but with --ui json"),
        "phone": ("", "show the page in your home network, too, under a secret link"),
        "ui": ("KIND", "auto (live on a terminal, else plain), plain, live or json"),
        "report_to": ("NAME", "also write loss and speed to tensorboard (in the run's folder) or wandb"),
        "no_validation": ("", "do not measure the model on held-out text, show its samples, or keep its best state"),
        "verbose": ("", "every round, and the traceback of an error"),
    },
}
PEER_FIELDS = {f.name: f for f in dataclasses.fields(PeerConfig)}
OPTION_CHOICES = {
    "role": ("trainer", "rendezvous"), "ui": ("auto", "plain", "live", "json"),
    "weights": ("auto", "fp32", "bf16"), "optimizer_bits": ("auto", "32", "8"),
    "on_battery": ("train", "pause"), "on_busy_gpu": ("train", "pause"),
}  # fmt: skip
OPTION_READERS: dict[str, Callable[[str], Any]] = {
    "join_timeout_s": float, "until_tokens": parse_count, "threads": parse_count, "max_memory": parse_bytes,
    "spare_disk": parse_bytes, "max_upload": parse_rate, "max_temperature": parse_count,
    "expected_peers": parse_count, "expected_upload": parse_rate, "learning_rate": parse_number,
    "epochs": parse_number,
}  # fmt: skip
OPTION_ALIASES = {"verbose": ["-v"], "learning_rate": ["--lr"]}
