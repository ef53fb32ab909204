"""The benchmark of shared text at its smallest."""

import json

import pytest

from tests.lab import lab_support as support
from tests.lab.test_benches import END_S, LIMIT_S, start

pytestmark = [*support.needs_a_lab, pytest.mark.timeout(400)]


def test_a_third_peer_gets_all_text_after_the_starter_has_left_and_refuses_wrong_chunks(folder):
    process = start(folder, "shared-text", "--quick")
    try:
        _, errors = process.communicate(timeout=LIMIT_S)
    finally:
        process.terminate()
        process.wait(END_S)
    assert process.returncode == 0, errors
    _, friend, third = json.loads((folder / "out.json").read_text())["result"]["rows"]
    assert friend["right_chunks"] == third["right_chunks"] == third["chunks"] > 30
    assert third["refused_peers"] == 1
