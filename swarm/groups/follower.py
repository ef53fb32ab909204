"""The process of a member: it waits for the owner's letters, and starts an ordinary peer for each run.

It never imports torch. While it waits, it holds the home folder and answers `swarm status`, `pause`, `limits` and
`stop`. During a run the peer does that, and this process only watches the letters and the limits.
"""

import asyncio
import contextlib
import dataclasses
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from swarm.config import PeerConfig
from swarm.errors import ConfigError, HomeError, NotAdmitted
from swarm.events import TOLD_TO_STOP, Activity, Bus, Check, Event, Left, Warning
from swarm.groups.following import (
    GroupMembership,
    describe_consent,
    exceeded_limit,
    hub_cache_bytes,
    peer_environment,
    save_following,
)
from swarm.groups.letter_poller import LetterPoller
from swarm.groups.letters import Letter, write_card
from swarm.home.address_key import key_in, with_key
from swarm.home.control_socket import status_in_run
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.host import operations
from swarm.host.processes import OWN_GROUP
from swarm.host.program import LAUNCHD_VARIABLE
from swarm.network.access.invitation_word import decode_invitation
from swarm.network.nat.relay_choice import chosen_relay, relay_notice, store_relay
from swarm.network.transport.greeting import Mismatches
from swarm.network.wire.background_tasks import cancel_and_wait
from swarm.network.wire.keys import Keypair, friendly_name
from swarm.network.wire.relay_address import is_relayed, through_relay
from swarm.peer.options.mdns_choice import with_mdns_choice
from swarm.peer.options.peer_options import peer_process
from swarm.peer.process_shell import open_log_and_socket
from swarm.peer.steering import Steering
from swarm.peer.supervision import restart
from swarm.peer.supervision.peer_signals import Stop
from swarm.peer.supervision.peer_waits import finish_child
from swarm.ui.console import make_ui
from swarm.ui.status import activity_line

WORK_FOLDER = "following"
"""This folder in the home folder has the daemon's sockets, and is the peer's working directory"""
TICK_S, CHECK_LIMITS_S = 0.5, 2.0
FIRST_LETTER_S = 5.0
"""After a start, the stored letter is used only once the boards have had this long to replace it"""
JOIN_TIMEOUT_S = 120.0
RETRY_S, MAX_RETRY_S = 5.0, 1800.0
FINISH_S = 300.0
"""The time for the peer to end by itself after the owner has closed the run, not counting the ending while it
advances"""


def follow(config: PeerConfig, following: GroupMembership, *, once: bool = False) -> int:
    """Take part in the owner's runs until a stop is requested, and return the exit code. `once`: only in one run,
    and `following` is not stored. Only on the main thread. Raises SwarmError."""
    stop, bus = Stop(), Bus()
    stop.install()
    screen = make_ui("json" if config.ui == "json" else "plain", sys.stdout, verbose=config.verbose)
    with contextlib.closing(screen):
        bus.listen(screen)
        asyncio.run(GroupMember(with_mdns_choice(config), following, stop, bus.emit, once=once).run())
        if stop.asked:
            bus.emit(Left(TOLD_TO_STOP))
    return 0


class GroupMember:
    def __init__(
        self, config: PeerConfig, following: GroupMembership, stop: Stop, emit: Callable[[Event], None], *, once: bool
    ) -> None:
        self._config = config
        self._following = following
        self._stop = stop
        self._emit = emit
        self._once = once
        self._home = Path(config.home)
        self._activity = Activity("starting")
        self._problem = ""
        self._refusal = ""
        self._not_before = time.monotonic() + FIRST_LETTER_S
        self._failures = 0
        self._skipped = ""
        """This is like `GroupMembership.done`, but forgotten at a restart, after which the options may be different"""
        with Home.open(self._home) as home:
            keypair = Keypair(home.key_bytes())
            name = home.remembered_name(config.name) or friendly_name(keypair.peer_id)
            shutil.rmtree(self._home / WORK_FOLDER, ignore_errors=True)
            (self._home / WORK_FOLDER).mkdir(mode=0o700, exist_ok=True)
        store_relay(self._home, config.relay)
        self._relay = chosen_relay(self._home, config.relay or following.relay)
        card = write_card(keypair, following.ticket, name)
        self._poller = LetterPoller(keypair, card, following.boards, following.letter, self._on_letter)

    async def run(self) -> None:
        """Follow the owner, and take part in each announced run. Raises SwarmError; NotAdmitted if the owner refuses
        this member."""
        for topic, text in describe_consent(self._following.consent, self._config).items():
            self._emit(Check(topic, text, 0.0))
        if self._relay:
            self._emit(Check("relay", relay_notice(self._relay), 0.0))
        polling = self._poller.run_forever(
            self._home / WORK_FOLDER, Mismatches(Bus(self._emit)), use_mdns=self._config.mdns == "on", relay=self._relay
        )
        self._polling = asyncio.create_task(polling)
        try:
            while not self._stop.asked and (letter := await self._wait_for_run()) is not None:
                await self._take_part(letter)
                if self._once and _occasion(letter) in (self._following.done, self._skipped):
                    if self._problem:
                        raise ConfigError(self._problem)
                    return
        finally:
            await cancel_and_wait([self._polling])

    def _on_letter(self, letter: Letter) -> None:
        self._refusal = letter.refusal
        if _occasion(letter) != _occasion(self._following.letter):
            self._failures = 0
            self._problem = ""
            self._poller.problem = ""
        self._not_before = 0.0
        self._store(letter=None if letter.refusal else letter, boards=letter.boards or self._following.boards)

    def _store(self, **changes: Any) -> None:
        self._following = self._following.model_copy(update=changes)
        if not self._once:
            try:
                save_following(self._home, self._following)
            except HomeError as error:
                self._emit(Warning(f"the group's newest letter is not stored for the next start: {error.summary}"))

    async def _wait_for_run(self) -> Letter | None:
        """The letter for a run to take part in now; None after a stop request."""
        closing = contextlib.closing
        with Home.open(self._home) as home, contextlib.ExitStack() as stack:
            self._steering = stack.enter_context(closing(Steering(self._config, self._home)))
            self._steering.start()
            log = open_log_and_socket(stack, home, Bus(), self._handle_command)  # the peer shows the warnings
            while not self._stop.asked:
                if self._polling.done():
                    self._polling.result()
                if self._refusal:
                    log.write(f"error: {self._refusal}")
                    raise NotAdmitted("you are not a member of this group", why=self._refusal, do="ask its owner")
                letter = self._following.letter
                pause = self._steering.pause_reason()
                is_due = _run_of(letter) and _occasion(letter) not in (self._following.done, self._skipped)
                if is_due and not pause and time.monotonic() >= self._not_before:
                    self._activity = Activity("starting")
                    return letter
                activity = Activity("paused", pause) if pause else Activity("waiting", self._awaited())
                if activity != self._activity:
                    self._activity = activity
                    self._emit(activity)
                    log.show(activity)
                await asyncio.sleep(TICK_S)
        return None

    def _awaited(self) -> str:
        letter = self._following.letter
        if letter is not None and (not letter.invitation or _occasion(letter) == self._following.done):
            return "for the owner's next run; the last one is finished"
        if not self._poller.is_connected:
            return "for the owner's peer or its rendezvous peer to answer"
        if letter is None:
            return "for the owner's peer to admit you"
        return f"for the next run ({self._problem})" if self._problem else "for the owner's next run"

    async def _take_part(self, letter: Letter) -> None:
        run_id = letter.run_id
        code = None
        reason = await self._exceeded_limit(run_id)
        if not reason:
            self._emit(Check("group", f"joining {run_id}", 0.0))
            code, reason = await self._run_peer(letter)
        if reason or code in (restart.USAGE, NotAdmitted.exit_code):
            self._skipped = _occasion(letter)
            self._poller.problem = "the run exceeds a download or disk limit" if reason else self._failure_cause()
            self._problem = f"not taking part in {run_id}: {reason or 'see the error above, or in peer.log'}"
            self._emit(Warning(self._problem))
        elif code == restart.DONE:
            self._problem = ""
            self._store(done=_occasion(letter))
        elif not (self._stop.asked or self._is_superseded(run_id)):
            delay_s = min(RETRY_S * 2 ** min(self._failures, 20), MAX_RETRY_S)
            self._failures, self._not_before = self._failures + 1, time.monotonic() + delay_s
            self._problem = f"the peer for {run_id} has ended, and is started again after {delay_s:.0f} s"
            self._emit(Warning(self._problem))

    async def _run_peer(self, letter: Letter) -> tuple[int, str]:
        """Returns the peer's exit code, and the limit for which it was stopped, if any."""
        run_id, reason = letter.run_id, ""
        hub_baseline = await asyncio.to_thread(hub_cache_bytes) - self._following.hub_bytes.get(run_id, 0)
        peer = self._stop.child = self._start_peer(letter)
        checked_at = time.monotonic()
        ending = operations.StallTimer(FINISH_S)
        try:
            while peer.poll() is None and not (self._stop.asked or reason):
                now = time.monotonic()
                if _run_of(self._following.letter):
                    ending = operations.StallTimer(FINISH_S)
                newest = self._following.letter
                is_closed = newest is not None and newest.run_id == run_id and not newest.invitation
                may_finish = is_closed and RunStore.of(self._home, run_id).config.exists()  # it has joined
                if self._is_superseded(run_id) and (
                    not may_finish or ending.has_stalled(await self._ending_progress())
                ):
                    break
                if now - checked_at > CHECK_LIMITS_S:
                    hub_bytes = {run_id: max(0, await asyncio.to_thread(hub_cache_bytes) - hub_baseline)}
                    if hub_bytes != self._following.hub_bytes:
                        self._store(hub_bytes=hub_bytes)
                    reason, checked_at = await self._exceeded_limit(run_id), time.monotonic()
                await asyncio.sleep(TICK_S)
            code = peer.poll()
        finally:
            await asyncio.to_thread(finish_child, peer, self._home)
        if code == restart.STOPPED_BY_USER:
            self._stop.asked = True
        return peer.returncode, reason

    async def _ending_progress(self) -> int | None:
        """A count that changes while the peer scores or exchanges the result. None while it is still in the run."""
        status = await asyncio.to_thread(status_in_run, self._home, None)
        return status.get("advances") if status.get("has_left") else None

    def _start_peer(self, letter: Letter) -> subprocess.Popen[bytes]:
        invitation = decode_invitation(letter.invitation)
        config = self._config
        # the member has agreed to at most one relay, whichever one the letter names
        direct = [maddr for maddr in invitation.maddrs if not is_relayed(maddr)]
        relayed = [
            with_key(through_relay(one.rpartition("/")[2], self._relay), key_in([one]))
            for one in invitation.maddrs
            if is_relayed(one)
        ]
        config = dataclasses.replace(
            config,
            initial_peers=direct + relayed if self._relay else direct,
            ticket=invitation.ticket or None,
            run_id=letter.run_id,
            restart=False,
            relay=None,
            wait_for_owner="no" if config.wait_for_owner == "no" else "yes",
            join_timeout_s=max(config.join_timeout_s, JOIN_TIMEOUT_S),
        )
        environment = peer_environment(os.environ, self._following.consent)
        environment |= {restart.PARENT_VARIABLE: str(os.getpid()), restart.FOLLOWING_VARIABLE: "1"}
        environment.pop(LAUNCHD_VARIABLE, None)  # it would hide the exit code
        return subprocess.Popen(
            **peer_process(config, environment),
            stdin=subprocess.DEVNULL,
            cwd=self._home / WORK_FOLDER,  # a model's name must not match one of the user's folders
            start_new_session=True,  # so that Ctrl+C reaches the peer once, through this process
            creationflags=OWN_GROUP,
        )

    def _failure_cause(self) -> str:
        if self._config.data is None:
            return "their peer could not start, and has no text of its own (--data); see their peer.log"
        return "their peer could not start; see their peer.log"

    def _is_superseded(self, run_id: str) -> bool:
        return _run_of(self._following.letter) != run_id

    async def _exceeded_limit(self, run_id: str) -> str:
        consent = self._following.consent
        hub_bytes = self._following.hub_bytes.get(run_id, 0)
        return await asyncio.to_thread(exceeded_limit, self._home, run_id, consent, hub_bytes=hub_bytes)

    def _handle_command(self, request: dict[str, Any]) -> dict[str, Any]:
        """Execute a command of the user, on any thread, and return the status. Raises SwarmError."""
        self._steering.execute(request, finish=self._stop.ask)
        activity = self._activity
        consent = describe_consent(self._following.consent, self._steering.config)
        return {
            "activity": {"state": activity.state, "text": activity.text},
            "pid": os.getpid(),
            "lines": [activity_line(activity), *(f"{topic}: {text}" for topic, text in consent.items())],
            "pause": self._steering.pause_reason(),
            "limits": self._steering.limits(),
        }


def _run_of(letter: Letter | None) -> str:
    """The id of the run that a letter invites to; empty if there is none."""
    return letter.run_id if letter is not None and letter.invitation else ""


def _occasion(letter: Letter | None) -> str:
    """The owner may resume a complete run to fetch its result, so each start of its peer counts as a new occasion."""
    return f"{letter.run_id} {letter.start}" if letter is not None else ""
