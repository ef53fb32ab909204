"""`swarm.start` and `swarm.join` with real peers."""

import os
import signal
import subprocess
import sys
import time

import psutil
import pytest
import torch
from transformers import AutoModelForCausalLM

import swarm
from swarm.checkpoint.scores.scorecard import Scorecard
from swarm.errors import NobodyAnswers
from swarm.events import Left, Round
from swarm.home.control_socket import NotRunning
from swarm.peer.options.peer_options import EXAMPLE_PEER
from tests.unit.inference.support import adapted

ROWS = [{"prompt": f"{number}?", "completion": f"It is {number + 1}."} for number in range(400)]
LOCAL = {"listen": "/ip4/127.0.0.1/tcp/0", "threads": 1, "device": "cpu"}
WAIT_S = 200


def handlers():
    return [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)]


def start(folder, **options):
    if not (folder / "model").exists():
        adapted(folder / "model")
    return swarm.start(folder / "model", ROWS, lora=True, home=folder / "me", **LOCAL, **options)


@pytest.mark.slow
@pytest.mark.usefixtures("warm_python")
def test_a_run_is_trained_to_its_end_and_used(tmp_path, capsys):
    before = handlers()
    with start(tmp_path, epochs=1, report_to="tensorboard") as peer:
        assert peer.line.startswith("swarm join --initial-peers /ip4/127.0.0.1/") and peer.wait(WAIT_S)
    assert not peer.is_running and isinstance(list(peer.events())[-1], Left)
    assert "tokens [" in capsys.readouterr().err, "the progress bar"
    assert list(peer.home.glob(f"runs/{peer.run_id}/tensorboard/events.*"))
    tokens = peer.tokenizer()("1?", return_tensors="pt")
    base, exported = map(AutoModelForCausalLM.from_pretrained, (tmp_path / "model", peer.export(tmp_path / "out")))
    logits = peer.model()(**tokens).logits
    assert torch.equal(logits, exported(**tokens).logits) and not torch.allclose(logits, base(**tokens).logits)
    assert torch.allclose(logits, peer.model(adapter=True)(**tokens).logits, atol=1e-4)
    assert handlers() == before
    assert peer.status()["activity"]["state"] == "complete"
    complete = peer.status()["complete"]
    is_degenerated = bool(Scorecard(**complete["result"]).degeneration)  # the answers of so small a model may be
    assert complete["next_steps"]["anyway" if is_degenerated else "export it"].startswith("swarm export ")
    with pytest.raises(NotRunning, match="has ended"):
        peer.pause()


@pytest.mark.nightly
@pytest.mark.usefixtures("warm_python")
def test_a_friend_joins_a_private_run_and_a_pause_survives_the_handle(tmp_path):
    options = {"epochs": 1000, "private": True, "share_text": True, "progress": False}
    with start(tmp_path, **options) as peer:
        with swarm.join(peer.line, home=tmp_path / "friend", progress=False, **LOCAL) as friend:
            assert any(isinstance(event, Round) and event.contributors == 2 for event in friend.events(WAIT_S))
            assert not peer.wait(0.1) and friend.run_id == peer.run_id
            assert (friend.export(tmp_path / "adapter", adapter=True) / "adapter_config.json").is_file()
        peer.pause()
        assert peer.status()["activity"]["state"] == "paused"
    with start(tmp_path, **options) as again:
        assert again.run_id == peer.run_id and again.status()["activity"]["state"] == "paused"
        again.resume()
        assert any(isinstance(event, Round) for event in again.events(WAIT_S))


@pytest.mark.nightly
@pytest.mark.usefixtures("warm_python")
def test_an_error_of_the_peer_is_raised_with_its_class(tmp_path):
    with pytest.raises(NobodyAnswers) as caught:
        swarm.join(f"/ip4/127.0.0.1/tcp/1{EXAMPLE_PEER}", home=tmp_path, join_timeout_s=2, progress=False, **LOCAL)
    assert caught.value.do


@pytest.mark.nightly
def test_the_peer_finishes_when_its_program_is_killed(tmp_path):
    program = (
        f"import swarm, time; peer = swarm.start(home={str(tmp_path)!r}, **{LOCAL}); "
        "print(peer.status()['pid'], flush=True); time.sleep(600)"
    )
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE) as host:
        child = psutil.Process(int(host.stdout.readline()))
        os.kill(host.pid, signal.SIGKILL)
    deadline = time.monotonic() + WAIT_S
    while child.is_running() and child.status() != psutil.STATUS_ZOMBIE:
        assert time.monotonic() < deadline
        time.sleep(0.1)
    assert list(tmp_path.glob("runs/*/checkpoints/*")), "it left cleanly"


@pytest.mark.nightly
@pytest.mark.usefixtures("warm_python")
def test_a_new_model_is_made_from_rows(tmp_path):
    rows = [{"text": f"Line {number} of a text that is easy to learn. " * 5} for number in range(300)]
    with swarm.start("new", rows, size=150_000, epochs=3, home=tmp_path, progress=False, **LOCAL) as peer:
        assert peer.wait(WAIT_S)
    tokens = peer.tokenizer()(rows[0]["text"], return_tensors="pt").input_ids
    assert tokens.numel() < len(rows[0]["text"]) / 2, "the tokenizer knows the words"
    assert peer.model()(tokens, labels=tokens).loss < 3
