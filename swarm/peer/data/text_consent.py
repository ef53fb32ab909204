"""What the user has allowed a run to do with text: to read it with their hub login, and to send it through stages.

Both are remembered in the run's folder. Nothing in a run config counts as consent, since another person wrote it.
"""

import contextlib
import os

from huggingface_hub import HfApi, get_token

from swarm.config import PeerConfig, RunConfig, SourceConfig
from swarm.config.consent import NeedsConsent
from swarm.data.files.local_files import LocalFiles
from swarm.data.shared.manifest import file_sources
from swarm.errors import HomeError, one_line
from swarm.home.run_store import RunStore
from swarm.host.hub.hub_answer import HubAnswer, find_hub_answer
from swarm.host.hub.hub_client import HUB_TIMEOUT_S, install_hub_client, use_login_for_data
from swarm.host.remote_paths import may_look_up
from swarm.network.access.own_peers import own_peers
from swarm.peer.data.own_text import has_own_text
from swarm.train.memory.text_needs import TextNeeds
from swarm.units import is_path, printable


def apply_consent(config: PeerConfig, store: RunStore, files: LocalFiles) -> None:
    """Remember the options. Call it once the peer has entered the run, and before it reads any text.
    Raises HomeError."""
    if config.text_through_stages and not allows_stages(store):
        store.text_through_stages.write(_named_data(store))
    is_starter = config.new_swarm or files.may_replace_hub
    if (config.use_hub_login or is_starter) and not store.hub_login.exists():
        store.hub_login.write(b"")
    use_login_for_data(store.hub_login.exists())


def allows_stages(store: RunStore) -> bool:
    """Whether the user has agreed for the present `--data`. Other files need a consent of their own."""
    return store.text_through_stages.read(bytes) == _named_data(store)


def _named_data(store: RunStore) -> bytes:
    return os.fsencode(store.data.read_path() or "")


def starter_text_needs(run: RunConfig, config: PeerConfig, earlier: RunStore | None) -> TextNeeds:
    """What the starter's text needs, before the peer has entered the run. `earlier` is its folder, if it has one
    already."""
    has_files = bool(file_sources(run)) and not run.share_text
    return TextNeeds(
        is_own=has_files,
        is_unshared=has_files or _has_private_data_set(run, earlier),
        has_consent=config.text_through_stages or (earlier is not None and allows_stages(earlier)),
        own_peers=own_peers(),
    )


def text_needs(run: RunConfig, store: RunStore, files: LocalFiles, peer_id: str) -> TextNeeds:
    """What this peer's text needs. Call it after `apply_consent`, and once the peer has prepared the text that it adds
    to a shared one."""
    has_files = has_own_text(run, files)
    uses_login = store.hub_login.exists()
    missing_option = "" if files.problem() is None else "--data FOLDER"
    if not (missing_option or uses_login) and _closed_data_set(run, store):
        missing_option = "--use-hub-login"
    return TextNeeds(
        missing_option,
        is_own=has_files and run.trusts(peer_id),
        is_unshared=has_files or (uses_login and _has_private_data_set(run, store)),
        has_consent=allows_stages(store),
        own_peers=own_peers(),
    )


def check_login_allowed(run: RunConfig, store: RunStore | None) -> None:
    """Raise NeedsConsent if the run reads a data set that needs the user's login, and NetworkError while the hub cannot
    say. Reading it anonymously is not enough, because the libraries fall back on the user's cache."""
    if (store is not None and store.hub_login.exists()) or (closed := _closed_data_set(run, store)) is None:
        return
    name, answer = closed
    if answer.may_pass and answer.wait_s is not None:
        if all(source.streaming for source in _data_sets(run)):  # these have no cache, and wait for the hub
            return
        raise answer.error(f"cannot load the data set {name!r} from the hub")
    raise NeedsConsent(
        f"this run reads the data set {name!r}, which may need your Hugging Face login",
        why=f"without the login, {answer.why}. The run comes from the network, and its peers can learn the rows",
        do="to allow it for this run, add --use-hub-login",
        option="use_hub_login",
        question="Read it with your login?",
    )


def reads_private_data_set(run: RunConfig, store: RunStore | None) -> bool:
    """Whether a data set of the run is not known to be public. The run may have used a login that this user lacks
    now, so the hub is asked even without one."""
    is_confirmed = store is not None and store.public_data.exists()
    return any(_is_local(one) or (not is_confirmed and _anonymous_refusal(str(one.hub))) for one in _data_sets(run))


def _has_private_data_set(run: RunConfig, store: RunStore | None) -> bool:
    return any(map(_is_local, _data_sets(run))) or _closed_data_set(run, store) is not None


def _data_sets(run: RunConfig) -> list[SourceConfig]:
    return [source for source in run.named_sources().values() if source.hub is not None]


def _is_local(source: SourceConfig) -> bool:
    """In the starter's own run, `hub` can also name a folder, or a format such as json for local files."""
    name = str(source.hub)
    return is_path(name) or (may_look_up(name) and os.path.exists(name)) or ("/" not in name and bool(source.files))


def _closed_data_set(run: RunConfig, store: RunStore | None) -> tuple[str, HubAnswer] | None:
    """A data set that the hub does not show to everybody, and its answer. Without a login, only public ones can be
    read. A good answer is stored, so that a resume does not depend on the hub."""
    names = dict.fromkeys(str(source.hub) for source in _data_sets(run) if not _is_local(source))
    if not names or get_token() is None or (store is not None and store.public_data.exists()):
        return None
    for name in names:
        if (answer := _anonymous_refusal(name)) is not None:
            return printable(name), answer
    if store is not None:
        with contextlib.suppress(HomeError):  # the hub is then asked again
            store.public_data.write(b"")
    return None


def _anonymous_refusal(name: str) -> HubAnswer | None:
    install_hub_client()
    try:
        info = HfApi().dataset_info(name, token=False, timeout=HUB_TIMEOUT_S)
    except Exception as error:  # sockets and their libraries each raise errors of their own
        return find_hub_answer(error) or HubAnswer(one_line(error), "check the name", may_pass=False)
    return HubAnswer("it is gated", "", may_pass=False) if info.gated else None
