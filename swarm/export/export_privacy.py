"""Decides who may read an export, since a model can repeat its text, and whether its card may quote rows."""

import stat
from pathlib import Path

from swarm.averaging.state.credit import mean_credit
from swarm.data.shared.manifest import file_sources
from swarm.data.shared.shared_files import SharedFiles
from swarm.errors import SwarmError
from swarm.inference.global_weights import GlobalWeights
from swarm.peer.data.text_consent import reads_private_data_set
from swarm.units import is_path


def may_quote_rows(found: GlobalWeights) -> bool:
    """Whether the run has only text that anyone can download."""
    return not file_sources(found.run) and not reads_private_data_set(found.run, found.store)


def is_private_model(found: GlobalWeights) -> bool:
    """Whether an export must be private. It must, unless every user can read all that the model is known to be made
    of."""
    if reads_private_data_set(found.run, found.store):
        return True
    run = found.run
    sources = file_sources(found.run).values()
    files = found.files.local if isinstance(found.files, SharedFiles) else found.files
    # the folder of the original model, which may be a private export itself
    paths = [Path(run.tokenizer).expanduser()] if is_path(run.tokenizer) else []
    try:
        if sources:
            if files is None or _may_have_other_text(found):
                return True
            paths += [path for one in sources for _, path in files.find(one.files, all_files=one.all_files)]
        real = {path.resolve() for path in paths}
        folders = {folder for path in real for folder in path.parents}
        return not (_others_may(stat.S_IROTH, real) and _others_may(stat.S_IXOTH, folders))
    except SwarmError, OSError:  # it has moved, or is on another machine
        return True


def _may_have_other_text(found: GlobalWeights) -> bool:
    """Friends can bring their own text, and the owner can add some."""
    contributors = mean_credit([state.credit for state in found.states])
    return len(contributors) > 1 or bool(found.states[0].control.changes.added_text)


def _others_may(permission: int, paths: set[Path]) -> bool:
    return all(path.stat().st_mode & permission for path in paths)
