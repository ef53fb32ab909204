"""The command line of `python -m swarm.peer`: flag > SWARM_* environment > --config file > default.

Names, types and defaults come from `PeerConfig`; `_HELP` adds what a person needs to know. What the swarm decides
(the keys of `RunConfig`) is refused here with its own message: a joiner cannot train another model, or another way.
Every mistake is a `ConfigError` that says what to do. Nothing heavy is imported: `--help` must not wait for torch.
"""

from __future__ import annotations

import argparse
import dataclasses
import io
import json
import re
import sys
import typing
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

import configargparse

from swarm.config import PeerConfig, RunConfig
from swarm.config.hours import parse_hours
from swarm.config.peer import MODEL_OPTIONS, SHARING_OPTIONS
from swarm.config.reader import BoundedYaml, load_yaml
from swarm.errors import ConfigError, did_you_mean
from swarm.host.pasted import plain_addresses, plain_arguments, plain_word
from swarm.host.program import command_name, typos
from swarm.units import format_bytes, maddr_problem, parse_bytes, parse_count, parse_number, parse_rate, printable
from swarm.version import VERSION

RUN_ID_PATTERN = r"[a-z0-9][a-z0-9-]{0,39}-[0-9a-f]{12}"
EXAMPLE_PEER = "/p2p/12D3KooWDpJ7As7BWAwRMfu1VU2WCqNjvq387JEYKDBj4kx6nXTN"
_MADDR = "MADDR"
LIMITS_HELP = {
    "hours": ("HOURS", "when to take part, such as 22:00-07:00; else it pauses"),
    "max_upload": ("RATE", "what to send a second at most, such as 1MB or 8mbit"),
    "threads": ("N", "CPU threads for training; 0: torch decides"),
    "on_battery": ("WHAT", "train or pause while this machine is not plugged in"),
    "on_busy_gpu": ("WHAT", "train or pause while another program uses the NVIDIA GPU"),
    "max_temperature": ("CELSIUS", "pause when the processor or GPU gets hotter"),
}
_HELP: dict[str, dict[str, tuple[str, str]]] = {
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
        "text_field": ("NAME", "column or key that holds the text; with --prompt-field, the answer"),
        "prompt_field": ("NAME", "column or key that holds the prompt, which is read but not learnt"),
        "all_files": ("", "also read credentials, files in .gitignore, dependencies, and links that lead outside"),
        "expected_upload": ("RATE", "upload speed of the slowest peer (default: 10mbit)"),
        "expected_peers": ("N", "has no effect on new runs: training adapts to the peers that are there"),
    },
    "this machine": {
        "home": ("DIR", "the only folder this program writes to: identity, checkpoints, addresses"),
        "name": ("TEXT", "what others see; it is remembered (default: two words made from the peer id)"),
        "role": ("ROLE", "trainer, or rendezvous: a stable peer that others join through and that trains nothing"),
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
        "no_introductions": ("", "do not help peers behind closed routers to find each other"),
    },
    "limits (swarm limits changes them while the peer runs)": LIMITS_HELP,
    "what you see": {
        "page": ("PORT", "page for browsers on this machine: on, off, a port, or auto: on, but with --ui json"),
        "phone": ("", "show the page in your home network, too, under a secret link"),
        "ui": ("KIND", "auto (live on a terminal, else plain), plain, live or json"),
        "no_validation": ("", "do not measure the model on held-out text, show its samples, or keep its best state"),
        "verbose": ("", "every round, and the traceback of an error"),
    },
}
_FIELDS = {f.name: f for f in dataclasses.fields(PeerConfig)}
_CHOICES = {
    "role": ("trainer", "rendezvous"), "ui": ("auto", "plain", "live", "json"),
    "weights": ("auto", "fp32", "bf16"), "optimizer_bits": ("auto", "32", "8"),
    "on_battery": ("train", "pause"), "on_busy_gpu": ("train", "pause"),
}  # fmt: skip
_READ: dict[str, Callable[[str], Any]] = {
    "join_timeout_s": float, "until_tokens": parse_count, "threads": parse_count, "max_memory": parse_bytes,
    "spare_disk": parse_bytes, "max_upload": parse_rate, "max_temperature": parse_count,
    "expected_peers": parse_count, "expected_upload": parse_rate, "learning_rate": parse_number,
    "epochs": parse_number,
}  # fmt: skip
_ALIASES = {"verbose": ["-v"], "learning_rate": ["--lr"]}


MIN_MEMORY_BYTES = 750_000_000
"""the program itself takes that; see host/memory.py"""
MIN_UPLOAD_BYTES_PER_S = 50_000
"""a second: a newcomer asks for four chunks of 256 KiB at a time, and waits 30 s for each
(averaging/sync/download.py)"""


def parse_peer_config(argv: Sequence[str], environ: Mapping[str, str]) -> PeerConfig:
    """The peer config for these arguments. Raises ConfigError; --help and --print-config print and exit 0."""
    arguments = [_dashed(argument) for argument in plain_arguments(argv)]
    _refuse_run_settings(arguments)
    parser = make_parser()
    given = parser.parse_args(arguments, env_vars=_settings_in(environ))
    sources = _sources(parser, arguments)
    values = {key: getattr(given, key) for key in _FIELDS}
    for key in filter(_is_list, _FIELDS):
        values[key] = [part.strip() for item in values[key] for part in item.split(",") if part.strip()]
    values["initial_peers"] = plain_addresses(values["initial_peers"])
    values["ticket"] = values["ticket"] and plain_word(values["ticket"])
    config = PeerConfig(**values)
    if given.print_config:  # before the check: whoever looks for a mistake wants to see where each value comes from
        print("\n".join(f"{key.replace('_', '-')}: {json.dumps(values[key])}  # {sources[key]}" for key in values))
    _check(config, sources)
    if given.print_config:
        sys.exit(0)
    return config


def peer_command(config: PeerConfig) -> list[str]:
    """The command that starts a peer with this config, where no SWARM_* variable is set."""
    words = [sys.executable, "-m", "swarm.peer"]
    for key, value in dataclasses.asdict(config).items():
        if value != getattr(PeerConfig(), key):
            flag = f"--{key.replace('_', '-')}"
            words += [flag] if value is True else [flag, *value] if _is_list(key) else [f"{flag}={value}"]
    return words


def without_settings(environ: Mapping[str, str]) -> dict[str, str]:
    """The environment for `peer_command`."""
    return {name: environ[name] for name in environ.keys() - _settings_in(environ).keys()}


def make_parser() -> configargparse.ArgumentParser:
    """One option a field of PeerConfig; scripts that take the same options may add their own."""
    parser = _Parser(
        prog=command_name("peer"),
        description="Train a language model together with other people's computers.",
        epilog="Every option can also be a key of the --config file, or a variable such as SWARM_HOME. A flag counts "
        "more than a variable, a variable more than the file.",
        config_file_parser_class=_ConfigFile,
        allow_abbrev=False,  # an abbreviation breaks when an option is added
        add_config_file_help=False,
        add_env_var_help=False,
    )
    for title, options in _HELP.items():
        group = parser.add_argument_group(title)
        for key, (metavar, text) in options.items():
            _add(group, key, metavar, text)
    files = parser.add_argument_group("files")
    files.add_argument("--config", metavar="FILE", is_config_file_arg=True, help="YAML file with options as above")
    files.add_argument("--print-config", action="store_true", help="print each value and its source, then exit")
    parser.add_argument("--version", action="version", version=f"swarm {VERSION}")
    return parser


def _add(group: Any, key: str, metavar: str, text: str) -> None:
    field = _FIELDS[key]
    names = sorted([f"--{key.replace('_', '-')}", *_ALIASES.get(key, [])], key=lambda name: name.startswith("--"))
    variable = f"SWARM_{key.upper()}"
    if field.default is False:
        group.add_argument(*names, env_var=variable, action="store_true", help=text)
    elif _is_list(key):
        # given twice, both count: losing the first silently would lose a way into the swarm
        group.add_argument(
            *names, env_var=variable, action="extend", nargs="+", default=[], metavar=metavar, help=text
        )
    else:
        shown = "" if field.default is None else f" (default: {field.default})"
        read = _reader(key) if key in _READ else str
        group.add_argument(
            *names, env_var=variable, type=read, default=field.default, metavar=metavar, help=text + shown,
        )  # fmt: skip


def _reader(key: str) -> Callable[[str], Any]:
    def read(text: str) -> Any:
        try:
            return _READ[key](text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from None

    return read


class _Parser(configargparse.ArgumentParser):  # type: ignore[misc]
    """Usage errors are ConfigErrors like all others, so that they can be tested and read the same."""

    def error(self, message: str) -> NoReturn:
        option = re.match(r"argument (?:-v/)?--([a-z-]+)[:/]", message)
        source = _sources(self, []).get(option[1].replace("-", "_"), "default") if option else "default"
        why = "" if source == "default" else f"the value is from {source}"
        hints = typos(message.split(), self._option_string_actions)
        raise ConfigError(message, why=why, do=" ".join([*hints, f"see {self.prog} --help"]))


class _Yaml(BoundedYaml):
    """Whole numbers stay text, which is what ConfigArgParse wants: YAML reads 1:3 as 63, in base 60, and not as the
    fragments from 1 to before 3. So do words such as `no` and `on`, which it takes for false and true."""

    yaml_implicit_resolvers = {
        first: [(tag, pattern) for tag, pattern in resolvers if not tag.endswith((":int", ":bool"))]
        for first, resolvers in BoundedYaml.yaml_implicit_resolvers.items()
    }


class _ConfigFile(configargparse.ConfigFileParser):  # type: ignore[misc]
    """Flat YAML, keys with dashes or underscores. Unknown keys are errors: a limit with a typo is no limit."""

    def get_syntax_description(self) -> str:
        return "YAML, one option a line"

    def parse(self, stream: io.TextIOBase) -> dict[str, str | list[str]]:
        origin = str(getattr(stream, "name", ""))
        document = load_yaml(Path(origin), kind="config file", loader=_Yaml, do="write one `key: value` a line")
        if document is None:
            return {}
        if not isinstance(document, dict):
            raise ConfigError(f"{origin} must be keys and values", why=f"got {type(document).__name__}")
        names = [f"{key}".replace("_", "-") for key in document]
        if twice := [name for name in names if names.count(name) > 1]:
            raise ConfigError(f"{origin}: the key {twice[0]!r} is there twice", do="remove one of its two spellings")
        return {
            f"{key}".replace("_", "-"): _spelled(value, origin=origin, key=f"{key}")
            for key, value in document.items()
            if _known(f"{key}", value, origin=origin) and value is not None
        }


def _known(key: str, value: Any, *, origin: str) -> bool:
    """True for an option of this machine; an error that says which kind of mistake it is for all else."""
    name = key.replace("-", "_")
    if isinstance(value, dict):  # as in a run config: name the first setting under it
        for inner, asked in value.items():
            if (full := f"{name}.{inner}".replace("-", "_")) in _RUN_KEYS:
                raise _decided_by_the_swarm(full, asked, origin=origin)
    if name in _FIELDS:
        return True
    if name in _RUN_KEYS:
        raise _decided_by_the_swarm(name, value, origin=origin)
    known = [field.replace("_", "-") for field in _FIELDS]
    do = " ".join(filter(None, [did_you_mean(key, known), f"known here: {', '.join(known)}"]))
    raise ConfigError(f"{origin}: unknown key {key!r}", why="typos must not pass silently", do=do)


def _spelled(value: Any, *, origin: str, key: str) -> str | list[str]:
    """As ConfigArgParse wants it: text or a list of texts."""
    if isinstance(value, list) and not any(isinstance(item, (list, dict)) for item in value):
        if _is_list(key.replace("-", "_")):
            return [str(item) for item in value]
    elif not isinstance(value, (list, dict)):
        return str(value)
    raise ConfigError(f"{origin}: {key} must be one value", why=f"got {value!r}")


def _run_keys(cls: Any, at: str = "") -> dict[str, str]:
    """Every way to name a run setting -> its full name: `averaging.bits` and `bits` both mean averaging.bits."""
    keys: dict[str, str] = {}
    for name, hint in typing.get_type_hints(cls).items():
        keys = {name: f"{at}{name}", f"{at}{name}": f"{at}{name}"} | keys
        for section in (hint, *typing.get_args(hint)):  # `DataConfig | None` is one too
            if dataclasses.is_dataclass(section) and typing.get_origin(hint) not in (list, dict):
                keys = _run_keys(section, f"{at}{name}.") | keys
    return keys


_ALL_RUN_KEYS = _run_keys(RunConfig) | {"epochs": "train.total_tokens", "prompt_field": "sources.NAME.prompt_field"}
_RUN_KEYS = {key: full for key, full in _ALL_RUN_KEYS.items() if key not in (*_FIELDS, "config", "help")}


def _decided_by_the_swarm(name: str, asked: Any, *, origin: str, is_starting: bool = False) -> ConfigError:
    if is_starting:
        return ConfigError(
            f"{origin} is a setting of the run file ({_ALL_RUN_KEYS[name]})", why="it is not an option of this command",
            do="set it in a run file and start that: --new-swarm --run FILE. A start with --model writes such a file, "
            "and prints its path",
        )
    return ConfigError(
        f"{origin}: this is decided by the swarm ({_ALL_RUN_KEYS[name]}); you asked for {asked}",
        why="all peers of a run must agree on it",
        do="leave it out; to train with another value, write it into a run config and start a swarm of your own: "
        "--new-swarm --run FILE",
    )


def _refuse_run_settings(arguments: list[str]) -> None:
    for position, argument in enumerate(arguments):
        flag, equals, value = argument.partition("=")
        name = flag.removeprefix("--").replace("-", "_")
        if flag.startswith("--") and name in _RUN_KEYS:
            following = [a for a in arguments[position + 1 : position + 2] if not a.startswith("--")]
            asked = value if equals else "".join(following) or "true"
            raise _decided_by_the_swarm(name, asked, origin=flag, is_starting="--new-swarm" in arguments)


def _dashed(argument: str) -> str:
    """--initial_peers is --initial-peers: hivemind spells it so, and people copy it."""
    flag, equals, value = argument.partition("=")
    return flag.replace("_", "-") + equals + value if flag.startswith("--") else argument


def _settings_in(environ: Mapping[str, str]) -> dict[str, str]:
    """The variables that mean something here; ConfigArgParse wants a list in brackets, people write commas."""
    found = {f"SWARM_{key.upper()}": key for key in _FIELDS}
    return {
        variable: f"[{value}]" if _is_list(key) else value
        for variable, key in found.items()
        if (value := environ.get(variable, "").strip())
    }


def _is_list(key: str) -> bool:
    return _FIELDS[key].default_factory is list


def _sources(parser: configargparse.ArgumentParser, arguments: list[str]) -> dict[str, str]:
    """Where each value comes from, in words."""
    sources = dict.fromkeys(_FIELDS, "default")
    given = {argument.partition("=")[0] for argument in arguments}
    for action in parser._actions:
        if given.intersection(action.option_strings):
            sources[action.dest] = "flag"
    for source, settings in parser.get_source_to_settings_dict().items():
        kind, _, path = source.partition("|")
        for key, (action, _value) in settings.items():
            if kind == "environment_variables":
                sources[action.dest] = f"environment {key}"
            elif kind == "config_file":
                sources[action.dest] = f"file {path}"
    return sources


def _check(config: PeerConfig, sources: dict[str, str]) -> None:
    """What cannot be, or cannot be together. Every message names the option and where its value came from."""

    def said(key: str) -> str:
        flag = f"--{key.replace('_', '-')}"
        return flag if sources[key] == "flag" else f"{flag} (from {sources[key]})"

    def need(ok: bool, key: str, must: str, *, why: str = "", do: str = "") -> None:
        if not ok:
            raise ConfigError(f"{said(key)} {must}", why=why or f"got {getattr(config, key)!r}", do=do)

    for key in ("initial_peers", "run_id"):
        together = f"cannot be used together with {said('new_swarm')}"
        why, do = "one starts a run, the other joins one that exists", "leave out one of the two"
        need(not (config.new_swarm and getattr(config, key)), key, together, why=why, do=do)
    need(
        config.ticket is None or not config.new_swarm, "ticket", "is not for --new-swarm",
        why="whoever starts a run needs no invitation", do="leave it out",
    )
    need(
        config.new_swarm or config.run is None, "run", "is only for --new-swarm",
        why="a peer that joins or resumes trains what its swarm trains", do="add --new-swarm, or leave out --run",
    )  # fmt: skip
    need(
        config.run is None or config.model is None, "run", f"cannot be used together with {said('model')}",
        why="a run file names its model and its text", do="leave out one of the two",
    )
    need(
        config.new_swarm or config.model is None, "model", "is only for --new-swarm",
        why="a peer that joins or resumes trains what its swarm trains", do="add --new-swarm, or leave out --model",
    )
    need(
        config.model is None or config.data is not None, "model", "needs --data", why="it does not say on which text",
        do="--data FOLDER, or a file with text",
    )  # fmt: skip
    need(
        config.data is None or not config.new_swarm or bool(config.run or config.model) or sources["data"] != "flag",
        "data", "needs --model or --run", why="the demo run does not read your text",
        do="--model MODEL names the model that learns it, a folder or hub id",
    )  # fmt: skip
    for key in MODEL_OPTIONS:
        if config.model is not None or getattr(config, key) == getattr(PeerConfig, key):
            continue
        is_run_key = key in _ALL_RUN_KEYS and key != "lora"
        if is_run_key and not config.new_swarm:
            origin = said(key) if sources[key] == "flag" else sources[key].partition(" ")[2]
            raise _decided_by_the_swarm(key, str(getattr(config, key)).removesuffix(".0"), origin=origin)
        why = "a run file has its own settings for that" if config.run else "it says how a model is trained"
        do = f"set {_ALL_RUN_KEYS[key]} in the run file" if is_run_key and config.run else ""
        need(False, key, "is only for --model", why=why, do=do)
    for key in SHARING_OPTIONS:
        need(
            config.new_swarm or not getattr(config, key), key, "is only for --new-swarm",
            why="it is decided once, by the person who starts the run", do="leave it out",
        )
    need(config.learning_rate is None or 0 < config.learning_rate <= 1, "learning_rate", "must be over 0 and at most 1")
    need(config.epochs is None or 0 < config.epochs <= 1000, "epochs", "must be over 0 and at most 1000")
    for key in ("text_field", "prompt_field"):
        need(getattr(config, key) != "", key, "must be the name of a column or key")
    need(
        config.prompt_field is None or config.prompt_field != config.text_field, "prompt_field",
        "must differ from --text-field", why=f"both are {config.text_field!r}",
    )
    need(
        config.new_swarm or not config.check, "check", "is only for --new-swarm",
        why="it tells about a run before it starts", do="add --new-swarm, and --run FILE or --model and --data",
    )
    for key, known in _CHOICES.items():
        need(getattr(config, key) in known, key, f"must be one of {', '.join(known)}")
    known_device = re.fullmatch(r"all|auto|cpu|mps|cuda(:[0-9]{1,3})?", config.device)
    need(known_device is not None, "device", "must be auto, cpu, cuda, cuda:N or mps, or all")
    need(config.until_tokens is None or config.until_tokens > 0, "until_tokens", "must be over 0")
    need(0 <= config.threads <= 4096, "threads", "must be 0 (torch decides) to 4096")
    try:
        _ = config.fragment_span
    except ValueError as error:
        need(
            False, "fragments", "must be auto or A:B", do="--fragments 0:2 holds the first two",
            why=f"{error}; into how many the model is cut is decided by the swarm, which of them you hold by you",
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
    need(enough, "max_memory", f"must be {format_bytes(MIN_MEMORY_BYTES)} or more", why=got)
    for key, do in (("max_upload", "leave it out for no limit"), ("expected_upload", "write it as 10mbit or 1MB")):
        need(
            getattr(config, key) is None or getattr(config, key) >= MIN_UPLOAD_BYTES_PER_S, key,
            f"must be {format_bytes(MIN_UPLOAD_BYTES_PER_S)} a second or more",
            why="with less, nobody could take over the model's state from this peer", do=do,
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
    need(bool(known_run_id), "run_id", "must look like demo-0123456789ab")
    for key in ("initial_peers", "listen", "announce"):
        for maddr in getattr(config, key):
            problem = maddr_problem(maddr, needs_peer_id=key == "initial_peers")
            example = f"/ip4/203.0.113.7/tcp/31337{EXAMPLE_PEER if key == 'initial_peers' else ''}"
            need(not problem, key, f"has a bad address: {printable(maddr)}", why=problem, do=f"a good one: {example}")
