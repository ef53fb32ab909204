"""Paces the steps of a peer in `benches.club.days`, and logs them and its starts.

A peer replaces its process when its hours end, so only this file reaches all of its processes. It imports nothing of
swarm, and changes each module when the peer itself imports it.
"""

import importlib.abc
import importlib.machinery
import json
import os
import signal
import sys
import time

LOG = os.environ["CLUB_LOG"]
END = float(os.environ["CLUB_END"])
"""The steps are paced so that the run would be complete at this time."""
UNTIL = float(os.environ["CLUB_UNTIL"])
"""The peer is stopped after so many tokens. `--until-tokens` would train on until the next round."""
STOP_S = 5.0


def log(kind, **fields):
    with open(LOG, "a") as file:
        print(json.dumps({"kind": kind, "pid": os.getpid(), **fields}), file=file)


def time_method(cls, name, kind):
    method = getattr(cls, name)

    def timed(*arguments, **options):
        began = time.time()
        try:
            return method(*arguments, **options)
        finally:
            log(kind, began=began, ended=time.time())

    setattr(cls, name, timed)


def pace_steps(module):
    on_step = module.Participant.on_step
    trained = []

    def paced(participant, loss, tokens):
        began = time.time()
        on_step(participant, loss, tokens)
        averager = participant.averager
        left = averager.total_tokens() - averager.swarm_tokens() - max(averager.pending())
        time.sleep(max(0.0, END - began) * tokens / max(left, 4 * tokens))
        log("step", began=began, ended=time.time(), tokens=tokens)
        trained.append(tokens)
        if sum(trained) >= UNTIL:
            os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(STOP_S)

    module.Participant.on_step = paced
    time_method(module.Participant, "start", "start")


def time_takeover(module):
    time_method(module.Arrival, "fetch_model", "takeover")
    time_method(module.Arrival, "relieve", "takeover")


def time_imports(module):
    time_method(module, "load_libraries", "imports")


CHANGES = {
    "swarm.peer.model_participant": pace_steps,
    "swarm.peer.hours.arrival": time_takeover,
    "swarm.peer.supervision.restart": time_imports,
}


class ChangingFinder(importlib.abc.MetaPathFinder):
    def find_spec(self, name, path, target=None):
        if name not in CHANGES:
            return None
        spec = importlib.machinery.PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def execute_and_change(module):
            execute(module)
            CHANGES[name](module)

        spec.loader.exec_module = execute_and_change
        return spec


sys.meta_path.insert(0, ChangingFinder())
