"""Joins a swarm: connect to the initial peers, ask them for the run, and check its config.

The DHT is asked only if no initial peer names a run: any member may write there, and a peer in the join command was
chosen by a person. Joining never starts a run. If none is found by the deadline, the error lists each address with its
own reason, because the reasons usually differ.
"""

import asyncio
import logging
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from typing import Annotated, Any

from pydantic import Field

from swarm.config import RunConfig, canonical_json, run_from_json
from swarm.config.packing import pack_config, unpack_config
from swarm.errors import ConfigError, JoinError, NetworkError, NobodyAnswers, NotAdmitted
from swarm.network.access.membership import NO_KEY, NOT_ADMITTED, REMOVED
from swarm.network.nat.forwarded_links import FORWARDING_FAILED
from swarm.network.transport.direct_streams import WRONG_PROTOCOL
from swarm.network.transport.endpoint import BACKOFF, SAME_IDENTITY, Endpoint
from swarm.network.transport.greeting import MUST_UPDATE, must_update
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire.call_rates import CallRate
from swarm.network.wire.maddr import is_forwarded, peer_id_of
from swarm.network.wire.records import PeerIdText, Strict, parse
lazy from swarm.network.discovery.dht import Dht

MAX_SKEW_S = 3.0
RETRY_S = 1.0
FIRST_TRY_S, LONGEST_TRY_S = 5.0, 120.0
"""The limits on the timeout for an address, whatever the deadline is"""
SOONEST_S, OTHERS_S = 1.0, 2.0
"""After the first answer, the other addresses get as much time again as that took, but at least and at most this much.
Some peers of an address book are always gone, and a peer that restarts would wait for them. Less time would not do: the
peers that have answered vote on whether this machine's clock is right, and a single one may be the one that is off"""
RUN_S = 5.0
"""The timeout for an initial peer to name its run"""
RUN_REQUESTS = CallRate(1.0, burst=20)
MAX_RUNS = 8
MAX_TRUSTED = 16
"""Peers that one newcomer trusts"""
RUN_ID = re.compile("[a-z0-9][a-z0-9-]{0,39}-[0-9a-f]{12}")
RUNS_KEY = "swarm/runs"
CONFIG_TTL_S = 360.0
CONFIG_COPIES = 5
"""The peers with the lowest ids, this many, keep a run's config in the DHT; the others only check that it is there"""
HAS_NO_RUN = "it answers, but not as a peer of a run; it is probably a rendezvous peer"

log = logging.getLogger(__name__)


async def connect(endpoint: Endpoint, maddrs: list[str], *, deadline_s: float) -> list[str]:
    """Link to every address that answers; returns their peer ids. Tries until one does or the deadline passes.
    Addresses that are added to `maddrs` meanwhile are tried too.

    Raises JoinError: nobody answered (with a reason for each address), a clock off by more than `MAX_SKEW_S`, or a
    second process with the same identity.
    """
    loop = asyncio.get_running_loop()
    began = loop.time()
    deadline = loop.time() + deadline_s
    reasons: dict[str, str] = {}
    while True:
        targets: defaultdict[str, list[str]] = defaultdict(list)
        for maddr in maddrs:
            targets[peer_id_of(maddr)].append(maddr)
        limit_s = min(max(deadline - loop.time(), FIRST_TRY_S), LONGEST_TRY_S)
        results = await _try_each(endpoint, targets, limit_s=limit_s)
        answered = [peer_id for peer_id, result in results.items() if isinstance(result, Link)]
        for peer_id, result in results.items():
            # after a failure libp2p waits before it dials again, and "dial backoff" would hide the reason of that
            for maddr in targets[peer_id]:
                if not isinstance(result, Link) and BACKOFF not in (reason := _reason_for(maddr, result)):
                    reasons[maddr] = reason
        if any(SAME_IDENTITY in reason for reason in reasons.values()):
            raise JoinError(
                "another peer with this identity is in the swarm",
                why="the home folder was copied, and its key with it; libp2p cannot tell the two apart",
                do="stop the other one, or start this one with its own --home",
            )
        refused = [text.partition(f"{NOT_ADMITTED}: ")[2] for text in reasons.values() if NOT_ADMITTED in text]
        if refused and not answered:
            raise not_admitted(next((reason for reason in refused if REMOVED in reason), refused[0]))
        if answered:
            check_clock([endpoint.skews_s[peer_id] for peer_id in answered if peer_id in endpoint.skews_s])
            return answered
        outdated = {peer_id_of(maddr): reason for maddr, reason in reasons.items() if MUST_UPDATE in reason}
        if outdated and (outdated.keys() == targets.keys() or loop.time() + RETRY_S > deadline):
            raise must_update(outdated.values())
        has_no_run = len(reasons) == len(set(maddrs)) and set(reasons.values()) == {HAS_NO_RUN}
        if has_no_run and loop.time() > began + FIRST_TRY_S:  # a peer that is just starting answers the same
            raise NobodyAnswers(
                "the peer at this address is in no run",
                why=HAS_NO_RUN,
                do="join with the whole line that a peer of the run prints, or start a run through it: "
                "swarm start MODEL DATA --rendezvous ADDRESS",
            )
        if loop.time() + RETRY_S > deadline:
            lines = [f"{maddr}: {reasons.get(maddr, 'no answer')}" for maddr in dict.fromkeys(maddrs)]
            do = (
                "ask the person who sent you the line to start their peer, then repeat this command. If it is "
                "running, it may have moved: ask for a fresh join command. To start your own swarm, use --new-swarm"
            )
            if any("peer id mismatch" in reason for reason in reasons.values()):
                do = (
                    "ask for a fresh join command. Another peer now listens at this address, as when a peer is started "
                    "with another home folder"
                )
            raise NobodyAnswers(
                f"none of the {len(targets)} initial peers answered within {deadline_s:.0f} s",
                why="\n        ".join(lines),
                do=do,
            )
        await asyncio.sleep(RETRY_S)


async def try_once(endpoint: Endpoint, maddrs: list[str], *, named: Sequence[str] = ()) -> list[str]:
    """Connect as `connect` does, for a peer that can continue alone: the result is empty if none answers.

    A refusal usually comes from a peer that is in another run by now. So it is an error only if this peer was removed,
    or if it comes from one of the addresses that the user has `named`."""
    try:
        return await connect(endpoint, maddrs, deadline_s=0.0)
    except NobodyAnswers:
        return []
    except NotAdmitted:
        if endpoint.membership.removed_by:
            raise
    try:
        return await connect(endpoint, list(named), deadline_s=0.0) if named else []
    except NobodyAnswers:
        return []


def not_admitted(reason: str) -> NotAdmitted:
    do = "ask its owner" if REMOVED in reason else "ask its owner for an invitation, and use the whole line"
    if NO_KEY in reason:
        do = "ask for the join command that a peer of the run prints now, and use the whole address"
    return NotAdmitted("you may not take part in this run", why=reason, do=do)


async def _try_each(endpoint: Endpoint, targets: dict[str, list[str]], *, limit_s: float) -> dict[str, Link | str]:
    """Dial all at the same time. Returns peer id -> link, or the reason of the failure."""
    loop = asyncio.get_running_loop()
    tasks = {
        asyncio.create_task(endpoint.link_to(peer_id, maddrs=maddrs)): peer_id for peer_id, maddrs in targets.items()
    }
    results: dict[str, Link | str] = {peer_id: f"no answer within {limit_s:.0f} s" for peer_id in targets}
    began = loop.time()
    waiting = set(tasks)
    end = began + limit_s
    while waiting and loop.time() < end:
        done, waiting = await asyncio.wait(
            waiting, timeout=max(end - loop.time(), 0), return_when=asyncio.FIRST_COMPLETED
        )
        for task in done:
            error = task.exception()
            results[tasks[task]] = task.result() if error is None else str(error) or type(error).__name__
            if error is None:
                took_s = loop.time() - began
                end = min(end, loop.time() + min(max(took_s, SOONEST_S), OTHERS_S))
    for task in waiting:
        task.cancel()
    return results


def _reason_for(maddr: str, text: str) -> str:
    """The line of an error that is about this address, else its last line."""
    lines = [line.strip().removeprefix("why:").strip() for line in text.splitlines() if line.strip()] or ["no answer"]
    lines = [line for line in lines if line.startswith(FORWARDING_FAILED) == is_forwarded(maddr)] or lines
    address = maddr.partition("/p2p/")[0]
    reason = ([line for line in lines if f"[{address}]" in line] or lines)[-1]
    return HAS_NO_RUN if WRONG_PROTOCOL in reason and not is_forwarded(maddr) else reason[:300]


def check_clock(skews_s: Collection[float], *, is_last: bool = False) -> None:
    """Raise JoinError if this machine's clock is off, by most of the other peers' clocks, if these agree. A single peer
    may be wrong itself. It counts only if `is_last`: no further peer can be asked."""
    off = sorted(skew for skew in skews_s if abs(skew) > MAX_SKEW_S)
    if not off:
        return
    skew = off[len(off) // 2]
    agreeing = sum(abs(other - skew) <= MAX_SKEW_S for other in off)
    this_clock = f"this machine's clock is {abs(skew):.0f} s {'behind' if skew > 0 else 'ahead of'}"
    allowed = f"DHT records have expiry times, so at most {MAX_SKEW_S:.0f} s are allowed"
    do = "turn on network time: `timedatectl set-ntp true` on Linux, date settings elsewhere"
    if agreeing > 1 and 2 * agreeing > len(skews_s):
        raise JoinError(f"{this_clock} the swarm's", why=allowed, do=do)
    if is_last and len(skews_s) == 1:
        raise JoinError(
            f"{this_clock} the other peer's",
            why=f"one of the two is wrong; {allowed}",
            do=f"{do}. If this one is right, the other person has to do so",
        )
    log.warning("the clocks of %d of %d peers are wrong, or this machine's is", len(off), len(skews_s))


def serve_run(endpoint: Endpoint, run: RunConfig, trusted: Sequence[str] = ()) -> None:
    """Serve the run config to newcomers, with the peers that this one trusted when it joined."""

    async def on_run(link: Link, header: dict[str, Any], body: bytes) -> Answer:
        return {"run_id": run.run_id, "config": canonical_json(run).decode(), "trusted": list(trusted)}, b""

    endpoint.register_handler("run", on_run, rate=RUN_REQUESTS)


async def publish_run(dht: Dht, run: RunConfig, peers: list[str], my_peer_id: str) -> None:
    """Store the run's config in the DHT, so that newcomers find it. `peers`: those that this one knows.

    Only the first neighborhood of the record tree does this, which in a small swarm is everybody. All its peers check
    the copies, and a few store one. If there is none, all store one, because strangers with low ids could store none.
    """
    tree = dht.peer_records(run.run_id)
    if not tree.is_first_below(0):
        return
    key = f"{run.run_id}/config"
    text = pack_config(canonical_json(run))
    copies = [(key, text, await dht.entries(key)), (RUNS_KEY, run.run_id, await dht.entries(RUNS_KEY))]
    keepers = [{peer_id for peer_id, kept in stored.items() if kept == payload} for _, payload, stored in copies]
    chosen = tree.depth > 0 or my_peer_id in sorted([my_peer_id, *peers])[:CONFIG_COPIES]
    enough = all(sum(peer_id < my_peer_id for peer_id in kept) >= 2 * CONFIG_COPIES for kept in keepers)
    if (chosen and not enough) or not all(keepers):
        for name, payload, _ in copies:
            await dht.publish(name, payload, ttl_s=CONFIG_TTL_S)


async def find_run(
    endpoint: Endpoint, dht: Dht, initial_peers: Collection[str], *, run_id: str | None, deadline_s: float
) -> RunConfig:
    """The config of this swarm's run, checked against the hash in the run id. `initial_peers`: ids of those that have
    answered. Raises JoinError."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + deadline_s
    problems: list[ConfigError] = []
    while True:
        found = await _runs_of_peers(endpoint, initial_peers, run_id, problems)
        found = found or await _runs_in_dht(dht, run_id, problems)
        if len(found) > 1:
            raise JoinError(
                f"there are {len(found)} runs on this network",
                why=", ".join(sorted(found)),
                do="choose one with --run-id",
            )
        if found:
            return next(iter(found.values()))
        if loop.time() + RETRY_S > deadline:
            break
        await asyncio.sleep(RETRY_S)
        await dht.rejoin()
    check_clock(endpoint.skews_s.values(), is_last=True)  # with a wrong one, all records in the DHT look expired
    if problems:
        why = str(problems[-1])
        raise JoinError("the run config of this swarm cannot be used", why=why, do="join through another peer")
    raise JoinError(
        f"found no run {run_id + ' ' if run_id else ''}within {deadline_s:.0f} s",
        why="the initial peers answered, but no run is announced in their DHT",
        do="check --run-id, or ask whether the run has ended. To start one, use --new-swarm",
    )


class _Trusted(Strict):
    peer_ids: Annotated[list[PeerIdText], Field(max_length=MAX_TRUSTED)]


async def trusted_by(endpoint: Endpoint, peers: Collection[str]) -> list[str]:
    """The peers that these peers trusted when they joined, the longest known first."""

    async def ask(peer_id: str) -> list[str]:
        answer, _ = await endpoint.call(peer_id, "run", deadline_s=RUN_S)
        return parse(_Trusted, {"peer_ids": answer.get("trusted")}).peer_ids

    answers = await asyncio.gather(*map(ask, peers), return_exceptions=True)
    return list(dict.fromkeys(one for answer in answers if not isinstance(answer, BaseException) for one in answer))


async def is_in_run(endpoint: Endpoint, peers: Collection[str], run_id: str) -> bool:
    """Whether one of these peers is in that run."""
    return bool(await _runs_of_peers(endpoint, peers, run_id, []))


async def _runs_of_peers(
    endpoint: Endpoint, peers: Collection[str], run_id: str | None, problems: list[ConfigError]
) -> dict[str, RunConfig]:
    """The runs that these peers are in, by their ids; only `run_id` if it is given. Adds to `problems` what is wrong
    with the others' configs."""

    async def ask(peer_id: str) -> dict[str, Any]:
        answer, _ = await endpoint.call(peer_id, "run", deadline_s=RUN_S)
        return answer

    runs = {}
    for answer in await asyncio.gather(*map(ask, peers), return_exceptions=True):
        if isinstance(answer, NetworkError):
            log.info("an initial peer names no run: %s", answer)
            continue
        if isinstance(answer, BaseException):
            raise answer
        name = answer.get("run_id")
        text = answer.get("config")
        if isinstance(name, str) and isinstance(text, str) and RUN_ID.fullmatch(name) and run_id in (None, name):
            try:
                runs[name] = run_from_json(text.encode(), run_id=name)
            except ConfigError as error:
                problems.append(error)
    return runs


async def _runs_in_dht(dht: Dht, run_id: str | None, problems: list[ConfigError]) -> dict[str, RunConfig]:
    """The same, from the DHT. A stranger may store runs there that have no config or no valid id."""
    stored = {} if run_id else await dht.entries(RUNS_KEY)
    names = Counter(name for name in stored.values() if RUN_ID.fullmatch(name))
    runs = {}
    for name in [run_id] if run_id else [name for name, _ in names.most_common(MAX_RUNS)]:
        for text in (await dht.entries(f"{name}/config")).values():
            try:
                runs[name] = run_from_json(unpack_config(text), run_id=name)
                break
            except ConfigError as error:
                problems.append(error)
    return runs
