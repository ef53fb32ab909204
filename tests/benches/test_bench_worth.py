import json
import math
from types import SimpleNamespace

import bench
import pytest
import torch
from benches import kept
from benches.worth.bench import tokens_alone
from benches.worth.corpus import Corpus, write_architecture

from tests.method_example import installed_example


def test_tokens_are_interpolated_but_never_extrapolated():
    curve = [(100, 4.0), (400, 3.0)]
    assert tokens_alone(curve, 3.5) == pytest.approx(200)
    assert tokens_alone(curve, 2.9) is None
    assert tokens_alone(curve, 4.1) is None


def test_one_process_and_a_simulated_swarm_learn_from_random_weights(tmp_path):
    text = tmp_path / "text.txt"
    text.write_text("".join(f"Line {number} of a text that is easy to learn. " for number in range(2000)))
    out = tmp_path / "worth.json"
    options = ["--quick", "--width=32", "--alone=8192:0.004:128", "--simulated=2", f"--out={out}"]
    assert bench.main(["worth", str(text), str(text), *options]) == 0
    result = json.loads(out.read_text())["result"]
    assert result["alone"][0][1] < math.log(1024) / 2
    assert result["swarms"]["2 simulated"]["loss"] < math.log(1024) / 2


@pytest.mark.parametrize("method", ["fine-tune", "diloco", "sync", "long-run", "bold"])
def test_each_method_learns_in_the_simulation(tmp_path, method):
    text = tmp_path / "text.txt"
    text.write_text("".join(f"Line {number} of a text that is easy to learn. " for number in range(2000)))
    out = tmp_path / "worth.json"
    options = ["--quick", "--width=32", "--layers=1", "--simulated=2", f"--method={method}", "--line=1/10/50ms"]
    with installed_example():
        assert bench.main(["worth", str(text), str(text), *options, "--set=learning_rate=0.01", f"--out={out}"]) == 0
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
