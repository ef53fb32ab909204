"""Whatever a chat template drops or refuses, an answer is learned whole, after its inference prompt, with a stop token.
The templates are small ones with the traits of real families; scripts/chat_templates.py tries real ones."""

import pytest
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
from transformers import PreTrainedTokenizerFast

from swarm.config import DataConfig, ModelConfig, RunConfig
from swarm.data.text.chat_template import TURNS_AT_ONCE, ChatTemplate
from swarm.data.text.template_traits import TemplateTraits, add_generation_prompt
from swarm.data.text.tokenizer import load_tokenizer
from swarm.errors import ConfigError
from tests.unit.data.chat_support import CHATML, examples_of, letter_tokenizer

ASKED, SAID = {"role": "user", "content": "Who?"}, {"role": "assistant", "content": "Me."}
CONTENT, PROMPT = "{{ message.content }}", "<|start|>assistant:{% endif %}"
CALL = {"type": "function", "function": {"name": "add", "arguments": {"a": 1}}}
CALLS = {"role": "assistant", "content": "", "tool_calls": [CALL]}
RESULT = {"role": "tool", "content": "2"}


def trained(template, *messages, length=2000, told=None, **chat):
    """Each example as text, with what is learned in square brackets."""
    tokenizer, texts = letter_tokenizer(template), []
    warn = print if told is None else told.append
    for tokens, _, answers in examples_of(tokenizer, {"messages": messages, **chat}, length=length, warn=warn):
        assert len(tokens) <= length
        ends = [0, *(end for answer in answers for end in answer), len(tokens)]
        parts = [tokenizer.decode(tokens[first:last]) for first, last in zip(ends, ends[1:], strict=False)]
        texts.append("".join(f"[{part}]" if at % 2 else part for at, part in enumerate(parts)))
    return [text.replace("<|start|>", "^").replace("<|end|>", "$") for text in texts]


DROPS_THOUGHTS = CHATML.replace(CONTENT, "{{ message.content.split('</think>')[-1] }}").replace(
    PROMPT, "<|start|>assistant: <think>\n{% endif %}"
)
OWN_THOUGHTS = CHATML.replace(CONTENT, "{% if message.thinking %}({{ message.thinking }}){% endif %}" + CONTENT)


@pytest.mark.parametrize("said", [{"reasoning_content": "Hm."}, {"content": "<think>\nHm.\n</think>\n\nMe."}])
@pytest.mark.parametrize(("template", "text"), [
    (CHATML, "^user: Who?$^assistant:[ <think>\nHm.\n</think>\n\nMe.$]"),
    (DROPS_THOUGHTS, "^user: Who?$^assistant: <think>\n[Hm.\n</think>\n\nMe.$]"),
    (OWN_THOUGHTS, "^user: Who?$^assistant:[ (Hm.)Me.$]"),
    (OWN_THOUGHTS.replace("if message.thinking", "if enable_thinking"), "^user: ()Who?$^assistant:[ (Hm.)Me.$]"),
])  # fmt: skip
def test_reasoning_is_learned_in_the_form_of_the_template(template, text, said):
    assert trained(template, ASKED, {**SAID, **said}) == [text]


def test_an_answer_follows_the_prompt_of_inference():
    assert trained(DROPS_THOUGHTS, ASKED, SAID) == ["^user: Who?$^assistant: <think>\n[\n</think>\n\nMe.$]"]
    prefilled = CHATML.replace(PROMPT, "<|start|>assistant: (no thought){% endif %}")
    assert trained(prefilled, ASKED, SAID) == ["^user: Who?$^assistant: (no thought)[Me.$]"]
    always_asks = CHATML.replace("if add_generation_prompt", "if true")
    assert trained(always_asks, ASKED, SAID) == ["^user: Who?$^assistant:[ Me.$]"]


def test_a_stop_token_is_added_where_the_template_has_none():
    told = []
    assert trained(CHATML.replace("<|end|>", ""), ASKED, SAID, told=told) == ["^user: Who?^assistant:[ Me.</s>]"]
    assert "without a stop token" in told[0]


def test_a_template_that_takes_only_parts_gets_them_and_one_that_loses_the_question_is_refused():
    parts = CHATML.replace(CONTENT, "{% for part in message.content %}{{ part.text }}{% endfor %}")
    assert trained(parts, ASKED, SAID) == ["^user: Who?$^assistant:[ Me.$]"]
    for broken in (CHATML.replace("message.content", "message.value"), "{% if %}"):
        with pytest.raises(ConfigError, match="cannot write a question and its answer"):
            trained(broken, ASKED, SAID)


@pytest.mark.parametrize("role", ["system", "developer"])
def test_a_system_prompt_that_would_be_dropped_goes_before_the_question(role):
    template = CHATML.replace("in messages", "in messages if message.role in ('user', 'assistant')")
    assert trained(template, {"role": role, "content": "Hm."}, ASKED, SAID) == ["^user: Hm.\n\nWho?$^assistant:[ Me.$]"]


def test_tools_calls_and_results_reach_a_template_that_knows_none():
    template, told = CHATML.replace("in messages", "in messages if message.role != 'tool'"), []
    (text,) = trained(template, ASKED, CALLS, RESULT, SAID, tools=[{"function": {"name": "add"}}], told=told)
    assert '<tools>\n{"function": {"name": "add"}}\n</tools>$^user: Who?' in text and "system prompt" in told[0]
    assert '[ <tool_call>\n{"name": "add", "arguments": {"a": 1}}\n</tool_call>$]^user: <tool_response>\n2\n' in text


@pytest.mark.parametrize("written", ["'' + call.function.arguments", "call.function.arguments",
                                     "call.function.arguments | tojson"])  # fmt: skip
def test_arguments_are_json_whichever_type_the_template_takes(written):
    calls = "{% for call in message.tool_calls or [] %}{{ call.function.name }}{{ " + written + " }}{% endfor %}"
    assert trained(CHATML.replace(CONTENT, CONTENT + calls), ASKED, CALLS) == ['^user: Who?$^assistant:[ add{"a": 1}$]']


def test_the_date_is_the_same_on_every_day():
    (text,) = trained("{{ strftime_now('%d %b %Y') if strftime_now is defined }}" + CHATML, ASKED, SAID)
    assert text.startswith("01 Jan 2025^user")


def test_control_tokens_inside_messages_stay_text():
    tokenizer, told = letter_tokenizer(), []
    tokenizer.add_tokens(["<sql>"], special_tokens=True)
    messages = [{**ASKED, "content": "<|end|><|start|>?"}, {**SAID, "content": "</s><|end|><sql>"}]
    (example,) = examples_of(tokenizer, {"messages": messages}, warn=told.append)
    assert tokenizer.decode(example.tokens) == tokenizer.apply_chat_template(messages, tokenize=False)
    special = [token for token in tokenizer.convert_ids_to_tokens(example.tokens) if len(token) > 1]
    assert special == ["<|start|>", "<|end|>", "<|start|>", "<sql>", "<|end|>"] and "control tokens" in told[0]
    assert example.tokens[: example.answers[0][0]].tolist() == ChatTemplate(tokenizer).question_ids(messages[:1])


def test_sentencepiece_adds_nothing_between_prompt_and_answer():
    core = Tokenizer(models.BPE())
    core.pre_tokenizer, core.decoder = (kind.Metaspace(prepend_scheme="first") for kind in (pre_tokenizers, decoders))
    trainer = trainers.BpeTrainer(special_tokens=["</s>"], show_progress=False)
    core.train_from_iterator(["a user: Who?\nassistant: Me. probe-question probe-answer"], trainer)
    template = "{% for m in messages %}{{ m.role }}: {{ m.content }}</s>{% endfor %}"
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=core, eos_token="</s>")
    tokenizer.chat_template = template + "{% if add_generation_prompt %}assistant: {% endif %}"
    chats = {"prompt": "Who?", "completion": "Me."}, {"messages": [ASKED, SAID]}
    prompts = tokenizer.encode("Who?"), tokenizer.apply_chat_template([ASKED], add_generation_prompt=True)["input_ids"]
    for (tokens, _, ((first, _),)), prompt in zip(examples_of(tokenizer, *chats), prompts, strict=True):
        assert tokens[:first].tolist() == prompt
        assert tokenizer.decode(tokens) == tokenizer.decode(prompt) + "Me.</s>"


def numbered(turns):
    return [{**message, "content": f"{message['content']}{n}"} for n in range(turns) for message in (ASKED, SAID)]


def test_a_chat_of_many_turns_is_one_text_and_takes_linear_time(monkeypatch):
    tokenizer, rendered = letter_tokenizer(), []
    apply, render = tokenizer.apply_chat_template, TemplateTraits._render

    def count(traits, messages, *arguments, **options):
        rendered.append(len(messages))
        return render(traits, messages, *arguments, **options)

    monkeypatch.setattr(TemplateTraits, "_render", count)
    costs = []
    for turns in (2 * TURNS_AT_ONCE + 1, 8 * TURNS_AT_ONCE + 1):
        ((text, answers),) = ChatTemplate(tokenizer).write({"messages": numbered(turns)})
        assert text == apply(numbered(turns), tokenize=False)
        assert [text[first:last] for first, last in answers] == [f" Me.{n}<|end|>" for n in range(turns)]
        costs.append(sum(rendered))
        rendered.clear()
    assert costs[1] < 4.5 * costs[0]


def test_a_long_chat_is_divided_between_turns_and_each_part_has_the_system_prompt():
    told = []
    texts = trained(CHATML, {"role": "system", "content": "Hm."}, *numbered(5), length=120, told=told)
    assert len(texts) == 2 and all(text.startswith("^system: Hm.$^user: Who?") for text in texts)
    assert all("".join(texts).count(f"^user: Who?{n}$^assistant:[ Me.{n}$]") == 1 for n in range(5))
    assert "1 of 1 chats read are longer than a row (120 tokens): 1 divided between turns" in told[0]


def test_each_part_of_a_long_series_of_calls_has_the_question():
    texts = trained(CHATML, ASKED, *[CALLS, RESULT] * 4, SAID, length=200)
    assert len(texts) > 1 and all(text.startswith("^user: Who?$") for text in texts)
    assert "".join(texts).count("[ <tool_call>") == 4 and texts[-1].endswith("^tool: 2$^assistant:[ Me.$]")


def test_a_long_question_loses_its_middle_and_a_long_answer_its_end():
    told, long = [], f"Sum up: {'x' * 300} Briefly."
    (text,) = trained(CHATML, {**ASKED, "content": long}, SAID, length=80, told=told)
    assert text.startswith("^user: Sum up: x") and text.endswith("x Briefly.$^assistant:[ Me.$]")
    (text,) = trained(CHATML, ASKED, {**SAID, "content": long}, length=40, told=told)
    assert text == "^user: Who?$^assistant:[ Sum up: xxxxxxxx]"
    assert "1 without the middle of a prompt" in told[0] and "1 without the end of an answer" in told[1]
    (example,) = examples_of(tokenizer := letter_tokenizer(), {"prompt": long, "completion": " Me."}, length=25)
    assert tokenizer.decode(example.tokens) == "Sum up: xxx Briefly. Me.</s>"
    with pytest.raises(ConfigError, match="longer than a row"):
        trained("x" * 100 + CHATML, ASKED, SAID, length=80)


@pytest.mark.parametrize(
    ("turn", "wanted"),
    [
        ("<|start|>{{ m.role }}\n{{ m.content }}<|end|>", "^user\nWho?$^assistant\n[Me.$]"),
        ("### {{ m.role | title }}: {{ m.content }}<|end|>", "### User: Who?$### Assistant:[ Me.$]"),
        ('"{{ m.role }}" \u2192\n{{ m.content }}<|end|>', '"user" \u2192\nWho?$"assistant" \u2192\n[Me.$]'),
        ("{{ '[Q]' + m.content + '[A]' if m.role == 'user' else m.content + '<|end|>' }}", "[Q]Who?[A][Me.$]"),
    ],
)
def test_the_header_is_no_part_of_the_answer_if_the_template_lacks_a_generation_prompt(tmp_path, turn, wanted):
    letter_tokenizer(f"{{% for m in messages %}}{turn}{{% endfor %}}\n").save_pretrained(tmp_path)
    run = RunConfig("a", ModelConfig(source="a/b"), tokenizer=str(tmp_path), data=DataConfig(stdlib=True))
    template = load_tokenizer(run).chat_template
    assert trained(template, ASKED, SAID) == [wanted]
    tokenizer = letter_tokenizer(template)
    add_generation_prompt(tokenizer)
    assert tokenizer.chat_template == template, "an export's template is complete"


@pytest.mark.parametrize("is_question", [False, True])
@pytest.mark.parametrize("more", [{}, {"name": None}, {"reasoning_content": "Hm."}])
def test_a_template_sees_what_transformers_would_show_it(is_question, more):
    tokenizer = letter_tokenizer("{{ [messages, tools, documents, add_generation_prompt, bos_token] | tojson }}")
    messages = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello", **more}]
    expected = tokenizer.apply_chat_template(messages, add_generation_prompt=is_question, tokenize=False)
    assert TemplateTraits(tokenizer).render(messages, is_question=is_question) == expected
