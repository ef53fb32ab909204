"""A swarm of which no peer holds all is evaluated and writes, and both are what its exported model does."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from swarm.cli import chat, evaluate, export
from swarm.evaluation.held_out_evaluation import held_out_report
from swarm.inference.local_model import LocalModel
from swarm.pipeline import inference_client
from tests.swarm.support import GPTJ, InProcessPeer, peers_in_process, wait_until, write_run
from tests.unit.inference.support import greedy_text

pytestmark = pytest.mark.slow

PATIENCE_S = 200.0
"""longer than chain.FORGET_S: on a busy machine a peer may be given up and keep what it did for that long"""
PROMPT = "17. The quick"
STAGES = ["0:2", "1:3", "2:4"]


def stage_trainer(peer: InProcessPeer) -> Any:
    return peer.participant.trainer


def calm(peers: list[InProcessPeer]) -> None:
    """No more text is drawn; peers still serve, and all that they have learned goes into rounds: from then on what they
    train with is what is exported."""
    for peer in peers:
        peer.participant.network.run(stage_trainer(peer).stop_origin(deadline_s=PATIENCE_S))

    def settled() -> bool:
        return all(
            stage_trainer(peer).serving.compute.in_flight == 0
            and peer.participant.averager is not None
            and not any(peer.participant.averager.pending())
            for peer in peers
        )

    wait_until(settled, timeout_s=PATIENCE_S, what="the last rounds")
    wait_until(
        lambda: len({(f, *tip) for peer in peers for f, tip in tips_of(peer).items()}) == 4,
        timeout_s=PATIENCE_S,
        what="equal versions",
    )


def text_of(peers: list[InProcessPeer]) -> list[str]:
    return ["--data", *peers[0].participant.run.named_sources()["data"].files]


def tips_of(peer: InProcessPeer) -> dict[int, tuple[int, str]]:
    assert peer.participant.averager is not None
    return {state.fragment: (state.version, state.digest) for state in peer.participant.averager.states()}


def swarm(make: Any, folder: Path, stages: list[str], *, bits: int) -> list[InProcessPeer]:
    """After some training together."""
    run = write_run(
        folder,
        fragments=4,
        model={"config": {**GPTJ, "n_layer": 4}},
        pipeline={"activation_bits": bits},
        averaging={"bits": 32, "tokens_per_round": 1_000, "max_round_s": 2.0},
    )
    peers: list[InProcessPeer] = []
    for number, stage in enumerate(stages):
        start: dict[str, object] = {"initial_peers": peers[0].maddrs} if peers else {"new_swarm": True, "run": str(run)}
        peers.append(make(folder / str(number), fragments=stage, **start))
        peers[-1].join()
        peers[-1].participant.start()
    wait_until(
        lambda: peers[0].participant.swarm_tokens() > 3_000,
        timeout_s=PATIENCE_S,
        what="3,000 tokens in rounds",
    )
    return peers


def asked(capsys: pytest.CaptureFixture[str], script: Any, *arguments: str) -> dict[str, Any]:
    code = script.main([*arguments, "--json"])
    out, err = capsys.readouterr()
    assert code == 0, err
    found = json.loads(out)
    assert isinstance(found, dict)
    return found


@pytest.fixture(scope="module")
def exact(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[InProcessPeer]]:
    with peers_in_process() as make:
        peers = swarm(make, tmp_path_factory.mktemp("exact"), STAGES, bits=32)
        calm(peers)
        yield peers


@pytest.fixture(scope="module")
def exported(exact: list[InProcessPeer], tmp_path_factory: pytest.TempPathFactory) -> Path:
    out = tmp_path_factory.mktemp("export") / "model"
    assert export.main([str(out), "--initial-peers", *exact[0].maddrs]) == 0
    return out


@pytest.mark.nightly
def test_live_swarm_and_export_have_the_same_loss(
    exact: list[InProcessPeer], exported: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    model, tokenizer = export.reload(exported)
    run = exact[0].participant.run
    wanted = held_out_report(run, LocalModel(model), tokenizer, vocabulary=257, sequences=40)["nats_per_token"]
    assert wanted < 5.0, "it has learnt something"
    found = asked(capsys, evaluate, *text_of(exact), "--initial-peers", *exact[1].maddrs, "--sequences", "40")
    assert found["nats_per_token"] == pytest.approx(wanted, abs=1e-4)
    assert found["nats_per_byte"] == found["nats_per_token"], "a token is a byte here"
    assert (found["run_id"], found["sequences"], found["tokens"]) == (run.run_id, 40, 31 * 40)
    assert evaluate.main(["--initial-peers", *exact[1].maddrs]) == 2, "its peers would read files that nobody named"
    assert "which of yours it may read" in capsys.readouterr().err


@pytest.mark.nightly
def test_live_swarm_and_export_generate_the_same_text(
    exact: list[InProcessPeer], exported: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    model, tokenizer = export.reload(exported)
    wanted = greedy_text(model, tokenizer, PROMPT, max_new_tokens=16)
    how = ["--initial-peers", *exact[2].maddrs, "--temperature", "0", "--max-tokens", "16"]
    found = asked(capsys, chat, "--prompt", PROMPT, *how)
    assert (found["text"], found["tokens"]) == (wanted, 16) and len(wanted) > 4


def test_seed_determines_the_generated_text(exact: list[InProcessPeer], capsys: pytest.CaptureFixture[str]) -> None:
    how = ["--initial-peers", *exact[2].maddrs, "--max-tokens", "12", "--top-k", "20"]
    drawn = [asked(capsys, chat, "--prompt", PROMPT, *how, "--seed", seed)["text"] for seed in ("1", "1", "2")]
    assert drawn[0] == drawn[1] != drawn[2]


@pytest.mark.nightly
def test_generation_may_exceed_the_training_length(
    exact: list[InProcessPeer], capsys: pytest.CaptureFixture[str]
) -> None:
    how = ["--initial-peers", *exact[0].maddrs, "--temperature", "0", "--max-tokens", "40"]
    code = chat.main(["--prompt", "", *how])
    out, err = capsys.readouterr()
    assert code == 0 and "40 tokens in" in err, "a training sequence has 32, and an empty prompt is a beginning, too"
    assert len(out) > 20 and not re.search(r"[\x00-\x09\x0b-\x1f\x7f-\x9f]", out)


def test_inference_leaves_no_state_on_peers(exact: list[InProcessPeer]) -> None:
    for peer in exact:
        serving = stage_trainer(peer).serving
        wait_until(lambda serving=serving: not serving.chain._entries, timeout_s=10, what="answers")  # type: ignore[misc]
        assert serving.compute.in_flight == 0
        assert peer.participant.averager is not None and not any(peer.participant.averager.pending())


def test_chat_and_evaluate_report_a_fragment_without_holder(
    exact: list[InProcessPeer], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The last test of this swarm: its end is gone."""
    monkeypatch.setattr(inference_client, "MISSING_HOLDER_S", 0.5)
    exact[2].close()
    for script, more in ((evaluate, text_of(exact)), (chat, ["--prompt", PROMPT])):
        code = script.main([*more, "--initial-peers", *exact[0].maddrs])
        out, err = capsys.readouterr()
        assert code == 1 and "no peer holds fragment 3" in err and "why:" in err and "do:" in err
        assert out == "" and "Traceback" not in err


@pytest.mark.nightly
def test_eight_bit_inference_during_training_is_close(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with peers_in_process() as make:
        peers = swarm(make, tmp_path, ["0:2", "2:4"], bits=8)
        busy = asked(capsys, evaluate, *text_of(peers), "--initial-peers", *peers[0].maddrs, "--sequences", "16")
        tokens = peers[0].participant.swarm_tokens()
        wait_until(lambda: peers[0].participant.swarm_tokens() > tokens, timeout_s=PATIENCE_S, what="training goes on")
        calm(peers)
        out = tmp_path / "model"
        assert export.main([str(out), "--initial-peers", *peers[0].maddrs]) == 0
        capsys.readouterr()
        found = asked(capsys, evaluate, *text_of(peers), "--initial-peers", *peers[0].maddrs, "--sequences", "16")
        model, tokenizer = export.reload(out)
        run = peers[0].participant.run
        wanted = held_out_report(run, LocalModel(model), tokenizer, vocabulary=257, sequences=16)["nats_per_token"]
        assert found["nats_per_token"] == pytest.approx(wanted, rel=0.005)
        assert wanted - 0.1 < busy["nats_per_token"] < 5.5, "it was asked before the end"


@pytest.mark.parametrize("arguments", [["--sequences", "0"], ["--sequences", "x"]])
def test_invalid_options_are_usage_errors(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    for script, more in [(evaluate, arguments), (chat, ["--top-k", "0"]), (chat, ["--temperature", "-1"])]:
        with pytest.raises(SystemExit) as caught:
            script.main([*more, "--initial-peers", "/ip4/127.0.0.1/tcp/1"])
        assert caught.value.code == 2 and "usage:" in capsys.readouterr().err
