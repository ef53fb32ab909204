import json
import math
from types import SimpleNamespace

import bench
import pytest
import torch
from benches import kept
from benches.worth import causes
from benches.worth.bench import table, tokens_alone
from benches.worth.corpus import Corpus, write_architecture

from tests.plugins import installed_plugins


def test_tokens_are_interpolated_but_never_extrapolated():
    curve = [(100, 4.0), (400, 3.0)]
    assert tokens_alone(curve, 3.5) == pytest.approx(200)
    assert tokens_alone(curve, 2.9) is None
    assert tokens_alone(curve, 4.1) is None


@pytest.mark.nightly
def test_one_process_and_a_simulated_swarm_learn_from_random_weights(tmp_path):
    text = tmp_path / "text.txt"
    text.write_text("".join(f"Line {number} of a text that is easy to learn. " for number in range(2000)))
    out = tmp_path / "worth.json"
    options = ["--quick", "--width=32", "--alone=8192:0.004:128", "--simulated=2", "--data-parallel", "1e-9", "0.004"]
    assert bench.main(["worth", str(text), str(text), *options, f"--out={out}"]) == 0
    result = json.loads(out.read_text())["result"]
    (alone,), swarm, parallel = result["alone"], result["swarms"]["2 simulated"], result["data_parallel"]["2 simulated"]
    assert max(alone["loss"], swarm["loss"], parallel["loss"]) < math.log(1024) / 2
    assert (parallel["rate"], parallel["step_tokens"]) == (0.004, 2 * swarm["step_tokens"])
    assert 0 <= parallel["tokens"] - sum(swarm["tokens"]) < 8192 / 20


def test_the_clock_compares_the_slowest_peer_with_the_loop_that_was_timed_beside_it():
    alone = [{"tokens": 10**6, "step_tokens": 1, "loss": 4.0}, {"tokens": 2 * 10**6, "step_tokens": 2, "loss": 3.0}]
    swarm = {"loss": 3.5, "tokens": [600_000, 500_000], "loop_token_s": [[1, 100e-6], [2, 200e-6]]}
    swarm["own_s"] = [{"passes": 70.0}, {"passes": 60.0, "validation": 20.0}]
    printed = table({"alone": alone, "swarms": {"2 real": swarm}, "data_parallel": {}})
    assert "| validation | 20.0 | 40.0 |\n| the whole peer | 80.0 | 160.0 |" in printed
    assert printed.endswith("worth by the clock: 2.50")


def test_each_second_of_a_peer_has_one_cause(monkeypatch):
    clocks = SimpleNamespace(cpu=0.0, wall=0.0)

    def spend(cpu_s, idle_s=0.0):
        clocks.cpu += cpu_s
        clocks.wall += cpu_s + idle_s

    fake = SimpleNamespace(
        thread_time=lambda: clocks.cpu, process_time=lambda: clocks.cpu, monotonic=lambda: clocks.wall
    )
    monkeypatch.setattr(causes, "time", fake)
    monkeypatch.setattr(causes.psutil, "Process", lambda: SimpleNamespace(threads=list, children=lambda recursive: []))
    spend(100)
    counted = causes.Causes()
    rounds = counted.timed("rounds", spend)
    counted.timed("passes", lambda: (spend(5, idle_s=50), rounds(2)))()
    counted.waiting(rounds)(1, 4)
    spend(6)
    assert counted.seconds() == {"other": 6, "passes": 5, "waits": 4, "rounds": 3, "daemon": 0}


@pytest.mark.nightly
@pytest.mark.parametrize("method", ["fine-tune", "sync", "bold", "sparseloco"])
def test_other_methods_learn_in_the_simulation(tmp_path, method):
    text = tmp_path / "text.txt"
    text.write_text("".join(f"Line {number} of a text that is easy to learn. " for number in range(2000)))
    out = tmp_path / "worth.json"
    options = ["--quick", "--width=32", "--layers=1", "--simulated=2", f"--method={method}", "--line=1/10/50ms"]
    options += ["--set", "codec=topk" if method == "sparseloco" else "learning_rate=0.01"]
    with installed_plugins():
        assert bench.main(["worth", str(text), str(text), *options, f"--out={out}"]) == 0
    assert json.loads(out.read_text())["result"]["swarms"]["2 simulated"]["loss"] < math.log(1024) / 2


def test_a_result_of_other_code_is_not_reused(tmp_path, monkeypatch):
    monkeypatch.setattr(kept, "SOURCES", [tmp_path])
    monkeypatch.setattr(kept, "source_digest", kept.source_digest.__wrapped__)
    (tmp_path / "method.py").write_text("momentum = 0.9")
    cache = kept.Kept(tmp_path)
    cache.keep("run", {"loss": 3})
    assert cache.figures("run") == {"loss": 3}
    (tmp_path / "method.py").write_text("momentum = 0.8")
    assert cache.figures("run") is None


def test_no_scored_row_crosses_a_document(tmp_path):
    text = tmp_path / "text.txt"
    text.write_text(" ".join(map(str, range(5000))))
    write_architecture(tmp_path / "model", text, width=32, layers=1)
    corpus = Corpus(text, text, tmp_path / "model", is_pretrained=False)

    class CountsSeparators(torch.nn.Module):
        def forward(self, rows, labels):
            return SimpleNamespace(loss=(rows == 0).sum())

    assert (corpus.train_rows == 0).any()
    assert corpus.loss_of(CountsSeparators()) == 0
