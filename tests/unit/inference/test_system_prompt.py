"""A run's system prompt is the default in chat, and in every program that uses the export's template."""

import json

import pytest
from transformers import AutoTokenizer

from swarm.cli import chat, export
from swarm.data.text.chat_template import ChatTemplate
from swarm.inference.local_model import LocalModel
from swarm.inference.opened_model import open_model
from swarm.inference.system_prompt import with_default_system
from tests.unit.data.chat_support import CHATML, letter_tokenizer
from tests.unit.export.chat_models import chat_home

PROMPT, CHAT = 'Say "hi" {{ 100% }}\n\\ Zo\u00eb', [{"role": "user", "content": "Hello"}]
NO_SYSTEM = "{% if messages[0].role == 'system' %}{{ raise_exception('no system role') }}{% endif %}" + CHATML


@pytest.mark.parametrize("template", [CHATML, "\n" + CHATML, "  {% if true %}a{% endif %}" + CHATML, NO_SYSTEM])
def test_the_exported_template_gives_the_tokens_of_the_training(template):
    original = letter_tokenizer(template)
    exported = with_default_system(original, PROMPT)
    for system, given in ((PROMPT, []), ("Other", [{"role": "system", "content": "Other"}])):
        trained = ChatTemplate(original).question_ids([{"role": "system", "content": system}, *CHAT])
        assert exported.apply_chat_template(given + CHAT, add_generation_prompt=True)["input_ids"] == trained
        assert ChatTemplate(exported).question_ids([{"role": "system", "content": system}, *CHAT]) == trained


def test_chat_and_the_export_use_that_of_the_run(tmp_path, monkeypatch):
    dated = letter_tokenizer(CHATML + "{{ strftime_now('%Y') }}")
    home = chat_home(tmp_path, source={"system_prompt": "Count"}, tokenizer=dated)
    seen, next_logits = [], LocalModel.next_logits
    monkeypatch.setattr(LocalModel, "next_logits", lambda self, ids, prefix: seen.append(ids) or next_logits(self, ids))
    assert export.main([str(tmp_path / "out"), "--home", str(home)]) == 0
    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "out")
    text = tokenizer.apply_chat_template(CHAT, tokenize=False)
    assert text == "<|start|>system: Count<|end|><|start|>user: Hello<|end|>2025", "with the date of the training"
    for target, words, system in ((home, [], "Count"), (tmp_path / "out", ["--system", "Rhyme"], "Rhyme")):
        assert chat.main([str(target), "--prompt", "Hi", "--max-tokens", "1", "--device", "cpu", *words]) == 0
        assert tokenizer.decode(seen[-1]).startswith(f"<|start|>system: {system}<|end|><|start|>user: Hi")


@pytest.mark.slow_repeats
@pytest.mark.parametrize(("last", "expected"), [("Count", "Count"), ("Rhyme", "")])
def test_a_system_message_that_all_chats_share_is_the_default(tmp_path, last, expected):
    rows = [
        {"system": one, "question": f"After {at}?", "answer": "a"} for at, one in enumerate(["Count"] * 20 + [last])
    ]
    (file := tmp_path / "own.jsonl").write_text("\n".join(map(json.dumps, rows)))
    home = chat_home(tmp_path, source={"files": [str(file)]})
    with open_model(home, device="cpu", say=print) as opened:
        assert opened.prompt_format.system_prompt == expected
    assert export.main([str(tmp_path / "out"), "--home", str(home)]) == 0
    text = AutoTokenizer.from_pretrained(tmp_path / "out").apply_chat_template(CHAT, tokenize=False)
    assert ("system: Count" in text) == bool(expected)
