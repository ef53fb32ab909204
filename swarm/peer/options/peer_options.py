"""The command line of `python -m swarm.peer`: flag > SWARM_* environment > --config file > default.

The options are declared in config/peer.py, and option_checks.py refuses those that exclude each other. Every
mistake is a `ConfigError` that says what to do. Nothing heavy is imported: `--help` must not wait for torch.
"""

import argparse
import dataclasses
import io
import json
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

import configargparse

from swarm.config import PeerConfig
from swarm.config.peer import LIMITS, OPTIONS
from swarm.config.reader import BoundedYaml, load_yaml
from swarm.errors import ConfigError, did_you_mean
from swarm.host.own_process import OwnProcess, own_process
from swarm.host.pasted import plain_addresses, plain_arguments, plain_word
from swarm.host.program import command_name, typos
from swarm.peer.options.option_checks import EXAMPLE_PEER as EXAMPLE_PEER
from swarm.peer.options.option_checks import PEER_LISTS, check_peer_options
from swarm.peer.options.run_settings import RUN_KEYS, decided_by_the_swarm, refuse_run_settings
from swarm.version import VERSION
lazy from swarm.host.libraries.installation import find_example
lazy from swarm.peer.options.stored_role import resumed_role

LIMITS_HELP = {key: (one.value.metavar, one.help) for key, one in OPTIONS.items() if one.group == LIMITS}


def parse_peer_config(argv: Sequence[str], environ: Mapping[str, str], *, command: str = "peer") -> PeerConfig:
    """The peer config for these arguments. `command`: the one that was typed, for error messages.

    Raises ConfigError; --help and --print-config print and exit 0."""
    arguments = [dashed(argument) for argument in plain_arguments(argv)]
    refuse_run_settings(arguments)
    parser = make_parser()
    parser.prog = command_name(command)
    config, sources, prints_config = _parse(parser, arguments, _settings_in(environ))
    if prints_config:  # before the check, so that a wrong value can be traced to its source
        for key in OPTIONS:
            print(f"{key.replace('_', '-')}: {json.dumps(getattr(config, key))}  # {sources[key]}")
    check_peer_options(config, sources)
    if prints_config:
        sys.exit(0)
    if sources["role"] == "default" and command != "follow":  # a follower's options are for runs to come
        return dataclasses.replace(config, role=_default_role(config))
    return config


def _parse(
    parser: configargparse.ArgumentParser, arguments: list[str], variables: dict[str, str]
) -> tuple[PeerConfig, dict[str, str], bool]:
    """The unchecked config, the source of each value, and whether --print-config is given."""
    given = parser.parse_args(arguments, env_vars=variables)
    values = {key: getattr(given, key) for key in OPTIONS}
    for key in filter(_is_list, OPTIONS.keys() - {"set"}):  # the value of a setting may have commas
        values[key] = [part.strip() for item in values[key] for part in item.split(",") if part.strip()]
    for key in PEER_LISTS:
        values[key] = plain_addresses(values[key])
    values["ticket"] = values["ticket"] and plain_word(values["ticket"])
    if values["data"]:
        values["data"] = find_example(values["data"])
    return PeerConfig(**values), _sources(parser, arguments), given.print_config


def _variable(key: str) -> str:
    return f"SWARM_{key.upper()}"


def peer_process(config: PeerConfig, environ: Mapping[str, str]) -> OwnProcess:
    """How to start a peer with this config, which no SWARM_* variable of `environ` changes."""
    others = {name: environ[name] for name in environ.keys() - _settings_in(environ).keys()}
    return own_process("-m", "swarm.peer", arguments=peer_arguments(config), environ=others)


def peer_arguments(config: PeerConfig) -> list[str]:
    """The options that give this config, provided that no SWARM_* variable is set."""
    words: list[str] = []
    defaults = PeerConfig(role=_default_role(config))
    for key, value in dataclasses.asdict(config).items():
        if value != getattr(defaults, key) or (key == "role" and value != PeerConfig.role):
            flag = f"--{key.replace('_', '-')}"
            if key == "set":
                words += [f"{flag}={assignment}" for assignment in value]
            else:
                words += [flag] if value is True else [flag, *value] if _is_list(key) else [f"{flag}={value}"]
    return words


def _default_role(config: PeerConfig) -> str:
    return resumed_role(config)


def make_parser() -> configargparse.ArgumentParser:
    """A parser with one option for each field of PeerConfig. Scripts may add options of their own."""
    parser = _Parser(
        prog=command_name("peer"),
        description="Train a language model together with other people's computers.",
        epilog="Every option can also be a key of the --config file, or a variable such as SWARM_HOME. A flag "
        "overrides a variable, and a variable overrides the file.",
        config_file_parser_class=_ConfigFile,
        allow_abbrev=False,  # an abbreviation breaks when an option is added
        add_config_file_help=False,
        add_env_var_help=False,
    )
    titles = dict.fromkeys(option.group.title for option in OPTIONS.values())
    groups = {title: parser.add_argument_group(title) for title in titles}
    for key, option in OPTIONS.items():
        add_option(groups[option.group.title], key)
    files = parser.add_argument_group("files")
    files.add_argument("--config", metavar="FILE", is_config_file_arg=True, help="YAML file with options as above")
    files.add_argument("--print-config", action="store_true", help="print each value and its source, then exit")
    parser.add_argument("--version", action="version", version=f"swarm {VERSION}")
    return parser


def add_option(group: Any, key: str, metavar: str = "", text: str = "", *, is_shown: bool = True) -> None:
    """Add an option of `PeerConfig` to a parser. `metavar` and `text` replace those of the option's declaration."""
    field = OPTIONS[key]
    default = f" (default: {field.default})" if type(field.default) in (str, int, float) else ""
    text = (text or field.help) + default if is_shown else argparse.SUPPRESS
    names = sorted([f"--{key.replace('_', '-')}", *field.alias.split()], key=lambda name: name.startswith("--"))
    variable = _variable(key)
    metavar = metavar or field.value.metavar
    if field.default is False:
        group.add_argument(*names, env_var=variable, action="store_true", help=text)
    elif _is_list(key):
        # repeated options accumulate, so that no address is dropped silently
        action, nargs = ("append", None) if key == "set" else ("extend", "+")
        group.add_argument(*names, env_var=variable, action=action, nargs=nargs, default=[], metavar=metavar, help=text)
    else:
        read = _reader(key)
        group.add_argument(*names, env_var=variable, type=read, default=field.default, metavar=metavar, help=text)


def _reader(key: str) -> Callable[[str], Any]:
    def read(text: str) -> Any:
        try:
            return OPTIONS[key].value.read(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from None

    return read


class _Parser(configargparse.ArgumentParser):  # type: ignore[misc]
    """Raises usage errors as ConfigError, so that they look like all other errors and can be tested."""

    def error(self, message: str) -> NoReturn:
        option = re.match(r"argument (?:-v/)?--([a-z-]+)[:/]", message)
        source = _sources(self, []).get(option[1].replace("-", "_"), "default") if option else "default"
        why = "" if source == "default" else f"the value is from {source}"
        hints = typos(message.split(), self._option_string_actions)
        raise ConfigError(message, why=why, do=" ".join([*hints, f"see {self.prog} --help"]))


class _Yaml(BoundedYaml):
    """Keeps integers and booleans as strings, which ConfigArgParse expects. YAML would read the fragments 1:3 as 63
    (base 60), and `no` and `on` as false and true."""

    yaml_implicit_resolvers = {
        first: [(tag, pattern) for tag, pattern in resolvers if not tag.endswith((":int", ":bool"))]
        for first, resolvers in BoundedYaml.yaml_implicit_resolvers.items()
    }


class _ConfigFile(configargparse.ConfigFileParser):  # type: ignore[misc]
    """Flat YAML whose keys have dashes or underscores. Unknown keys are errors, so that a misspelled limit is not
    ignored."""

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
            raise ConfigError(f"{origin}: the key {twice[0]!r} appears twice", do="remove one of its two spellings")
        return {
            f"{key}".replace("_", "-"): _spelled(value, origin=origin, key=f"{key}")
            for key, value in document.items()
            if _known(f"{key}", value, origin=origin) and value is not None
        }


def _known(key: str, value: Any, *, origin: str) -> bool:
    """Returns True for an option of a peer. Raises ConfigError for a setting of the run, or an unknown key."""
    name = key.replace("-", "_")
    if isinstance(value, dict):  # as in a run config: name the first setting under it
        for inner, asked in value.items():
            if (full := f"{name}.{inner}".replace("-", "_")) in RUN_KEYS:
                raise decided_by_the_swarm(full, asked, origin=origin)
    if name in OPTIONS:
        return True
    if name in RUN_KEYS:
        raise decided_by_the_swarm(name, value, origin=origin)
    known = [field.replace("_", "-") for field in OPTIONS]
    do = " ".join(filter(None, [did_you_mean(key, known), f"known here: {', '.join(known)}"]))
    raise ConfigError(f"{origin}: unknown key {key!r}", why="it is not an option of swarm peer", do=do)


def _spelled(value: Any, *, origin: str, key: str) -> str | list[str]:
    """The value as ConfigArgParse expects it: a string or a list of strings."""
    if isinstance(value, list) and not any(isinstance(item, (list, dict)) for item in value):
        if _is_list(key.replace("-", "_")):
            return [str(item) for item in value]
    elif not isinstance(value, (list, dict)):
        return str(value)
    raise ConfigError(f"{origin}: {key} must be one value", why=f"got {value!r}")


def dashed(argument: str) -> str:
    """Accept underscores in flags, as in hivemind's --initial_peers."""
    flag, equals, value = argument.partition("=")
    return flag.replace("_", "-") + equals + value if flag.startswith("--") else argument


def _settings_in(environ: Mapping[str, str]) -> dict[str, str]:
    """The SWARM_* variables that are options. Lists get the brackets that ConfigArgParse expects."""
    found = {_variable(key): key for key in OPTIONS}
    return {
        variable: f"[{value}]" if _is_list(key) else value
        for variable, key in found.items()
        if (value := environ.get(variable, "").strip())
    }


def _is_list(key: str) -> bool:
    return isinstance(OPTIONS[key].default, list)


def _sources(parser: configargparse.ArgumentParser, arguments: list[str]) -> dict[str, str]:
    """Where each value comes from, in words."""
    sources = dict.fromkeys(OPTIONS, "default")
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
