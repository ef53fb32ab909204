"""The owner of a run's folder. No other module spells a name in it, which tests/test_architecture.py checks."""

import contextlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from swarm.config import RunConfig
from swarm.errors import HomeError
from swarm.home.entries import File, Folder, IfDamaged, Refuse, StoreEntry
from swarm.home.transaction import LOCK_FILE, PENDING_FOLDER, numbered_folders

RUNS_FOLDER = "runs"
IGNORE = IfDamaged.IGNORE
SKIP = IfDamaged.SKIP
REBUILD = IfDamaged.REBUILD
NOT_READ = IfDamaged.NOT_READ


@dataclass(frozen=True)
class Schedule:
    """The fields of the owner's `Changes` (averaging/state/control.py) that say where a run ends."""

    number: int = 0
    total_tokens: int = 0
    """0 if the run has its first length"""
    is_stopped: bool = False
    rollback_number: int = 0
    has_added_text: bool = False

    @classmethod
    def of(cls, changes: Mapping[str, Any]) -> Schedule:
        return cls(
            number=int(changes.get("number", 0)),
            total_tokens=int(changes.get("total_tokens") or 0),
            is_stopped=bool(changes.get("is_stopped")),
            rollback_number=int(changes.get("rollback_number", 0)),
            has_added_text=bool(changes.get("added_text")),
        )


@dataclass(frozen=True)
class StoredProgress:
    """How far a stored run is. The answer is about the weights that an export would load, and never comes from a
    log."""

    tokens: int
    """Of the fragment that has the fewest"""
    total_tokens: int
    """The length of the run, after the owner's changes"""
    is_stopped: bool
    """Whether the owner has ended the run"""
    awaits_rollback: bool
    """Whether the weights have training that the owner has discarded"""
    has_weights: bool
    is_whole: bool
    """Whether there are weights for every fragment"""
    stopped_at: int
    """The tokens that other peers had when the owner stopped the run; 0 if unknown"""
    has_signed_result: bool = False

    @classmethod
    def of(cls, run: RunConfig, fragments: Sequence[tuple[int, Schedule]], store: RunStore | None) -> StoredProgress:
        """Compute how far a run is from its states. `fragments` has the tokens of each available state, and the
        schedule that it has applied. `store` is None for the states of a live swarm."""
        amended = store.schedule() if store else Schedule()
        applied = [schedule for _, schedule in fragments]
        newest = max([amended, *applied], key=lambda schedule: schedule.number)
        return cls(
            tokens=min((tokens for tokens, _ in fragments), default=0),
            total_tokens=newest.total_tokens or run.train.total_tokens,
            is_stopped=newest.is_stopped,
            awaits_rollback=any(one.rollback_number < newest.rollback_number for one in applied),
            has_weights=bool(fragments),
            is_whole=len(fragments) == run.fragments,
            stopped_at=store.stopped_tokens() if store else 0,
        )

    @property
    def missing_tokens(self) -> int:
        end = self.stopped_at if self.is_stopped else self.total_tokens
        return max(0, end - self.tokens)

    @property
    def is_complete(self) -> bool:
        """Whether the stored weights have reached the end of the run, or the owner's stop."""
        return self.has_weights and not self.missing_tokens and not self.awaits_rollback

    @property
    def is_final(self) -> bool:
        """Whether no other peer's checkpoint may replace these weights (I2). After an early stop, a further one may."""
        is_decided = self.is_whole or self.has_signed_result
        return is_decided and self.is_complete and self.tokens >= self.total_tokens

    @property
    def percent(self) -> int:
        if self.is_complete:
            return 100
        return min(99, 100 * self.tokens // max(1, self.tokens + self.missing_tokens))


@dataclass(frozen=True)
class RunStore:
    """The files of one run in a home folder. Each declared `File` is a `StoredFile` in `store`, and each `Folder` is a
    path. Creating a store is free."""

    folder: Path

    # The run
    config = File("run.json", "The run config, as canonical JSON", Refuse("join the run again"))
    local_config = File(
        "local-run.json",
        "At the starter, the run config with this machine's folders, which are never sent",
        IGNORE,
    )
    inputs = File("inputs.txt", "At the starter, the digest of the run file's settings", IGNORE)
    upgraded = File("upgraded", "Empty. Marks that the notice of an upgrade has been shown", NOT_READ)
    amendment = File("amendment.json", "The owner's newest signed change", Refuse("delete it; other peers have a copy"))
    amendment_lock = File("amendment.lock", "Held while the amendment is replaced", NOT_READ)
    stopped_at = File("stopped-at.json", "How far other peers were at `swarm run stop`", IGNORE)
    result = File("result.json", "The final and best states of a complete run, signed by its owner", IGNORE)
    parameters = File("parameters.txt", "The size of the model, for invitations and monitors", REBUILD)
    round_bytes = File("round-bytes.txt", "The size of a contribution to the whole model, for invitations", REBUILD)
    fitted_version = File("fitted-version.txt", "The version whose memory plan has last fitted the limits", IGNORE)
    provenance = File("provenance.json", "History, license and languages from the original model's card", IGNORE)

    # Weights
    objects = Folder(
        "objects",
        "States, the frozen base, the tokenizer and the shared text, named by their digests; downloads and leases",
        SKIP,
    )
    objects_lock = File("objects.lock", "Held while a lease is taken or garbage is collected", NOT_READ)
    checkpoints = Folder("checkpoints", "Checkpoints of the global state. Each lists its objects", SKIP)
    newest = Folder("newest", "A copy of the newest checkpoint's manifest, which 0.9 would delete", IGNORE)
    best = Folder("best", "The checkpoint that did best on held-out text", SKIP)
    left_histories = Folder("left-histories", "Checkpoints with work that the swarm has discarded", SKIP)
    before_upgrade = Folder("before-upgrade", "Validation results and weights that an upgrade may replace", NOT_READ)
    spares = Folder("spares", "References to spare copies of other peers' fragments", REBUILD)
    paused = Folder("paused", "Drift and inner optimizer state after a clean stop. Used at most once", SKIP)
    position = File("position.json", "The position in the text after the newest round of a state in files", IGNORE)
    received = Folder("received-from-peers", "Up to format 9, the objects of a model from a folder", REBUILD)
    base_stamp = File("base-stamp.json", "Sizes and times of the weights in `--base` when they were copied", IGNORE)
    no_adapter_export = File(
        "no-adapter-export", "Empty. Marks that no adapter was exported, so the base is deleted with the run", NOT_READ
    )
    frozen_sample = File(
        "frozen-sample.bin", "The run's sample of frozen parameters, if a training script's own differs", REBUILD
    )
    data_evidence = File(
        "data-evidence.safetensors",
        "What identifies a training script's data: its first batch, the norms of gradients, and digests of rows",
        IGNORE,
    )
    loop_notes = File(
        "loop-notes.json", "The orders in which training scripts have read their batches, and their epochs", IGNORE
    )
    local_parameters = File(
        "local-parameters.safetensors",
        "Frozen parameters that a training script has changed. The metadata `trained` names an unfrozen one",
        Refuse("delete it to continue with the script's frozen parameters"),
    )

    # Transfers
    catch_up = Folder("catch-up", "Results of rounds for catching up, and the buffers of a state in files", REBUILD)
    offer = File("offer", "At the owner, the checkpoint whose objects a member is delivering", IGNORE)
    pending = Folder(PENDING_FOLDER, "A verified checkpoint and its scores, while they are moved into place", SKIP)
    pending_lock = File(LOCK_FILE, "Held during that move", NOT_READ)

    # Scores and logs
    validation = File("validation.json", "Validation results, up to 50 of them with each row's scores", IGNORE)
    stage_validation = File("stage-validation.json", "The first and the newest validation through stages", IGNORE)
    best_loss = File("best-loss.json", "The best training loss, against which a collapse is judged", IGNORE)
    member_scores = File("member-scores.json", "Members' validation totals, by peer id", IGNORE)
    scorecard = File("scorecard.json", "The scorecard of the result", IGNORE)
    baseline = File("baseline.json", "A cache of the original model's outcomes, row by row", REBUILD)
    events = File("events.jsonl", "The peer's events", SKIP)
    last_view = File("last-view.json", "The warnings and layers that the page shows during a pause", IGNORE)
    tensorboard = Folder("tensorboard", "Logs for TensorBoard", NOT_READ)
    wandb = Folder("wandb", "Logs for Weights & Biases", NOT_READ)

    # Text
    shared_text = Folder("shared-text", "Up to format 9, the object of the shared text", REBUILD)
    own_text = Folder("own-text", "Lists and chunks of the text that this peer adds, which is never sent", REBUILD)
    shared_files = File("shared-files.txt", "At the starter, the list of the files that were shared", SKIP)
    text_files = File("text-files.json", "Stamps of the files that were read, to detect changes", IGNORE)
    row_hashes = Folder("row-hashes", "Row hashes of recent versions of the own text, which are never sent", IGNORE)
    added_files = File("added-files.json", "Stamps of the files of `swarm run add-text`", IGNORE)
    public_data = File("public-data", "Empty. Marks that anyone may read the run's data sets on the hub", NOT_READ)
    deleted_rows = File("deleted-rows.json", "Digests of what the shared files lack, and of `--keep-text`", IGNORE)
    text_cleaned = File("text-cleaned", "Empty. Marks that the shared text has lost what its files hide", NOT_READ)
    late_text = File("late-text", "Empty. Marks that the run had ended before this peer's text came", NOT_READ)
    invited = File("invited.json", "Names and expiry of the invitations for friends who bring a text", IGNORE)

    # Other peers
    access = File(
        "access.json",
        "The ticket, admitted peers and removals",
        Refuse("delete it, and ask for a new invitation if the run needs one"),
    )
    mailbox_key = File("mailbox.key", "The 16-byte key from the invitation", IGNORE)
    address_keys = File(
        "address-keys.json", "The keys in an open run's addresses, and whether it has `--no-key`", IGNORE
    )
    mailbox_found = File("mailbox-found", "Empty. Marks that the run has had a mailbox", NOT_READ)
    group_tickets = File(
        "group-tickets.json", "The invitations of the group's members to this run", Refuse("delete it")
    )
    no_group = File("no-group", "Empty. Marks that the run is not announced to the group", NOT_READ)
    joined_through = File("joined-through.txt", "The peers of the join command, and those that they trust", IGNORE)
    colleagues = File("colleagues.txt", "The peers that have trained with this one", IGNORE)
    company = File(
        "company.json",
        "The peers that may have trained on without this one, and each fragment's last holder",
        IfDamaged.WAIT,
    )
    newcomers = Folder("newcomers", "An empty file for each peer that a full disk has kept out of `company.json`", SKIP)
    pauses = File("pauses.json", "The newest announced pause of each peer", IGNORE)
    names = File("names.json", "The contributors' names, by peer id", IGNORE)

    # Remembered options
    data = File("data.txt", "The value of `--data`", Refuse("start once with --data"))
    data_columns = File("data-columns.json", "The columns that a join command has named", IGNORE)
    base = File("base.txt", "The value of `--base`", Refuse("give --base again"))
    base_from_peers = File("base-from-peers", "Empty. Marks `--base swarm`", NOT_READ)
    reward = File("reward.txt", "The value of `--reward`", IGNORE)
    rendezvous = File("rendezvous.txt", "The values of `--rendezvous`", IGNORE)
    relay = File("relay.txt", "The value of `--relay`", IGNORE)
    text_through_stages = File("text-through-stages", "The `--data` for which that option was given", IGNORE)
    hub_login = File("hub-login", "Empty. Marks `--use-hub-login`, or that the run was started here", NOT_READ)
    role = File("role.txt", "The value of `--role`, unless it is `trainer`", IGNORE)
    first_command = File("first-command.txt", "Up to 0.10, the command that began the run here", NOT_READ)

    @property
    def run_id(self) -> str:
        return self.folder.name

    @property
    def home(self) -> Path:
        return self.folder.parent.parent

    @classmethod
    def entries(cls) -> list[StoreEntry]:
        return [entry for entry in vars(cls).values() if isinstance(entry, StoreEntry)]

    @classmethod
    def of(cls, home: Path, run_id: str) -> RunStore:
        """The store of a run whose id is known to be valid. `Home.run_folder` checks one from the network."""
        return cls(home / RUNS_FOLDER / run_id)

    @classmethod
    def all_in(cls, home: Path, pattern: str = "*") -> list[RunStore]:
        """The runs in a home folder that have a config and whose ids match, the most recently used one first."""
        stores = [store for store in map(cls, (home / RUNS_FOLDER).glob(pattern)) if store.config.exists()]
        return sorted(stores, key=lambda store: store.config.path.stat().st_mtime, reverse=True)

    def schedule(self) -> Schedule:
        """The schedule of the stored amendment. A damaged one is left for the peer to report when it starts."""
        with contextlib.suppress(HomeError):
            return self.amendment.read(lambda content: Schedule.of(json.loads(content)["changes"])) or Schedule()
        return Schedule()

    def result_signature(self) -> str | None:
        """The owner's signature of the stored result. Empty for a proposal. None if there is no result, or if the owner
        has changed the run since."""
        found = self.result.read_dict() or {}
        number = found.get("amendment")
        is_current = isinstance(number, int) and number >= self.schedule().number
        return str(found.get("signature", "")) if is_current else None

    def stopped_tokens(self) -> int:
        """What `stopped_file` has recorded for the newest amendment, or 0."""
        found = self.stopped_at.read_dict() or {}
        tokens = found.get("tokens")
        return tokens if isinstance(tokens, int) and found.get("amendment") == self.schedule().number else 0

    def stopped_file(self, amendment_number: int, tokens: int) -> dict[Path, bytes]:
        """What to write in order to record how far other peers were when they received this amendment, a stop."""
        return {self.stopped_at.path: json.dumps({"amendment": amendment_number, "tokens": tokens}).encode()}

    def has_checkpoints(self) -> bool:
        return bool(numbered_folders(self.checkpoints)) or any(self.checkpoints.glob("[!.]*/manifest.json"))
