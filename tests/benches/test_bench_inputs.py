"""`bench.py inputs` at its smallest, without real peers."""

import bench
import pytest
from benches import inputs

from swarm.data.text.chat_template import PLAIN
from tests.unit.post_training.support import save_model, write_rows


@pytest.mark.nightly
def test_each_case_has_a_baseline(tmp_path):
    model = save_model(tmp_path / "model", positions=256)
    (model / "chat_template.jinja").write_text(PLAIN)
    data = write_rows(tmp_path / "rows.jsonl", [{"question": "What is 1 + 1?", "answer": "It is 2."}])
    words = ["inputs", str(data), "--quick", "--chat-model", str(model), "--cases", "chats", "sampling"]
    result = inputs.measure(bench.make_parser().parse_args(words))
    assert [figure["unit"] for figure in result["figures"]] == ["s", "s", "ms", "ms", "ms"]
    assert all(figure["ours"] > 0 and figure["baseline"] > 0 for figure in result["figures"])
    assert "| 200 chats |" in inputs.table(result)
