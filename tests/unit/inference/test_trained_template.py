"""A model that was trained on plain prompts and completions is asked without its chat template."""

import json
from dataclasses import replace

import pytest

from swarm.cli import export
from swarm.data.text.completion_template import completion_template
from swarm.data.text.tokenizer import load_tokenizer
from swarm.inference.conversation import chat_prompt_ids
from swarm.inference.generation import text_to_ids
from swarm.inference.opened_model import open_model
from swarm.inference.serving.prompts import PromptEncoder
from swarm.inference.serving.schemas import ChatRequest
from tests.unit.data.chat_support import CHATML, letter_tokenizer
from tests.unit.export.chat_models import chat_home

CHAT = [{"role": role, "content": text} for role, text in (("user", "A?"), ("assistant", "a"), ("user", "B?"))]


def rendered(messages, template=CHATML, **options):
    return letter_tokenizer(template).apply_chat_template(
        messages, add_generation_prompt=True, tokenize=False, **options
    )


def home_of(folder, *more_rows):
    rows = [*({"prompt": f"After {number}?", "completion": "a"} for number in range(9)), *more_rows]
    (file := folder / "own.jsonl").write_text("\n".join(map(json.dumps, rows)))
    return chat_home(folder, source={"files": [str(file)]})


def test_chat_serve_and_the_export_ask_the_plain_prompt(tmp_path):
    home, out = home_of(tmp_path), tmp_path / "out"
    assert export.main([str(out), "--home", str(home)]) == 0
    for path in (home, out):
        with open_model(path, device="cpu", say=print) as target:
            encode, trained = PromptEncoder(target, 128).encode, text_to_ids(target.tokenizer, "B?")
            assert chat_prompt_ids(target, CHAT) == encode(ChatRequest(messages=CHAT)) == trained
            ids = encode(ChatRequest(messages=CHAT, chat_template_kwargs={"use_chat_template": True}))
            assert target.tokenizer.decode(ids) == rendered(CHAT)
    further = replace(target.run, tokenizer=str(out), tokenizer_digest="")
    assert load_tokenizer(further).chat_template == CHATML, "a run from the export trains chats as chats"


@pytest.mark.parametrize("is_rendered", [False, True])
def test_a_row_with_the_chat_template_keeps_it(tmp_path, is_rendered):
    row = {"prompt": rendered(CHAT), "completion": "b"} if is_rendered else {"messages": CHAT[:2]}
    with open_model(home_of(tmp_path, row), device="cpu", say=print) as target:
        assert target.tokenizer.chat_template == CHATML


@pytest.mark.parametrize("original", [CHATML, f"\n{CHATML}a\n  ", f"{CHATML}a\n"])
def test_a_system_message_and_the_original_template_are_kept(original):
    template = completion_template(original, start=False)
    assert rendered([{"role": "system", "content": "S"}, *CHAT], template) == "S\n\nB?"
    assert rendered(CHAT, template, use_chat_template=True) == rendered(CHAT, original)
