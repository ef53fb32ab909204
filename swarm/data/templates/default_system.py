"""The start of an exported chat template, which gives chats without a system message that of the run."""

import json
import re

_BEFORE = "{% if messages[0]['role'] not in ['system', 'developer'] %}{% set messages = [{'role': 'system', 'content': "
_AFTER = "}] + messages %}{% endif %}"
_FOLD = (
    "{% set messages = [{'role': 'user', 'content': messages[0]['content'] + '\\n\\n' + messages[1]['content']}]"
    " + messages[2:] %}"
)
"""This version serves templates without a system role. Training does the same (text/template_fitting.py)"""
DEFAULT_SYSTEM = re.compile(f"{re.escape(_BEFORE)}.*?{re.escape(_AFTER)}")
"""Matches the part of a template that has the run's system prompt"""


def with_system_prompt(source: str, prompt: str, *, as_parts: bool, has_system: bool) -> str:
    """`as_parts`, `has_system`: whether the template takes content as a list of parts, and knows the system role."""
    content = json.dumps([{"type": "text", "text": prompt}] if as_parts else prompt, ensure_ascii=False)
    return f"{_BEFORE}{content}{_AFTER}{'' if has_system else _FOLD}\n{source}"  # Jinja drops a line break after a tag
