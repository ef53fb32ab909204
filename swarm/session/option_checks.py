"""Checks the options of `swarm peer`: values that are out of range, and options that exclude each other."""

from __future__ import annotations

import re
from typing import NamedTuple

from swarm.config import PeerConfig
from swarm.config.data import BUILTIN_REWARDS, COLUMN_PARTS, REWARD_CHOICES, REWARD_FILE
from swarm.config.hours import parse_hours
from swarm.config.peer import MODEL_OPTIONS, SHARING_OPTIONS, TRACKERS
from swarm.errors import ConfigError
from swarm.new_run.overrides import given_settings
from swarm.session.option_table import OPTION_CHOICES, PEER_LISTS
from swarm.session.run_settings import ALL_RUN_KEYS, decided_by_the_swarm
from swarm.units import format_bytes, maddr_problem, printable

RUN_ID_PATTERN = r"[a-z0-9][a-z0-9-]{0,39}-[0-9a-f]{12}"
EXAMPLE_PEER = "/p2p/12D3KooWDpJ7As7BWAwRMfu1VU2WCqNjvq387JEYKDBj4kx6nXTN"
MIN_MEMORY_BYTES = 750_000_000
"""the size of the program itself; see host/memory.py"""
MIN_UPLOAD_BYTES_PER_S = 50_000
"""a newcomer requests four chunks of 256 KiB at a time, each with a timeout of 30 s (averaging/catch_up/download.py)"""
_RANGES = {"rank": (1, 1024), "sequence_length": (8, 2**20), "batch_size": (1, 2**16), "seed": (0, 2**31 - 1)}


def check_peer_options(config: PeerConfig, sources: dict[str, str]) -> None:
    """Raises ConfigError, whose message names the option and where its value came from."""
    for check in (_check_start_or_join, _check_new_run, _check_machine, _check_network):
        check(config, _Requirement(config, sources))


class _Requirement(NamedTuple):
    config: PeerConfig
    sources: dict[str, str]

    def __call__(self, ok: bool, key: str, must: str, *, why: str = "", do: str = "") -> None:
        if not ok:
            raise ConfigError(f"{self.named(key)} {must}", why=why or f"got {getattr(self.config, key)!r}", do=do)

    def named(self, key: str) -> str:
        flag = f"--{key.replace('_', '-')}"
        return flag if self.sources[key] == "flag" else f"{flag} (from {self.sources[key]})"


def _check_start_or_join(config: PeerConfig, need: _Requirement) -> None:
    for key in ("initial_peers", "run_id"):
        together = f"cannot be used together with {need.named('new_swarm')}"
        why, do = "one starts a run, the other joins one that exists", "leave out one of the two"
        need(not (config.new_swarm and getattr(config, key)), key, together, why=why, do=do)
    why = "the peer that starts a run needs no invitation"
    need(config.ticket is None or not config.new_swarm, "ticket", "is not for --new-swarm", why=why, do="leave it out")
    for key in ("run", "model"):
        why, do = "a peer that joins or resumes gets the run from its swarm", f"add --new-swarm, or leave out --{key}"
        need(config.new_swarm or getattr(config, key) is None, key, "is only for --new-swarm", why=why, do=do)
    need(
        config.run is None or config.model is None,
        "run",
        f"cannot be used together with {need.named('model')}",
        why="a run file names its model and its text",
        do="leave out one of the two",
    )
    need(
        config.model is None or config.data is not None, "model", "needs --data", why="there is no text to train on",
        do="--data FOLDER, or a file with text",
    )  # fmt: skip
    reads_text = not config.new_swarm or bool(config.run or config.model)
    need(
        config.data is None or reads_text or need.sources["data"] != "flag",
        "data", "needs --model or --run", why="the demo run does not read your text",
        do="--model MODEL names the model to fine-tune: a folder or a hub id",
    )  # fmt: skip


def _check_new_run(config: PeerConfig, need: _Requirement) -> None:
    for key in MODEL_OPTIONS:
        if config.model is not None or getattr(config, key) == getattr(PeerConfig(), key):
            continue
        is_run_key = key in ALL_RUN_KEYS and key != "lora"
        if is_run_key and not config.new_swarm:
            origin = need.named(key) if need.sources[key] == "flag" else need.sources[key].partition(" ")[2]
            raise decided_by_the_swarm(key, str(getattr(config, key)).removesuffix(".0"), origin=origin)
        why = "a run file has its own settings for that" if config.run else "it is a setting of a new run"
        do = f"set {ALL_RUN_KEYS[key]} in the run file" if is_run_key and config.run else ""
        if key == "new_data" and config.run:
            do = "to start again on other text, change the name in the run file"
        need(False, key, "is only for --model", why=why, do=do)
    for key, (least, most) in _RANGES.items():
        need(getattr(config, key) is None or least <= getattr(config, key) <= most, key, f"must be {least} to {most:,}")
    given_settings(config)
    for key in SHARING_OPTIONS:
        need(
            config.new_swarm or not getattr(config, key),
            key,
            "is only for --new-swarm",
            why="it is decided once, by the person who starts the run",
            do="leave it out",
        )
    need(
        config.private or not config.share_model,
        "share_model",
        "is only for private runs",
        why="anyone with the address of a peer would receive the model",
        do="use swarm start without --open, or swarm peer with --private",
    )
    need(config.learning_rate is None or 0 < config.learning_rate <= 1, "learning_rate", "must be over 0 and at most 1")
    need(config.epochs is None or 0 < config.epochs <= 1000, "epochs", "must be over 0 and at most 1000")
    for key in ("text_field", "prompt_field"):
        need(getattr(config, key) != "", key, "must be the name of a column or key")
    for part, equals, _ in (named_column.partition("=") for named_column in config.column):
        why = f"got {part!r}; the parts are {', '.join(COLUMN_PARTS)}"
        need(bool(equals) and part in COLUMN_PARTS, "column", "must be PART=NAME, such as answer=meta.result", why=why)
    need(
        config.prompt_field is None or config.prompt_field != config.text_field,
        "prompt_field",
        "must differ from --text-field",
        why=f"both are {config.text_field!r}",
    )
    need(
        config.new_swarm or not config.check,
        "check",
        "is only for --new-swarm",
        why="it previews a run before it starts",
        do="add --new-swarm, and --run FILE or --model and --data",
    )
    if config.reward is not None and config.reward not in BUILTIN_REWARDS:
        need(REWARD_FILE.fullmatch(config.reward) is not None, "reward", f"must be {REWARD_CHOICES}")


def _check_machine(config: PeerConfig, need: _Requirement) -> None:
    for key, known in OPTION_CHOICES.items():
        need(getattr(config, key) in known, key, f"must be one of {', '.join(known)}")
    need(set(config.report_to) <= set(TRACKERS), "report_to", f"must be {' or '.join(TRACKERS)}")
    known_device = re.fullmatch(r"all|auto|cpu|mps|(cuda|xpu)(:[0-9]{1,3})?", config.device)
    need(known_device is not None, "device", "must be auto, cpu, cuda, cuda:N, xpu, xpu:N or mps, or all")
    need(config.until_tokens is None or config.until_tokens > 0, "until_tokens", "must be over 0")
    need(0 <= config.threads <= 4096, "threads", "must be 0 (torch decides) to 4096")
    try:
        _ = config.fragment_span
    except ValueError as error:
        need(
            False, "fragments", "must be auto or A:B", do="--fragments 0:2 holds the first two",
            why=f"{error}; the number of fragments is decided by the swarm; you choose which of them to hold",
        )  # fmt: skip
    try:
        _ = parse_hours(config.hours or "0-24")
    except ValueError as error:
        need(False, "hours", "must be hours of the day", why=str(error), do="--hours 22:00-07:00, or 0-7,12:30-14")
    try:
        _ = config.page_port
    except ValueError as error:
        need(False, "page", "must be on, off, auto, or a port from 1 to 65535", why=str(error))
    enough = config.max_memory is None or config.max_memory >= MIN_MEMORY_BYTES
    got = "" if config.max_memory is None else f"got {format_bytes(config.max_memory)}; the program itself needs that"
    need(config.max_gpu_memory != 0, "max_gpu_memory", "must be more than 0")
    need(enough, "max_memory", f"must be {format_bytes(MIN_MEMORY_BYTES)} or more", why=got)
    for key, do in (("max_upload", "leave it out for no limit"), ("expected_upload", "write it as 10mbit or 1MB")):
        need(
            getattr(config, key) is None or getattr(config, key) >= MIN_UPLOAD_BYTES_PER_S,
            key,
            f"must be {format_bytes(MIN_UPLOAD_BYTES_PER_S)} a second or more",
            why="with less, downloads of the model from this peer would time out",
            do=do,
        )
    need(config.expected_peers is None or 0 < config.expected_peers <= 10_000, "expected_peers", "must be 1 to 10000")
    need(0 < config.join_timeout_s <= 86_400, "join_timeout_s", "must be over 0 and at most 86400 seconds")
    hottest = config.max_temperature
    need(hottest is None or 40 <= hottest <= 120, "max_temperature", "must be 40 to 120 degrees Celsius")
    need(not config.phone or config.page_port != 0, "phone", "needs the page", why="it is off", do="add --page on")
    need(config.home.strip() != "", "home", "must be a folder")
    need(config.data is None or config.data.strip() != "", "data", "must be a folder")
    name = config.name
    need(name is None or (0 < len(name) <= 40 and name.isprintable()), "name", "must be 1 to 40 visible characters")
    known_run_id = config.run_id is None or re.fullmatch(RUN_ID_PATTERN, config.run_id)
    need(bool(known_run_id), "run_id", "must look like demo-0123456789ab", do="swarm runs lists the ids")


def _check_network(config: PeerConfig, need: _Requirement) -> None:
    has_no_run = config.role == "rendezvous" and not (config.new_swarm or config.initial_peers or config.run_id)
    need(
        not config.mailbox or has_no_run,
        "mailbox",
        "is only for a rendezvous peer without a run",
        why="the peers of a run use the mailbox of their rendezvous peer by themselves",
        do="run swarm peer --role rendezvous --mailbox 10GB on a machine that stays on, and name it with --rendezvous",
    )
    need(not config.mailbox or config.mailbox >= 10**6, "mailbox", "must be 1 MB or more", do="write it as 10GB")
    need(bool(config.mailbox or not config.mailbox_owners), "mailbox_owners", "needs --mailbox", do="give it a size")
    need(
        all(re.fullmatch("12D3KooW[1-9A-HJ-NP-Za-km-z]{44}", one) for one in config.mailbox_owners),
        "mailbox_owners",
        "must be peer ids",
        do="the id of a peer is the last part of its address, after /p2p/",
    )
    for maddr in config.rendezvous:
        need(
            "/p2p-circuit" not in maddr,
            "rendezvous",
            "must be the address of the rendezvous peer itself",
            why="this address leads to another peer through it",
            do="give it to --initial-peers to join that peer",
        )
    for key in (*PEER_LISTS, "listen", "announce"):
        for maddr in getattr(config, key):
            problem = maddr_problem(maddr, needs_peer_id=key in PEER_LISTS)
            example = f"/ip4/203.0.113.7/tcp/31337{EXAMPLE_PEER if key in PEER_LISTS else ''}"
            need(not problem, key, f"has a bad address: {printable(maddr)}", why=problem, do=f"for example: {example}")
