"""The arithmetic of the throughput benchmark, with workers that report fixed times."""

from argparse import Namespace

from benches.throughput import compare

RUN = {
    "length": 256,
    "sequences": 1,
    "values": 10**8,
    "max_round_s": 60.0,
    "round_steps_alone": 100,
    "round_steps_of_three": 10,
}


class FixedWorker:
    def __init__(self, name, tokens, cpu_s, order):
        self._name, self._report, self._order, self._steps = name, {"count": tokens, "cpu_s": cpu_s}, order, 0
        self._report["peak_bytes"] = 2 * 10**9

    def ask(self, request):
        if request != "next":
            return RUN
        self._order.append(self._name)
        self._steps += 1
        return self._report if self._steps > compare.WARM_UP_STEPS else {**self._report, "cpu_s": 1000.0}


def test_systems_alternate_and_rounds_are_charged_as_often_as_they_are_due():
    order = []
    peers, rivals = {"peer": FixedWorker("peer", 240, 2.0, order)}, {"packed": FixedWorker("trl", 200, 4.0, order)}
    rounds = {"peer": {"alone": 30.0, "of_three": 100.0}}
    peer, trl = compare._time_steps(peers, rivals, {}, rounds, Namespace(steps=3, base=None, max_memory=None))
    assert order == ["peer", "trl"] * (compare.WARM_UP_STEPS + 3)
    # alone, the clock opens a round of 3 s after 30 steps; among three, tokens open one of 10 s after 10 steps
    assert (peer["steps"], peer["alone"], peer["of_three"], trl["steps"]) == (120.0, 114.3, 80.0, 50.0)
    text = compare.table(
        {
            "steps": [{"weights": "all", "text": "chats", **row} for row in (peer, trl)],
            "rounds": [
                {"weights": "all", "system": "peer", **rounds["peer"]},
                {"weights": "all", "system": "older", "alone": 40.0, "of_three": 200.0},
            ],
        }
    )
    assert "| all | chats | TRL packed | 50 (2.40) | 50 (2.29) | 50 (1.60) | 2 GB |" in text
    assert "| all | peer | 30 | 100 |" in text and "| all | older | 40 (0.75) | 200 (0.50) |" in text
