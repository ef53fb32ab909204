"""Turns error responses of the Hugging Face hub into messages for the user.

Its libraries wrap a response in errors of their own, and report a busy hub as unreachable. Before they raise, they
retry up to five times, and wait as long as the hub requests.
"""

import re
from collections.abc import Iterator
from typing import Any, NamedTuple

from swarm.errors import ConfigError, NetworkError, SwarmError, one_line
from swarm.host.libraries.installation import hf_command

LOG_IN = f"log in with `{hf_command()} auth login`, or set HF_TOKEN"
REFUSALS = {
    "GatedRepo": (
        "it is gated: its authors must grant you access",
        f"ask for access on its page on huggingface.co, then {LOG_IN}",
    ),
    "RepoNotFound": ("it does not exist on the hub, or it is private", f"check the name; if it is private, {LOG_IN}"),
    "RevisionNotFound": ("the revision does not exist on the hub", "check the revision"),
}
"""The reason and the advice for each error code of the hub"""


class HubAnswer(NamedTuple):
    why: str
    do: str
    may_pass: bool
    """Whether a retry may succeed"""
    wait_s: float | None = 0.0
    """How long to wait at least before a retry, or None if it would not be sent"""

    def error(self, what: str) -> SwarmError:
        return (NetworkError if self.may_pass else ConfigError)(what, why=self.why, do=self.do)


def find_hub_answer(error: BaseException) -> HubAnswer | None:
    """The response that caused an error; None if the error has another cause."""
    for cause in _causes(error):
        if type(cause).__name__ == "AnsweredFromCache":  # from hub_client.py, which would slow down every command
            earlier = cause.__cause__ and find_hub_answer(cause.__cause__)
            return earlier._replace(wait_s=None) if earlier else None
        if "OfflineModeIsEnabled" in f"{type(cause).__name__}: {cause}" or (
            type(cause).__name__ == "LocalEntryNotFoundError" and cause.__cause__ is None  # no request was sent
        ):
            why = "HF_HUB_OFFLINE is set, and this machine has no copy"
            return HubAnswer(why, "unset it, and connect to the internet", may_pass=True, wait_s=None)
        if type(cause).__name__ == "UnusableCertificates":  # from hub_client.py
            return HubAnswer(str(cause), "correct that variable, or unset it", may_pass=False)
        response = getattr(cause, "response", None)
        code = "RepoNotFound" if type(cause).__name__ == "RepositoryNotFoundError" else ""  # also for a bare 401
        if response is not None and (answer := _read(response.status_code, response.headers, code)) is not None:
            return answer
        if response is None and type(cause).__module__.startswith("httpx"):
            why = f"the hub does not answer: {one_line(cause)}"
            return HubAnswer(
                why, "check the internet connection; scripts/quickstart and swarm demo need none", may_pass=True
            )
    return None


def _read(status: int, headers: Any, default_code: str) -> HubAnswer | None:
    if status == 429:
        # Retry-After: 30, or RateLimit: "api";r=0;t=30
        seconds = re.search(r"\d+$", headers.get("Retry-After") or headers.get("RateLimit") or "")
        when = f"in {seconds[0]} seconds" if seconds and int(seconds[0]) else "in a few minutes"
        do = f"try again {when}; for a higher limit, {LOG_IN}. In a run that you join, also add --use-hub-login"
        why = "the hub answers 429: too many requests from this address"
        return HubAnswer(why, do, may_pass=True, wait_s=int(seconds[0]) if seconds else 0)
    if status >= 500:
        return HubAnswer(f"the hub answers {status}: it is unavailable", "try again in a few minutes", may_pass=True)
    if (refusal := REFUSALS.get(headers.get("X-Error-Code", default_code))) is not None:
        return HubAnswer(*refusal, may_pass=False)
    if status == 401:
        return HubAnswer("the hub answers 401: it does not accept your token", LOG_IN, may_pass=False)
    if status == 402:
        do = "wait until it is renewed or raise it on huggingface.co, or use a local copy"
        return HubAnswer("the hub answers 402: your account has used up its download allowance", do, may_pass=False)
    if status == 403:
        do = f"check that no proxy or mirror (HF_ENDPOINT) blocks it; if it needs a token with access, {LOG_IN}"
        return HubAnswer("the hub answers 403: access is denied", do, may_pass=False)
    return None


def _causes(error: BaseException) -> Iterator[BaseException]:
    """The error and the chain of its causes."""
    cause: BaseException | None = error
    seen: set[int] = set()  # the chain may contain a cycle
    while cause is not None and id(cause) not in seen:
        seen.add(id(cause))
        yield cause
        cause = cause.__cause__ or cause.__context__
