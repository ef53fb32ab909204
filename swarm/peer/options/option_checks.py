"""Checks the options of `swarm peer`: values that are out of range, and options that exclude each other."""

from typing import NamedTuple

from swarm.config import PeerConfig
from swarm.config.data import check_encoding
from swarm.config.peer import MODEL_OPTIONS, OPTIONS, SHARING_OPTIONS
from swarm.errors import ConfigError
from swarm.launch.overrides import given_settings
from swarm.peer.options.run_settings import ALL_RUN_KEYS, decided_by_the_swarm
from swarm.units import format_bytes, maddr_problem, parse_bytes, parse_rate, printable

EXAMPLE_PEER = "/p2p/12D3KooWDpJ7As7BWAwRMfu1VU2WCqNjvq387JEYKDBj4kx6nXTN"
PEER_LISTS = ("initial_peers", "rendezvous")


def check_peer_options(config: PeerConfig, sources: dict[str, str]) -> None:
    """Validate the options of a peer. Raises ConfigError, whose message names the option and where its value came
    from."""
    for check in (_check_start_or_join, _check_values, _check_new_run, _check_network):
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
        why = "one starts a run, the other joins one that exists"
        do = "leave out one of the two"
        need(not (config.new_swarm and getattr(config, key)), key, together, why=why, do=do)
    why = "the peer that starts a run needs no invitation"
    need(config.ticket is None or not config.new_swarm, "ticket", "is not for --new-swarm", why=why, do="leave it out")
    for key in ("run", "model"):
        why = "a peer that joins or resumes gets the run from its swarm"
        do = f"add --new-swarm, or leave out --{key}"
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
    check_encoding(config.encoding or "")
    for key in MODEL_OPTIONS:
        if config.model is not None or getattr(config, key) == getattr(PeerConfig(), key):
            continue
        is_about_files = key in ("text_field", "prompt_field", "column", "encoding")
        if is_about_files and config.data is not None and not config.new_swarm:
            continue  # they describe this member's own files
        is_run_key = key in ALL_RUN_KEYS and key != "lora"
        if is_run_key and not config.new_swarm:
            origin = need.named(key) if need.sources[key] == "flag" else need.sources[key].partition(" ")[2]
            raise decided_by_the_swarm(key, str(getattr(config, key)).removesuffix(".0"), origin=origin)
        why = "a run file has its own settings for that" if config.run else "it is a setting of a new run"
        do = f"set {ALL_RUN_KEYS[key]} in the run file" if is_run_key and config.run else ""
        if key == "new_data" and config.run:
            do = "to start again on other text, change the name in the run file"
        need(False, key, "is only for --model", why=why, do=do)
    need(
        not (config.from_scratch and config.lora),
        "from_scratch",
        "cannot be used together with --lora",
        why="adapters need a pretrained model",
        do="leave out one of the two",
    )
    need(
        not (config.compile and config.no_compile),
        "no_compile",
        "cannot be used together with --compile",
        why="they ask for opposite things",
        do="leave out one of the two",
    )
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


def _check_values(config: PeerConfig, need: _Requirement) -> None:
    for key, option in OPTIONS.items():
        given = getattr(config, key)
        kind = option.value
        if given is None:
            continue
        for value in given if isinstance(given, list) else [given]:
            reason = f"got {format_bytes(value) if kind.read in (parse_bytes, parse_rate) else repr(value)}"
            try:
                is_valid = bool(kind.is_valid(value))
            except ValueError as error:
                is_valid, reason = False, str(error)
            need(is_valid, key, f"must be {kind.must_be}", why="; ".join(filter(None, [reason, kind.why])), do=kind.do)


def _check_network(config: PeerConfig, need: _Requirement) -> None:
    need(not config.phone or config.page_port != 0, "phone", "needs the page", why="it is off", do="add --page on")
    has_no_run = config.role == "rendezvous" and not (config.new_swarm or config.initial_peers or config.run_id)
    need(
        not config.mailbox or has_no_run,
        "mailbox",
        "is only for a rendezvous peer without a run",
        why="the peers of a run use the mailbox of their rendezvous peer by themselves",
        do="run swarm peer --role rendezvous --mailbox 10GB on a machine that stays on, and name it with --rendezvous",
    )
    need(bool(config.mailbox or not config.mailbox_owners), "mailbox_owners", "needs --mailbox", do="give it a size")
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
