"""A peer of swarm with replaced parts, for `bench.py pipeline`: stage_peer.py FLAGS -- FLAGS OF swarm.peer

It changes the duration of computing (emulated.py) and optionally the path of microbatches (hub.py). It also prints
these events, with the monotonic time `at`:

    {"event": "done", "number": N, "path": [[peer, start, end], ...]}     one of its own; these peers' gradients count
    {"event": "committed", "origin": P, "number": N, "start": A, "end": B}     it has added up its gradients of one
    {"event": "rerouted", "failed": P, "noticed_at": T, "asked": P}     another peer was asked, and has answered
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from collections.abc import Hashable
from typing import Any

from benches.systems.emulated import Calibrated, Emulated, Padded, Times
from benches.systems.hub import Hub
from benches.systems.hub import serve as serve_hub
from swarm import peer
from swarm.errors import NetworkError, PeerRefused
from swarm.pipeline import transport
from swarm.pipeline.gradients import MicrobatchGradients
from swarm.pipeline.messages import Hop, MicrobatchAnswer, MicrobatchRequest, Verdict
from swarm.pipeline.microbatch_handler import MicrobatchHandler
from swarm.pipeline.origin import Origin
from swarm.pipeline.routing import StagePeer
from swarm.train.holding.plan.memory_planner import MemoryPlanner
from swarm.train.loop import serving


def tell(event: str, **values: Any) -> None:
    """Uses a single unbuffered write, so that lines do not interleave and none is lost on a kill."""
    line = json.dumps({"event": event, "at": round(time.monotonic(), 4), **values})
    os.write(sys.stdout.fileno(), line.encode() + b"\n")


class ToldOrigin(Origin):
    def _verdicts(self, number: int, answer: MicrobatchAnswer) -> dict[str, list[Verdict]]:
        path = [[hop.peer_id, hop.start, hop.end] for hop in answer.path]
        tell("done", number=number, path=path, credit=self.in_flight_limit.current)
        return super()._verdicts(number, answer)


class ToldChain(MicrobatchHandler):
    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._failures: dict[Hashable, tuple[str, float]] = {}
        self._ask = self.downstream.call_peer
        self.downstream.call_peer = self._ask_and_tell  # type: ignore[method-assign]

    async def _ask_and_tell(
        self, holder: StagePeer, request: MicrobatchRequest, body: bytes, path: list[Hop]
    ) -> tuple[MicrobatchAnswer, bytes]:
        key = request.key
        try:
            answer = await self._ask(holder, request, body, path)
        except PeerRefused:
            raise
        except NetworkError:
            self._failures.setdefault(key, (holder.peer_id, time.monotonic()))
            raise
        if key in self._failures:
            failed, noticed_at = self._failures.pop(key)
            tell("rerouted", failed=failed, noticed_at=round(noticed_at, 4), asked=holder.peer_id)
        return answer


class ToldGradients(MicrobatchGradients):
    def accumulate(self, key: Hashable) -> None:
        fragments = sorted(self._pending[key].gradients)
        super().accumulate(key)
        if isinstance(key, tuple) and len(key) == 3:  # the chain's; the hub's need no books
            tell("committed", origin=key[0], number=key[1], start=fragments[0], end=fragments[-1] + 1)


def told(compute: type[Any], times: Times) -> type[Any]:
    """A compute class of that kind and speed that reports its commits."""

    class Told(compute):
        def __init__(self, stage: Any, fragments: Any, parameters: Any, **options: Any) -> None:
            super().__init__(stage, fragments, parameters, **options)
            self.gradients = ToldGradients(fragments)

    Told.times = times
    return Told


def parser() -> argparse.ArgumentParser:
    made = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    made.add_argument("--forward-s", type=float, required=True, metavar="S", help="of a microbatch, a fragment")
    made.add_argument("--backward-s", type=float, required=True, metavar="S")
    made.add_argument("--emulate", action="store_true", help="compute nothing; else compute, and sleep for the rest")
    made.add_argument("--hub", type=int, nargs="+", metavar="W", help="hub and spoke, so many microbatches under way")
    made.add_argument("--each-s", type=float, default=10.0, metavar="S", help="of each of these")
    made.add_argument("--in-flight", type=int, nargs=2, metavar="N", help="whole microbatches, and further inputs")
    return made


def install(options: argparse.Namespace) -> None:
    """Install the replaced parts."""
    times = Times(options.forward_s, options.backward_s)
    parts: Any = serving
    parts.StageCompute = told(Emulated if options.emulate else Padded, times)
    parts.MicrobatchHandler, parts.Origin = ToldChain, ToldOrigin
    if options.emulate:
        parts.WorkQueue = Calibrated
    if options.in_flight:
        planner: Any = MemoryPlanner
        planner.max_in_flight = lambda *_: options.in_flight[0]
        planner.overflow = lambda *_: options.in_flight[1]
    if options.hub:
        Hub.in_flight, Hub.each_s = options.hub, options.each_s
        Hub.on_done = staticmethod(  # type: ignore[method-assign, assignment]
            lambda number, in_flight: tell("done", number=number, path=[], credit=in_flight)
        )
        parts.Origin = Hub
        transport.register_handlers = serve_hub


def main(arguments: list[str]) -> int:
    split = arguments.index("--")
    install(parser().parse_args(arguments[:split]))
    return peer.main(arguments[split + 1 :])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
