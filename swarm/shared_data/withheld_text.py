"""Tells a run's members and its mailbox that the shared text is withheld, while the owner's peer is not in the run."""

from swarm.averaging.state.roster import is_owner
from swarm.checkpoint.amendment_file import is_text_withheld, load_amendment
from swarm.config import RunConfig
from swarm.errors import DiskFull, SwarmError
from swarm.home.home import Home
from swarm.home.saved_run import saved_runs
from swarm.host.program import print_stderr
from swarm.network.wire.keys import Keypair
from swarm.peer.join.run_folder import noted_files
from swarm.peer.run_survey import is_running, survey_run, tell_peers
from swarm.shared_data.deleted_rows import DeletedRows

TIMEOUT_S = 10.0
ADVICE = "free some disk space, and repeat the command"


def withhold_in_stored_runs(home: Home) -> None:
    """Withhold the text of each stored run from which rows were deleted. A new run on the corrected text does not end
    the earlier one, whose members and mailbox still have the rows. Raises DiskFull."""
    for run in saved_runs(home.path):
        store = home.run_store(run.run_id)
        has_copies = any(file.exists() for file in (store.colleagues, store.names, store.mailbox_found))
        try:
            if run.text_digest and has_copies and not is_text_withheld(store):
                withhold_deleted_rows(home, run)
        except DiskFull:
            raise
        except SwarmError:  # a damaged earlier run must not prevent this start
            continue


def withhold_deleted_rows(home: Home, run: RunConfig) -> bool:
    """Whether the text is withheld. Raises SwarmError."""
    store = home.run_store(run.run_id)
    keypair = Keypair(home.key_bytes())
    rows = DeletedRows.of(run, store, noted_files(run, store), keypair)
    if rows is None or not rows.withhold_if_any():
        return False
    if not is_text_withheld(store) and is_owner(run, keypair.peer_id):
        why = f"the change cannot be written to {store.folder}"
        raise DiskFull(f"friends can still get the rows that you have deleted from {run.run_id}", why=why, do=ADVICE)
    if not is_running(home, run):
        with survey_run(home, run, timeout_s=TIMEOUT_S, collects=False) as survey:
            amendment = load_amendment(store)
            if amendment and survey.observer and (told := tell_peers(survey.observer, amendment)):
                print_stderr(f"Notified {told} peer{'s' * (told != 1)} that the shared text is withheld")
            if survey.mailbox is not None:
                survey.mailbox.deposit_changes(print_stderr)
    return True
