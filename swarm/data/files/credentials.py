"""Finds access tokens and private keys in text. A model can repeat what it was trained on, and shared text goes to
every peer.

The forms follow the rules of the scanner Kingfisher 1.5, which itself takes longer to load than most texts take to
read. A new form changes the documents that have it, and thereby which are held out. So stored runs choose those
with their own list, and then train `without_tokens`.
"""

import functools
import re
import string
from collections.abc import Collection, Iterator
from dataclasses import dataclass

lazy from swarm.data.base.sample import Sample

MORE_TOKENS = "more_tokens"
"""The mark of a source that is read with `FIRST_FORMS`"""
LONGEST_LINE_CHARS = 10_000
"""No more is left out on each side of a token, since some corpora are a single line."""
LONG_WORD_CHARS, CONTEXT_CHARS = 25, 60
_WORD_BYTES = (string.ascii_letters + string.digits + "_-/+").encode()
_WORD_MASK = bytes(ord("w" if byte in _WORD_BYTES else " ") for byte in range(256))
_WORD = re.compile(r"[\w/+-]{12,}", re.ASCII)
"""A shorter part does not give a token away"""
_RANDOM = re.compile(r"[a-z][A-Z]|[A-Za-z][0-9]|[0-9][A-Za-z]")


@dataclass(frozen=True)
class SecretForms:
    """Separate patterns that each begin with a literal are searched many times faster than one alternation. A match
    includes the following lines that belong to the secret."""

    anywhere: tuple[str, ...]
    in_long_words: tuple[str, ...]
    """These end in a word of at least `LONG_WORD_CHARS`, so most of a text need not be searched for them"""
    line_ends: str

    def occur_in(self, text: str) -> bool:
        if any(pattern.search(text) for pattern in _compiled(self.anywhere)):
            return True
        words = "".join(_long_words(text))
        patterns = _compiled(self.in_long_words) if words else ()
        return any(pattern.search(words) and pattern.search(text) for pattern in patterns)

    def occur_in_sample(self, sample: Sample) -> bool:
        return self.occur_in(f"{sample.definition}\n{sample.prompt}\n{sample.text}")

    def without_their_lines(self, text: str) -> str:
        patterns = _compiled(self.anywhere + self.in_long_words)
        spans = (match.span() for pattern in patterns for match in pattern.finditer(text))
        line_end = re.compile(f"\r\n|[{self.line_ends}]")
        kept = []
        position = 0
        for start, end in sorted(spans):
            first, last = max(0, start - LONGEST_LINE_CHARS), end + LONGEST_LINE_CHARS
            line_start = max(first, *(text.rfind(one, first, start) + 1 for one in self.line_ends))
            kept.append(text[position:line_start])
            found = line_end.search(text, end, last)
            position = max(position, found.end() if found else last)
        return "".join(kept) + text[position:]


def forms_of(ignored_marks: Collection[str]) -> SecretForms:
    return FIRST_FORMS if MORE_TOKENS in ignored_marks else ALL_FORMS


def without_tokens(sample: Sample) -> Sample:
    """A document without its lines that have a token of any form, and without the part of one at either end. A row with
    a prompt and a token becomes empty."""
    if ALL_FORMS.occur_in_sample(sample):
        sample = Sample(sample.name, ALL_FORMS.without_their_lines(sample.text) if sample.kind == "text" else "")
    return sample._replace(text=without_cut_tokens(sample.text)) if sample.kind == "text" else sample


def without_cut_tokens(text: str) -> str:
    """A piece of a document can begin or end inside a token. Such a part has no known form, so a first or last word
    that looks random is left out. A text of one word is a row of its own, and not a piece."""
    first = _WORD.match(text)
    last = _WORD.match(text[: -LONGEST_LINE_CHARS - 1 : -1])
    start = first.end() if first and _RANDOM.search(first[0]) else 0
    end = len(text) - (last.end() if last and _RANDOM.search(last[0][::-1]) else 0)
    return text[start:end] if start < end else text


def _long_words(text: str) -> Iterator[str]:
    """The parts of a text that end in a long word, with some of what stands before it."""
    mask = text.encode("ascii", "replace").translate(_WORD_MASK) + b" "
    end = 0
    while (start := mask.find(b"w" * LONG_WORD_CHARS, end)) >= 0:
        if start - CONTEXT_CHARS > end:
            yield "\n"
        start, end = max(end, start - CONTEXT_CHARS), mask.find(b" ", start)
        yield text[start:end]


@functools.cache
def _compiled(patterns: tuple[str, ...]) -> tuple[re.Pattern[str], ...]:
    return tuple(re.compile(pattern, re.ASCII | re.DOTALL) for pattern in patterns)


def _token(prefix: str, rest: str) -> str:
    """A token that is neither the end of a longer word, nor a placeholder of x or 0. A chat is JSON, in which a line
    break is a backslash and a letter, and a URL has escapes such as %20."""
    begins = rf"(?:(?<![A-Za-z0-9]{prefix})|(?<=\\[nrt]{prefix})|(?<=%\w\w{prefix}))"
    return rf"{prefix}{begins}(?![\w-]{{0,12}}[xX0]{{8}})(?:{rest})"


def _alphanumeric(length: int | str) -> str:
    return rf"[A-Za-z0-9]{{{length}}}(?![A-Za-z0-9])"


def _hexadecimal(length: int | str) -> str:
    return rf"[0-9a-f]{{{length}}}(?![A-Za-z0-9])"


def _base64url(length: int) -> str:
    """Names and the slugs of URLs have the same characters, but no capital next to a small letter or a digit."""
    return rf"(?=[\w-]{{0,{length}}}?[a-z0-9][A-Z])[\w-]{{{length}}}"


FIRST_FORMS = SecretForms(
    anywhere=(
        r"-----BEGIN [A-Z0-9 ]{0,30}PRIVATE KEY(?:.{0,20000}?-----END |[^\n]*(?:\s+[\w+/=]{16,})*)",
        r"PuTTY-User-Key-File-\d(?:.{0,20000}?Private-MAC)?",
        r"AKIA(?![A-Z0-9]{9}EXAMPLE)[A-Z0-9]{16}\b(?:.{0,200}?[A-Za-z0-9/+]{40})?",  # AWS, and its secret key
        r"xox[abp]-\d{10}",  # Slack
    ),
    in_long_words=(
        r"AIza[\w-]{35}(?![\w-])",  # Google
        r"gh[opsu]_[A-Za-z0-9]{36}\b",
        r"github_pat_\w{60}",
        r"glpat-[\w-]{20}",
        r"hf_(?![xX]{8})[A-Za-z]{34}\b",
        r"sk-(?:(?<![\w-]sk-)|(?<=\\[nrt]sk-))(?:(?:proj|ant)-[\w-]{60}|(?![xX]{8})[A-Za-z0-9]{48}\b)",
        r"sk_live_[A-Za-z0-9]{24}",  # Stripe
    ),
    line_ends="\n",
)
_PROVIDERS = "AI21", "Aws", "Azure", "Cohere", "CO_API", "DeepInfra", "Mistral", "SambaNova", "Together", "WandB"
"""Their keys have no prefix, and are known only by the name in front of them"""
_SPELLINGS = sorted({spelling for name in _PROVIDERS for spelling in (name, name.lower(), name.upper())})
_KEY_AFTER_NAME = (
    r"(?i:[\w .(-]{0,30}(?:key|token)(?: is:?|[\\\"'\]]* ?[=:])|\.client\w*\()[ \\\"'`]*"
    r"(?![xX0]{8}|[\w/+]{0,40}EXAMPLE)(?=[A-Za-z/+]*[0-9])[A-Za-z0-9][A-Za-z0-9/+]{31,}(?![\w.-]?\w)"
)
ALL_FORMS = SecretForms(
    anywhere=(
        *FIRST_FORMS.anywhere,
        r"ASIA(?![A-Z0-9]{9}EXAMPLE)(?=[A-Z]*\d)[A-Z0-9]{16}\b(?:.{0,200}?[A-Za-z0-9/+]{40})?",  # AWS
    ),
    in_long_words=(
        *FIRST_FORMS.in_long_words,
        r"T3BlbkFJ[\w-]{20}",  # in the middle of OpenAI's keys
        r"JQQJ99[A-Za-z0-9]{26}",  # in the middle of Azure's
        # OpenAI, Anthropic, MiniMax and Kimi; OpenRouter; DeepSeek and Alibaba
        _token("sk-", rf"(?:svcacct|admin|service|None|proj|ant|api|kimi)-{_base64url(40)}"),
        _token("sk-", rf"or-v\d-{_hexadecimal(64)}|{_hexadecimal(32)}"),
        _token("sk_", _hexadecimal(48)),  # ElevenLabs
        _token("gsk_", _alphanumeric("48,56")),  # Groq
        _token("csk-", _alphanumeric(48)),  # Cerebras
        _token("xai-", _alphanumeric("70,120")),
        _token("pplx-", _alphanumeric(48)),  # Perplexity
        _token("r8_", _alphanumeric(37)),  # Replicate
        _token("rpa_", _alphanumeric(46)),  # RunPod
        _token("fw_", rf"(?=\w*[A-Z]\w*[A-Z])(?![A-Za-z]*[a-z]{{7}}){_alphanumeric('22,24')}"),  # Fireworks
        _token("tgp_v1_", _base64url(43)),  # Together
        _token("nvapi-", _base64url(60)),
        _token("pa-", rf"{_base64url(43)}(?![\w-])"),  # Voyage
        _token("vc[aikpr]_", _alphanumeric(56)),  # Vercel
        _token("lsv2_", rf"(?:pt|sk)_{_hexadecimal(32)}"),  # LangSmith
        _token("wandb_v1_", _base64url(77)),
        _token("hf_", rf"{_alphanumeric('34,40')}|(?:oauth|jwt)_{_base64url(30)}"),
        _token("api_org_", _alphanumeric(34)),  # Hugging Face
        _token("gh[oprsu]_", rf"{_alphanumeric('36,255')}|\d+_eyJ[\w-]{{20}}"),
        _token("gl", rf"(?:agent|cbt|dt|ffct|ft|imt|oas|ptt|rtr?|soat|wt)-(?:{_base64url(20)}|{_hexadecimal('40,')})"),
        _token("GR1348941", r"[\w-]{20}"),  # GitLab
        _token(r"AQ\.Ab8", _base64url(44)),  # Google, like the next three
        _token(r"ya29\.", rf"(?:c\.)?{_base64url(40)}"),
        _token("GOCSPX-", _base64url(28)),
        _token("1//0", _base64url(40)),
        _token("ABSK", r"[A-Za-z0-9+/]{109}"),  # AWS Bedrock
        _token("bedrock-api-key-", r"YmVkcm9jay5hbWF6b25hd3MuY29t"),
        *(_token(kind, rf"(?:live|prod|org_live)_{_alphanumeric('24,')}") for kind in ("sk_", "rk_")),  # Stripe
        _token("whsec_", _alphanumeric("32,")),
        _token("xox[a-eoprs]-", r"\d{1,15}-[A-Za-z0-9-]{20}|[\w/+%]{100}"),  # Slack, like the next two
        _token("xapp-", r"\d-[A-Z0-9]+-\d+-[a-z0-9]{20}"),
        r"hooks\.slack\.com/(?:services|workflows|triggers)/(?!T0{8})[A-Za-z0-9/]{43}(?<![xX]{8})",
        _token("npm_", _alphanumeric(36)),
        _token("pypi-", r"AgE[\w-]{60}"),
        *(_token(name, _KEY_AFTER_NAME) for name in _SPELLINGS),
    ),
    line_ends="\n\r",
)
