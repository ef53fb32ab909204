"""Scores sampled answers with a run's reward function.

A run config names a built-in function, or a file by its digest. Code runs only if the user of this machine has named
the file. It runs in a child process (worker.py), so that a function that hangs or crashes cannot take the peer along.
"""

import contextlib
import hashlib
import json
import subprocess
import threading
from collections.abc import Sequence
from concurrent.futures import Future, wait
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, NamedTuple

import psutil

from swarm.config import PhaseConfig
from swarm.config.data import BUILTIN_REWARDS, REWARD_CHOICES, REWARD_FILE
from swarm.data.rewards.answers import reference_problem
from swarm.errors import ConfigError, SwarmError
from swarm.host.own_process import own_process
from swarm.host.processes import OWN_GROUP

REWARD_TIMEOUT_S = 120.0
"""Timeout for loading the reward file, and for scoring the answers of one step"""
COMPARISON_TIMEOUT_S = 30.0
"""Timeout for one comparison of a built-in reward. A tower of powers or a regular expression can take forever"""
_CORRECT_IT = "correct the function; --check tries it out"


class RewardError(SwarmError):
    """The reward function raised an exception, hung, or returned something other than rewards."""


class RewardRaised(RewardError):
    """The function failed for these completions, and can be called again."""


@dataclass(frozen=True)
class RewardSource:
    """A built-in function, or a function in a file of this machine."""

    function: str
    path: Path | None = None
    code: bytes = b""

    @classmethod
    def read(cls, option: str) -> RewardSource:
        """Read the reward that an option names. `option`: the value of --reward. Nothing is executed. Raises
        ConfigError."""
        if option in BUILTIN_REWARDS:
            return cls(option)
        if not REWARD_FILE.fullmatch(option):
            raise ConfigError(f"--reward must be {REWARD_CHOICES}", why=f"got {option!r}")
        file, _, function = option.rpartition(":")
        path = Path(file).expanduser().absolute()
        try:
            return cls(function, path, path.read_bytes())
        except OSError as error:
            raise ConfigError(
                f"cannot read the reward file {file}", why=error.strerror or "", do="check --reward"
            ) from None

    @property
    def name(self) -> str:
        """The name in a run config, which does not reveal the folder."""
        return self.function if self.path is None else f"{self.path.name}:{self.function}"

    @property
    def digest(self) -> str:
        return "" if self.path is None else hashlib.sha256(self.code).hexdigest()


def reward_source(phase: PhaseConfig, option: str | None) -> RewardSource:
    """The reward of a run on this machine. `option`: the value of --reward. Raises ConfigError unless they agree."""
    is_builtin = phase.reward in BUILTIN_REWARDS
    if option is None and not is_builtin:
        raise ConfigError(
            f"this run needs your copy of its reward function, {phase.reward}",
            why="code is never sent between peers",
            do=f"get the file from the person who started the run, read it, and add --reward {phase.reward}",
        )
    source = RewardSource.read(option or phase.reward)
    if source.function != phase.reward.rpartition(":")[2] or is_builtin != (source.path is None):
        raise ConfigError(
            f"the reward of this run is {phase.reward}, not {source.name}",
            why="all peers must use the same one",
            do="leave out --reward" if is_builtin else f"use --reward {phase.reward}",
        )
    if source.digest != phase.reward_digest:
        raise ConfigError(
            f"{source.path} differs from the reward file of this run",
            why=f"its SHA-256 is {source.digest}, and the run needs {phase.reward_digest}",
            do="use an unchanged copy of the file that the run was started with",
        )
    return source


class Completion(NamedTuple):
    record: dict[str, Any]
    """The row of the data, as `to_prompt` in data/text/post_training_rows.py writes it"""
    text: str
    ids: Sequence[int]
    reply: str | None = None
    """What follows the model's thought, if `text` does not show where that ends"""


class Reward:
    """Starts its process at the first use. Only one thread may score; any thread may call `close`."""

    def __init__(self, source: RewardSource, *, timeout_s: float = REWARD_TIMEOUT_S) -> None:
        self.source = source
        self._timeout_s = timeout_s
        self._process: subprocess.Popen[bytes] | None = None
        self._lock = threading.Lock()
        self._is_closed = False

    def start(self) -> None:
        """Load the function. Raises RewardError."""
        with self._lock:
            if self._process is not None or self._is_closed:
                return
            self._process = subprocess.Popen(
                **own_process(str(Path(__file__).with_name("worker.py"))),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                start_new_session=True,  # Ctrl+C is for the peer, which finishes its round
                creationflags=OWN_GROUP,
            )
        name = self.source.function
        path = self.source.path
        code = self.source.code.decode("latin-1")
        try:
            self._ask(
                max(self._timeout_s, REWARD_TIMEOUT_S),
                name=name,
                path=path and str(path),
                source=code,
            )
        except RewardRaised as error:
            raise self._failure("failed", error.why) from None

    def problem(self, record: dict[str, Any]) -> str:
        """Why this reward cannot use a row; empty if it can. A function from a file is not asked."""
        if self.source.path is not None:
            return ""
        if not record["answer"].strip():
            return "it has no answer"
        if self._references(record):
            return ""
        problem = reference_problem(self.source.function, record["answer"])
        return problem and f"its answer {record['answer'][:40]!r} {problem}"

    def score(self, completions: Sequence[Completion], *, step: int = 0, steps: int = 1) -> list[float | None]:
        """One reward per completion; None where the function does not apply. The run is at `step` of its `steps`.
        Raises RewardError."""
        if self.source.path is None:
            return [self._compare(one) for one in completions]
        self.start()
        return self._ask(self._timeout_s, arguments=_trl_arguments(completions, step, steps))

    def _references(self, record: dict[str, Any]) -> list[str]:
        """The usable answers of a row. A cell with a list of texts has several right ones."""
        name = self.source.function
        answers = [record["answer"]]
        with contextlib.suppress(ValueError, RecursionError):
            listed = json.loads(record["answer"]) if name in ("exact", "number") else None
            if listed and isinstance(listed, list) and all(isinstance(one, str) for one in listed):
                answers = listed + answers if name == "exact" else listed
        return [answer for answer in answers if not reference_problem(name, answer)]

    def _compare(self, completion: Completion) -> float | None:
        name = self.source.function
        answers = self._references(completion.record)
        if not answers:
            return None
        text = completion.text if completion.reply is None or name == "regex" else completion.reply
        self.start()
        try:
            timeout_s = min(self._timeout_s, COMPARISON_TIMEOUT_S)
            return self._ask(timeout_s, arguments={"completions": [text], "answers": answers})[0]
        except RewardError:
            if self._is_closed:
                raise
            return 0.0

    def close(self) -> None:
        """End the process and its children. A call of `score` that is waiting raises RewardError."""
        self._is_closed = True
        self._end_process()

    def _end_process(self) -> None:
        with self._lock:
            process = self._process
            self._process = None
        if process is None:
            return
        with contextlib.suppress(psutil.Error):
            for child in psutil.Process(process.pid).children(recursive=True):
                child.kill()
        with contextlib.suppress(OSError), process:  # closes its pipes, and waits
            process.kill()

    def _ask(self, timeout_s: float, **request: Any) -> list[float | None]:
        process = self._process
        reply = Future[bytes]()
        if process is None:
            raise self._failure("was stopped")
        line = json.dumps({**request, "timeout_s": timeout_s}).encode() + b"\n"
        # pipes have no timeouts on all platforms
        threading.Thread(target=_exchange, args=(process.stdin, process.stdout, line, reply), daemon=True).start()
        if not wait([reply], timeout_s).done:
            raise self._failure(f"did not return within {timeout_s:g} s")
        if not reply.result().endswith(b"\n"):
            raise self._failure("ended its process")
        found = json.loads(reply.result())
        if "error" in found:
            raise RewardRaised(f"the reward {self.source.name} failed", why=found["error"], do=_CORRECT_IT)
        return list(found["rewards"])

    def _failure(self, what: str, why: str = "") -> RewardError:
        self._end_process()
        return RewardError(f"the reward {self.source.name} {what}", why=why, do=_CORRECT_IT)


def _exchange(requests: IO[bytes], replies: IO[bytes], line: bytes, reply: Future[bytes]) -> None:
    try:
        requests.write(line)
        requests.flush()
        reply.set_result(replies.readline())
    except OSError, ValueError:
        reply.set_result(b"")


def _trl_arguments(completions: Sequence[Completion], step: int, steps: int) -> dict[str, Any]:
    """The keyword arguments that TRL's GRPOTrainer passes: lists of messages for rows with those, otherwise strings."""
    records = [one.record for one in completions]
    columns = dict.fromkeys(name for record in records for name in record["row"])
    return {
        **{name: [record["row"].get(name) for record in records] for name in columns},
        "prompts": [record["asked"] for record in records],
        "completions": [
            text if isinstance(record["asked"], str) else [{"role": "assistant", "content": text}]
            for record, text, *_ in completions
        ],
        "completion_ids": [list(one.ids) for one in completions],
        "trainer_state": {
            "global_step": step,
            "max_steps": steps,
            "epoch": step / steps,
            "num_train_epochs": 1,
            "log_history": [],
            "is_local_process_zero": True,
            "is_world_process_zero": True,
        },
    }
