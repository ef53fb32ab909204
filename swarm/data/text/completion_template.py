"""The chat template of a model that was trained on plain prompts and completions.

Such a model has seen neither roles nor earlier turns, so the template writes the last question as it is, after any
system message. The original template stays inside it, for further training and for the option `use_chat_template`."""

_BEFORE = (
    "{% if not use_chat_template %}{{ start }}{% set last = namespace(text='') %}{% for message in messages %}"
    "{% if message.role == 'system' %}{{ message.content + '\\n\\n' }}"
    "{% elif message.role == 'assistant' %}{% set last.text = last.text + message.content + eos_token %}"
    "{% else %}{% set last.text = message.content %}{% endif %}{% endfor %}{{ last.text }}{% else %}\n"
)
_AFTER = "{{ '' }}{% endif %}"
GO_TEMPLATE = (
    '{{ with .System }}{{ . }}\n\n{{ end }}{{ $text := "" }}{{ range .Messages }}'
    '{{ if eq .Role "assistant" }}{{ $text = print $text .Content }}'
    '{{ else if ne .Role "system" }}{{ $text = .Content }}{{ end }}{{ end }}{{ $text }}'
)
"""The same for Ollama"""


def completion_template(original: str, *, start: bool) -> str:
    """Wrap a chat template, so that it writes plain prompts by default. `start`: texts begin with the tokenizer's start
    token."""
    first = "bos_token" if start else "''"
    return f"{{% set start = {first} %}}{_BEFORE}" + original.removesuffix("\n") + _AFTER  # as Jinja reads a file


def original_template(template: str) -> str:
    """The template inside a `completion_template`; empty for any other."""
    return template.partition(_BEFORE)[2].removesuffix(_AFTER)
