"""The options of a peer. Each is declared once, as a field of `PeerConfig`.

Its flag, variable, key in a config file, help, checks and Python keyword follow from that declaration.
"""

import re
from dataclasses import dataclass, replace

from swarm.config.data import BUILTIN_REWARDS, COLUMN_PARTS, REWARD_CHOICES, REWARD_FILE
from swarm.config.hours import parse_hours
from swarm.config.option import Group, Value, choice, count, declared_options, matching, option, positive
from swarm.config.relay import RELAY
from swarm.units import format_bytes, is_peer_name, parse_bytes, parse_count, parse_duration, parse_rate

MAX_FRAGMENTS = 256
TRACKERS = ("tensorboard", "wandb")
"""Values of `report_to`, which are also the names of their packages."""
RUN_ID_PATTERN = r"[a-z0-9][a-z0-9-]{0,39}-[0-9a-f]{12}"
MIN_MEMORY_BYTES = 750_000_000
"""the size of the program itself; see host/hardware/memory.py"""
MIN_UPLOAD_BYTES_PER_S = 50_000
"""a newcomer requests four chunks of 256 KiB at a time, each with a timeout of 30 s (averaging/catch_up/download.py)"""

RUN = Group("start or join a run (default: resume the run in the home folder)")
NEW_RUN = Group("a new run from --model and --data")
MODEL = Group(NEW_RUN.title, needs="model")
SHARING = Group(NEW_RUN.title, needs="new_swarm")
MACHINE = Group("this machine")
LIMITS = Group("limits (swarm limits changes them while the peer runs)")
OUTPUT = Group("output")

_FOLDER = Value("FOLDER", str, "a folder", str.strip)
_FIELD = Value("NAME", str, "the name of a column or key", bool)
_NAME = Value("TEXT", str, "1 to 40 visible characters", is_peer_name)
_HOURS = Value("HOURS", str, "hours of the day, such as 22:00-07:00", lambda text: parse_hours(text or "0-24"))
_PAGE = Value(
    "PORT",
    str,
    "on, off, auto, or a port from 1 to 65535",
    lambda text: text.lower() == "off" or PeerConfig(page=text).page_port != 0,
)
_MAILBOX = Value("SIZE", parse_bytes, "1 MB or more", lambda size: not 0 < size < 10**6, do="write it as 10GB")
_RUN_ID = matching("ID", RUN_ID_PATTERN, "an id such as demo-0123456789ab", do="swarm runs lists the ids")
_PEER_ID = matching("ID", "12D3KooW[1-9A-HJ-NP-Za-km-z]{44}", "peer ids", do="use what follows /p2p/ in an address")
_REWARD = matching("REWARD", "|".join([*BUILTIN_REWARDS, REWARD_FILE.pattern]), REWARD_CHOICES)
_DEVICE = matching(
    "DEVICE", "all|auto|cpu|mps|(cuda|xpu)(:[0-9]{1,3})?", "auto, cpu, cuda, cuda:N, xpu, xpu:N or mps, or all"
)
_TASKS = matching("NAME=PATH", "(?s)(p3|ni|cot)=.+", "p3=PATH, ni=PATH or cot=PATH")
_COLUMN = matching(
    "PART=NAME",
    f"(?s)({'|'.join(COLUMN_PARTS)})=.*",
    "PART=NAME, such as answer=meta.result",
    do=f"the parts are {', '.join(COLUMN_PARTS)}",
)
_FRAGMENTS = Value(
    "A:B",
    must_be="auto or A:B",
    is_valid=lambda text: text == "auto" or PeerConfig(fragments=text).fragment_span,
    why="the number of fragments is decided by the swarm; you choose which of them to hold",
    do="--fragments 0:2 holds the first two",
)
_MEMORY = Value(
    "SIZE",
    parse_bytes,
    must_be=f"{format_bytes(MIN_MEMORY_BYTES)} or more",
    is_valid=lambda size: size >= MIN_MEMORY_BYTES,
    why="the program itself needs that",
)
_UPLOAD = Value(
    "RATE",
    parse_rate,
    must_be=f"{format_bytes(MIN_UPLOAD_BYTES_PER_S)} a second or more",
    is_valid=lambda rate: rate >= MIN_UPLOAD_BYTES_PER_S,
    why="with less, downloads of the model from this peer would time out",
    do="write it as 10mbit or 1MB, or leave it out",
)
_DURATION = Value(
    "TIME",
    must_be="2min to 365d",
    is_valid=lambda text: 120 <= parse_duration(text) <= parse_duration("365d"),
    do="allow 20min for a first try, and hours or days for a model to keep",
)
_SIZE = Value("N", parse_count, "100k to 10B parameters", lambda size: 10**5 <= size <= 10**10, do="write it as 30M")

TEXT_TIMEOUT_S = 600.0


@dataclass(frozen=True)
class PeerConfig:
    """The settings of one peer, which other peers need not share. Add fields at the end: their order is public."""

    initial_peers: list[str] = option([], RUN, Value("MADDR"))
    """join a run through these peers; they send the model and the settings"""
    new_swarm: bool = option(False, RUN)
    """start a new run that others can join"""
    run: str | None = option(None, RUN, Value("FILE"))
    """config of the new run: a YAML file, or a preset such as gpt-jt (default: demo)"""
    model: str | None = option(None, RUN, Value("MODEL"))
    """instead of --run: folder or hub id of a model to fine-tune on --data, or `new` to pretrain one"""
    lora: bool = option(False, MODEL)
    """train LoRA adapters instead of all weights: less memory and traffic"""
    chat: bool = option(False, MODEL)
    """the text is conversations, and only the answers are trained on (default: detected)"""
    check: bool = option(False, RUN)
    """show a new run's data, settings, memory and time, then exit"""
    ticket: str | None = option(None, RUN, Value("WORD"))
    """your invitation, for runs that need one; the home folder remembers it"""
    run_id: str | None = option(None, RUN, _RUN_ID)
    """the run to join or resume, if there are several"""
    home: str = option("~/.swarm", MACHINE, _FOLDER)
    """folder for this peer's identity, checkpoints and known addresses"""
    name: str | None = option(None, MACHINE, _NAME)
    """name shown to other peers; it is remembered (default: two words made from the peer id)"""
    role: str = option("trainer", MACHINE, choice("ROLE", "trainer", "rendezvous"))
    """trainer, or rendezvous: trains nothing, connects other peers, and serves and collects a run that you own"""
    device: str = option("auto", MACHINE, _DEVICE)
    """auto, cpu, cuda[:N] (also AMD), xpu[:N], mps, or all: one peer for each NVIDIA GPU"""
    threads: int = option(0, LIMITS, count(0, 4096))
    """CPU threads for training; 0: torch decides"""
    fragments: str = option("auto", MACHINE, _FRAGMENTS)
    """fragments of the model to hold: A to B - 1, counted from 0, or auto"""
    weights: str = option("auto", MACHINE, choice("KIND", "auto", "fp32", "bf16"))
    """precision of the weights: fp32, bf16, or auto for the fastest that fits"""
    optimizer_bits: str = option("auto", MACHINE, choice("BITS", "auto", "32", "8", "0"))
    """precision of AdamW's moments: 32, 8, 0 for Adafactor instead, or auto for the most that fit"""
    max_memory: int | None = option(None, MACHINE, _MEMORY)
    """limit for main memory, and for GPU memory, such as 6GB (default: what is free)"""
    max_upload: int | None = option(None, LIMITS, _UPLOAD)
    """upload limit per second, such as 1MB or 8mbit"""
    base: str | None = option(None, MACHINE, Value("DIR"))
    """local copy of a LoRA run's base model, or swarm to download it from peers"""
    data: str | None = option(None, MACHINE, _FOLDER)
    """the only folder where a run that you join may read text files. With --model: the file, folder, pattern or hub
    data set to train on"""
    spare_disk: int | None = option(None, MACHINE, Value("SIZE", parse_bytes))
    """disk limit for spare copies of fragments and for shared text (20MB of text are always allowed); 0: no copies
    (default: up to 64GB of copies if the disk has room; for text a tenth of what is free, 20GB at most)"""
    listen: list[str] = option([], MACHINE, Value("MADDR"))
    """addresses to listen on (default: a free TCP port, kept for the next start)"""
    announce: list[str] = option([], MACHINE, Value("MADDR"))
    """addresses to advertise, if they differ from --listen, as with port forwarding"""
    no_introductions: bool = option(False, MACHINE)
    """do not introduce peers behind routers to each other, or forward their links"""
    until_tokens: int | None = option(None, RUN, Value("N", parse_count, "over 0", lambda tokens: tokens > 0))
    """leave cleanly once the swarm has trained N tokens (such as 20M)"""
    hours: str | None = option(None, LIMITS, _HOURS)
    """hours in which to train, such as 22:00-07:00; the peer pauses otherwise"""
    outside_hours: str = option("serve", LIMITS, choice("ACTION", "serve", "offline"))
    """outside --hours: serve the model to friends who train next, or be offline"""
    restart: bool = option(False, RUN)
    """restart the peer automatically after a crash"""
    ui: str = option("auto", OUTPUT, choice("KIND", "auto", "plain", "live", "json"))
    """output format: plain, live, json, or auto, which is live on a terminal"""
    page: str = option("auto", OUTPUT, _PAGE)
    """local web page: on, off, a port, or auto, which is on except with --ui json"""
    join_timeout_s: float = option(60.0, RUN, positive("SECONDS", 86_400))
    """timeout for joining, and for waiting for the peers that trained on after this one left"""
    verbose: bool = option(False, OUTPUT, alias="-v")
    """show every round, and the traceback of an error"""
    no_validation: bool = option(False, OUTPUT)
    """skip validation, and with it the samples and the best checkpoint"""
    on_battery: str = option("train", LIMITS, choice("ACTION", "train", "pause"))
    """train or pause while this machine is not plugged in"""
    on_busy_gpu: str = option("train", LIMITS, choice("ACTION", "train", "pause"))
    """train or pause while another program uses the NVIDIA GPU"""
    max_temperature: int | None = option(None, LIMITS, count(40, 120))
    """pause while the CPU or GPU is above this temperature, in degrees Celsius"""
    open_port: bool = option(False, MACHINE)
    """ask your router to forward the port while this peer runs (UPnP)"""
    phone: bool = option(False, OUTPUT)
    """also serve the page to your home network, under a secret link"""
    stay: bool = option(False, RUN)
    """when the run is complete, stay until Ctrl+C, so that others can fetch your part of the model"""
    compile: bool = option(False, MACHINE)
    """use torch.compile in any run or stage without timing it, and try CUDA graphs; needs a C++ compiler"""
    expected_upload: int | None = option(None, MODEL, _UPLOAD)
    """upload speed of the slowest peer (default: 10mbit)"""
    private: bool = option(False, SHARING)
    """only people that you invite can join (default: anyone who has a peer's address)"""
    share_text: bool = option(False, SHARING)
    """send the text to everyone who joins, so that they need none of their own"""
    learning_rate: float | None = option(None, MODEL, positive("RATE", 1), sets="train.learning_rate", alias="--lr")
    """peak learning rate, such as 2e-4 (default: chosen for the model)"""
    epochs: float | None = option(None, MODEL, positive("N", 1000))
    """passes over the text for a peer alone, such as 3 or 0.5 (default: chosen for the text)"""
    text_field: str | None = option(None, MODEL, _FIELD, alias="--answer-field")
    """column or key that holds the text; with --prompt-field, the answer"""
    prompt_field: str | None = option(None, MODEL, _FIELD)
    """column or key that holds the prompt, which is excluded from the loss"""
    all_files: bool = option(False, SHARING)
    """also read files of credentials, files in .gitignore, dependencies, and symlinks that lead outside"""
    report_to: list[str] = option([], OUTPUT, matching("NAME", "|".join(TRACKERS), " or ".join(TRACKERS)))
    """also write loss and speed to tensorboard (in the run's folder) or wandb"""
    rendezvous: list[str] = option([], MACHINE, Value("MADDR"))
    """a rendezvous peer through which friends reach you if your router blocks connections"""
    reward: str | None = option(None, NEW_RUN, _REWARD)
    """learn from rewards of sampled answers (GRPO): exact, number, regex, json, or FILE.py:FUNCTION. Peers that join
    name their own copy of the file"""
    rank: int | None = option(None, MODEL, count(1, 1024, int), sets="model.lora.rank", alias="--lora-rank")
    """rank of the LoRA adapters; their alpha is twice that (default: 16)"""
    sequence_length: int | None = option(None, MODEL, count(8, 2**20), sets="train.sequence_length")
    """tokens that the model sees at once (default: chosen for the text)"""
    batch_size: int | None = option(None, MODEL, count(1, 2**16), sets="train.batch_sequences")
    """sequences in one step of one peer (default: chosen for the text)"""
    seed: int | None = option(None, MODEL, count(0, 2**31 - 1, int), sets="seed")
    """seed of the adapters and of the order of the text (default: 0)"""
    set: list[str] = option([], MODEL, Value("KEY=VALUE"))
    """any other key of the run file, such as train.weight_decay=0.1; can be repeated"""
    new_data: bool = option(False, MODEL)
    """if the data has changed, start again from the original model; the earlier run is kept"""
    eval_data: str | None = option(None, MODEL, Value("FILE"))
    """file, folder or pattern to validate on (default: a held-out part of --data)"""
    column: list[str] = option([], MODEL, _COLUMN)
    """column of a part of each row, such as system=meta.rules or rejected=worse. The parts: messages, system, prompt,
    context, choices, history, tools, reasoning, answer, chosen, rejected, label"""
    system_prompt: str | None = option(None, MODEL, Value("TEXT"))
    """system message for the rows that have none"""
    wait_for_owner: str = option("auto", RUN, choice("WHEN", "auto", "yes", "no"))
    """serve the finished model until the owner has it: yes, no, or auto, which is yes on a terminal"""
    mailbox: int | None = option(None, MACHINE, _MAILBOX)
    """with --role rendezvous: keep the encrypted state and text of private runs in this much disk, so that friends can
    train at different times"""
    mailbox_owners: list[str] = option([], MACHINE, _PEER_ID)
    """keep only the runs of these peers in the mailbox (default: anybody's)"""
    max_gpu_memory: int | None = option(None, MACHINE, Value("SIZE", parse_bytes, "more than 0", bool))
    """another limit for GPU memory (default: --max-memory)"""
    no_group: bool = option(False, RUN)
    """do not announce this run to the members of your group; it is remembered for the run"""
    mdns: str = option("auto", MACHINE, choice("WHEN", "auto", "on", "off"))
    """find peers in your local network by multicast DNS: on, off, or auto, which is on in a terminal and in a service,
    except in a container"""
    share_model: bool = option(False, MODEL)
    """send a gated model to the friends you invite, if its license allows that"""
    text_timeout_s: float | None = option(None, RUN, positive("SECONDS", 10**9))
    """stop after waiting this long for a member whose text the run needs, and who has announced no pause (default:
    no limit on a terminal or in a service, otherwise 600)"""
    relay: str | None = option(None, MACHINE, RELAY)
    """reach a run's peers in other networks through an iroh relay: public (run by iroh's makers), a URL, or off; it is
    remembered (default: the relay in your invitation, if any)"""
    from_scratch: bool = option(False, MODEL)
    """train all weights from random values; only the model's architecture and tokenizer are used"""
    max_fragments: int | None = option(None, MACHINE, count(1, MAX_FRAGMENTS))
    """hold at most this many fragments of the model, wherever the swarm needs them (default: as many as fit)"""
    subset: str | None = option(None, MODEL, Value("NAME", str, "a name", bool), sets="data.subset")
    """subset of a data set on the hub (default: its default one)"""
    split: str | None = option(None, MODEL, Value("NAME", str, "a name", bool), sets="data.split")
    """split of a data set on the hub (default: train)"""
    encoding: str | None = option(None, MODEL, Value("NAME"), sets="data.encoding")
    """encoding of your files that are not UTF-8, such as windows-1250 (default: detected)"""
    finish_without_absent: bool = option(False, RUN)
    """in your own run, go on without a member who has been gone for --text-timeout-s (600), instead of stopping; the
    model can forget their text"""
    duration: str | None = option(None, MODEL, _DURATION)
    """with the model `new` or --recipe: the time to train, such as 8h or 3d"""
    friends: int | None = option(None, MODEL, count(0, 255))
    """with --duration: how many friends will train all that time, on machines like this one (default: 0)"""
    size: int | None = option(None, MODEL, _SIZE)
    """with the model `new`: its parameters, such as 124M (default: chosen for the text and the duration)"""
    no_compile: bool = option(False, MACHINE)
    """do not try torch.compile, which a long run otherwise uses where it is faster"""
    recipe: str | None = option(None, MODEL, choice("NAME", "gpt-jt"))
    """gpt-jt: train all weights on tasks and the text, so that the model learns from examples in its prompt"""
    tasks: list[str] = option([], MODEL, _TASKS)
    """with --recipe: local files in place of the hub's p3, ni or cot, such as ni=natural-instructions; p3=none leaves
    that one out"""
    recipe_form: str | None = option(None, MODEL, choice("FORM", "short", "long"))
    """with --recipe: short stays causal and trains mostly on tasks; long begins with UL2 (default: by the length)"""
    no_key: bool = option(False, RUN)
    """print an open run's addresses without their secret key, so that anyone who finds the port can join; it is
    remembered for the run"""
    text_through_stages: bool = option(False, MACHINE)
    """if this peer holds only the first part of the model, let the peers with the later parts read your unshared text;
    it is remembered for the run and its --data"""
    use_hub_login: bool = option(False, MACHINE)
    """let a run that you join read data sets with your Hugging Face login; it is remembered"""
    keep_text: bool = option(False, RUN)
    """go on sharing and training on the run's original text, although you have deleted or changed rows of it"""
    alone: bool = option(False, RUN)
    """train at once, even if peers that are offline may have trained on without this one; when they meet, the shorter
    history is discarded"""
    rebuild: bool = option(False, RUN)
    """in your own run, let layers begin again if their only holder is gone and no peer has a recent copy, instead of
    waiting; their training is lost"""

    def without_model(self) -> PeerConfig:
        """A copy without the options that a new run file is made from."""
        defaults = PeerConfig()
        return replace(self, **{key: getattr(defaults, key) for key in ("model", *MODEL_OPTIONS, *SHARING_OPTIONS)})

    @property
    def page_port(self) -> int | None:
        """The port of the page; None: any free one, 0: no page. Raises ValueError."""
        page = self.page.lower()
        if page == "on" or (page == "auto" and self.ui != "json"):
            return None
        if page in ("off", "auto"):
            return 0
        if not (re.fullmatch(r"[0-9]{1,5}", page) and 0 < int(page) < 65536):
            raise ValueError(f"{self.page!r} is not a port")
        return int(page)

    @property
    def fragment_span(self) -> tuple[int, int] | None:
        """(first fragment to hold, one past the last); None: what the swarm needs most. Raises ValueError."""
        if self.fragments == "auto":
            return None
        if re.fullmatch(r"[0-9]{1,3}:[0-9]{1,3}", self.fragments) is None:
            raise ValueError(f"{self.fragments!r} is neither auto nor of the form A:B")
        start, end = map(int, self.fragments.split(":"))
        if not start < end <= MAX_FRAGMENTS:
            raise ValueError(f"there are no fragments from {start} to before {end}")
        return start, end


OPTIONS = declared_options(PeerConfig)
MODEL_OPTIONS = tuple(key for key, one in OPTIONS.items() if one.group == MODEL)
SHARING_OPTIONS = tuple(key for key, one in OPTIONS.items() if one.group == SHARING)
