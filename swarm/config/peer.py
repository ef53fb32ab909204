"""The settings of one peer. `swarm/session/peer_options.py` reads them from flags, variables and a file."""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace

MAX_FRAGMENTS = 256
MODEL_OPTIONS = (
    "lora",
    "chat",
    "learning_rate",
    "epochs",
    "text_field",
    "prompt_field",
    "expected_peers",
    "expected_upload",
    "rank",
    "sequence_length",
    "batch_size",
    "seed",
    "set",
    "new_data",
    "eval_data",
    "column",
    "system_prompt",
    "share_model",
)
"""Options that only have a meaning together with `model`."""
SHARING_OPTIONS = ("private", "share_text", "all_files")
"""Options that say who can join a new run, and which files they may get to see."""
TRACKERS = ("tensorboard", "wandb")
"""Values of `report_to`, which are also the names of their packages."""


@dataclass(frozen=True)
class PeerConfig:
    """The settings of one peer, which other peers need not share."""

    initial_peers: list[str] = field(default_factory=list)
    """Addresses (multiaddresses) of peers to join through"""
    new_swarm: bool = False
    """Start a new swarm instead of joining one"""
    run: str | None = None
    """File with the run config; only with `new_swarm`"""
    model: str | None = None
    """Folder or hub id of a model to train in a new run, for which a run config is written"""
    lora: bool = False
    """Train adapters instead of all weights; only with `model`"""
    chat: bool = False
    """The text is conversations, of which only the answers are learnt; only with `model`"""
    check: bool = False
    """Show what a new run would read and need, and start nothing"""
    ticket: str | None = None
    """Invitation to a run that only invited people can enter"""
    run_id: str | None = None
    """Run to join, if several share one DHT"""
    home: str = "~/.swarm"
    """Folder for checkpoints and this peer's identity"""
    name: str | None = None
    """Name that others see. Default: the last one that was given, or two words made from the peer id"""
    role: str = "trainer"
    """`trainer`, or `rendezvous`: a peer that connects others and trains nothing"""
    device: str = "auto"
    """`auto`, `cpu`, `cuda[:N]` (NVIDIA and AMD), `xpu[:N]` (Intel), `mps`, or `all` for one peer on each NVIDIA GPU"""
    threads: int = 0
    """CPU threads for training. 0: torch decides"""
    fragments: str = "auto"
    """Fragments of the model to hold: `auto`, or `A:B` for those from A to before B"""
    weights: str = "auto"
    """Precision that this peer computes with: `auto`, `fp32` or `bf16`. Global weights are fp32 at all peers"""
    optimizer_bits: str = "auto"
    """Bits per value of AdamW's two moments, which no other peer sees: `auto`, `32` or `8`"""
    max_memory: int | None = None
    """Limit in bytes for main memory, and separately for GPU memory. Default: what is free"""
    max_upload: int | None = None
    """Upload limit in bytes per second, for all links together. Default: none"""
    base: str | None = None
    """Folder with the frozen base of a run with adapters, or `swarm` to get it from other peers. Default: the hub, or
    other peers if it is not there"""
    data: str | None = None
    """Folder whose text files the run may read. Default: all that it names, if it was started here, or else none. With
    `model`: the file, folder or pattern that the new run trains on"""
    spare_disk: int | None = None
    """Bytes on disk for spare copies of fragments that others hold, and for shared text, of which 20 MB are always
    allowed. 0: no copies. Default: a tenth of the free space, at most 20 GB"""
    listen: list[str] = field(default_factory=list)
    """Multiaddresses to listen on. Default: a free TCP port on every interface, the same after a restart"""
    announce: list[str] = field(default_factory=list)
    """Multiaddresses to advertise, if they differ from `listen` (port forwarding)"""
    no_introductions: bool = False
    """Do not introduce peers behind routers to each other, and do not forward their links"""
    until_tokens: int | None = None
    """Leave cleanly once the swarm has trained this many tokens"""
    hours: str | None = None
    """Hours to take part, such as 22:00-07:00 by this machine's clock. Default: always"""
    restart: bool = False
    """Start again after any end that neither the user nor the end of the run has caused"""
    ui: str = "auto"
    """`auto` (live on a terminal, otherwise plain), `plain`, `live` or `json`"""
    page: str = "auto"
    """Port of the web page for browsers on this machine. `on`: a free one; `off`: no page; `auto`: on, except with `ui:
    json`"""
    join_timeout_s: float = 60.0
    """Timeout for joining, in seconds"""
    verbose: bool = False
    """Show every round, and the traceback of an error"""
    no_validation: bool = False
    """Do not measure the model on held-out text, and keep no best checkpoint"""
    on_battery: str = "train"
    """`train` or `pause` while the machine is not plugged in"""
    on_busy_gpu: str = "train"
    """`train` or `pause` while another program uses the GPU"""
    max_temperature: int | None = None
    """Degrees Celsius of the processor or GPU above which the peer pauses"""
    open_port: bool = False
    """Ask the router to forward the port while the peer runs (UPnP)"""
    phone: bool = False
    """Show the page in the home network, too, to browsers that have its secret link"""
    stay: bool = False
    """Stay when the run is complete, so that others can fetch this peer's part of the model"""
    compile: bool = False
    """Compile the blocks of the model with torch.compile"""
    expected_peers: int | None = None
    """Has no effect on new runs. It selects among runs that were started with it; only with `model`"""
    expected_upload: int | None = None
    """Bytes per second of the slowest upload among a new run's peers; only with `model`. Default: 10 Mbit/s"""
    private: bool = False
    """Only invited people can join the new run"""
    share_text: bool = False
    """Send the new run's text to all peers that join"""
    learning_rate: float | None = None
    """Peak learning rate of the new run; only with `model`. Default: chosen for the model"""
    epochs: float | None = None
    """Passes of the whole swarm over the text; only with `model`. Default: chosen for the text"""
    text_field: str | None = None
    """Column or key that holds the text, or the answer; only with `model`"""
    prompt_field: str | None = None
    """Column or key that holds the prompt; only with `model`"""
    all_files: bool = False
    """The new run also reads what folders leave out: credentials, ignored files, dependencies and outside links"""
    report_to: list[str] = field(default_factory=list)
    """Experiment trackers that receive this peer's metrics: `tensorboard`, `wandb`"""
    rendezvous: list[str] = field(default_factory=list)
    """Addresses of rendezvous peers through which others reach this one. Default: those in the join command"""
    reward: str | None = None
    """A built-in reward for a new run, or `FILE.py:FUNCTION`, which each peer of such a run names itself"""
    rank: int | None = None
    """Rank of the new run's adapters; only with `model` and `lora`"""
    sequence_length: int | None = None
    """Tokens per sequence; only with `model`. Default: chosen for the text"""
    batch_size: int | None = None
    """Sequences in one inner step of one peer; only with `model`. Default: chosen for the text"""
    seed: int | None = None
    """Seed of the new run; only with `model`"""
    set: list[str] = field(default_factory=list)
    """`KEY=VALUE` for other keys of the new run's config; only with `model`"""
    new_data: bool = False
    """Start a new run if the data has changed since the same command started one; only with `model`"""
    eval_data: str | None = None
    """File, folder or pattern on which the new run is validated; only with `model`. Default: a part of `data`"""
    column: list[str] = field(default_factory=list)
    """`PART=NAME`: the column that holds a part of each row; only with `model`"""
    system_prompt: str | None = None
    """System message for the rows that have none; only with `model`"""
    wait_for_owner: str = "auto"
    """Whether a complete peer serves the result until the owner has it: `yes`, `no`, or `auto`, on a terminal"""
    mailbox: int | None = None
    """Bytes on disk in which a rendezvous peer keeps the encrypted state of private runs. Default: it keeps nothing"""
    mailbox_owners: list[str] = field(default_factory=list)
    """Ids of the peers whose runs the mailbox keeps. Default: anybody's"""
    max_gpu_memory: int | None = None
    """Limit in bytes for GPU memory. Default: `max_memory`"""
    no_group: bool = False
    """Do not announce this run to the owner's group; the run's folder remembers it"""
    mdns: str = "auto"
    """Find peers in the local network by multicast DNS: `on`, `off` or `auto`"""
    share_model: bool = False
    """Send the hub model of the new run to all invited peers; only with `model` and `private`"""

    def without_model(self) -> PeerConfig:
        """Without the options that a new run file is made from."""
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
