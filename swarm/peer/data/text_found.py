"""Whether this machine has text that fits a run, asked before the run's model or state is downloaded."""

from collections.abc import Callable

from swarm.config import RunConfig, SourceConfig
from swarm.data.files.local_files import FilesBelow, LocalFiles
from swarm.data.shared.manifest import file_sources
from swarm.data.shared.shared_files import SharedFiles
from swarm.data.sources.file_sections import Shard
from swarm.data.sources.shards import find_shards
from swarm.errors import ConfigError
from swarm.units import printable


def check_text_found(run: RunConfig, files: LocalFiles) -> None:
    """Raise ConfigError where files that the run reads may not be read, are not here, or hold something else."""
    if isinstance(files, SharedFiles):
        return
    problem = files.problem()
    if problem is not None:
        forms = "; and ".join(dict.fromkeys(map(needed_form, file_sources(run).values())))
        raise ConfigError(
            problem.what,
            why=f"{problem.why}. The run does not share its text",
            do=f"add --data FOLDER, and nothing outside it is read. It needs {forms}. If you have none, ask the person "
            "who started the run to send you files, or to start it with --share-text",
        )
    for source in file_sources(run).values():
        _usable_shards(source, files)


def own_shards(run: RunConfig, files: LocalFiles, *, warn: Callable[[str], None]) -> dict[str, list[Shard]]:
    """The text that a peer adds to a shared one, by source. Raises ConfigError if there is none for any source."""
    found, errors = {}, []
    for name, source in file_sources(run).items():
        try:
            found[name] = _usable_shards(source, files, warn)
        except ConfigError as error:
            errors.append((name, error))
    if errors and not found:
        _, first = errors[0]
        raise ConfigError(
            first.what,
            why=first.why,
            do=f"{first.do}. This run shares its text, so you can also use the join command without --data",
        )
    for name, problem in errors:
        warn(f"this peer adds nothing to the source {name!r}: {problem.summary}")
    return found


def needed_form(source: SourceConfig) -> str:
    """What a peer has to bring for this source."""
    prompt, text = (printable(field or "", max_chars=40) for field in (source.prompt_field, source.text_field))
    if source.format == "chat" and prompt:
        return f"prompts and answers, in the columns {prompt!r} and {text!r}"
    if source.format == "chat":
        return 'chats, one on each line: {"messages": [{"role": "user", "content": ...}, {"role": "assistant", ...}]}'
    if source.format == "pairs":
        return 'preference pairs, one on each line: {"prompt": ..., "chosen": ..., "rejected": ...}'
    if source.format == "prompts" and prompt:
        return f"prompts, in the column {prompt!r}"
    if source.format == "prompts":
        return 'prompts, one on each line: {"prompt": ..., "answer": ...}'
    if source.format == "text":
        return f"text files, or tables with the column {text!r}"
    return f"tasks in the format {source.format}"


def _usable_shards(
    source: SourceConfig, files: LocalFiles, warn: Callable[[str], None] = lambda text: None
) -> list[Shard]:
    try:
        shards = find_shards(source, files=files, warn=warn)
        any(next(shard.samples(), None) for shard in shards)
    except ConfigError as error:
        if not isinstance(files, FilesBelow):
            raise  # the run file is this user's own, and the error says what to change in it
        names = ", ".join(printable(pattern, max_chars=60) for pattern in source.files[:3])
        why = f"the run reads {names}, and needs {needed_form(source)}"
        raise ConfigError(
            error.what,
            why=f"{error.why}; {why}" if error.why else why,
            do="put such files into the folder, or name another one: --data FOLDER. If only your columns differ, name "
            "them with --prompt-field and --text-field",
        ) from None
    return shards
