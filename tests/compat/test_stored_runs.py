"""The command that began a run with any release continues it."""

import json

import pytest
import yaml
from safetensors import safe_open

from swarm.checkpoint.scores.validation_record import read_validations
from swarm.home.saved_run import saved_runs
from swarm.store.models import stored_progress
from tests.compat.stored_homes import NAMES, record_of
from tests.unit.store.support import newest_of

pytestmark = pytest.mark.slow

FINISHED = [name for name in NAMES if name.endswith("finished")]
KILLED = [name for name in NAMES if name.endswith("killed")]
RESUMED_BY_OTHER_TESTS = [*FINISHED, *KILLED, "0.3-half", "0.9-unicode", "0.10-recipe", "0.10-api"]
ALONE = [name for name in NAMES if name not in RESUMED_BY_OTHER_TESTS and list(record_of(name)["peers"]) == ["ada"]]
LOSS_NOISE = 0.4
"""Of the mean over a few steps. An untrained model is worse by at least 0.7"""
RECIPE_LOSS_NOISE = 2.0
"""The recipe draws an objective for each row, so its steps vary more. Its untrained model was worse by 2.8"""


def credit_of(folder, peer):
    """The tokens of each contributor in the first fragment that this peer holds."""
    run, store = folder.run_and_store(peer)
    with safe_open(newest_of(store, run).states[0].path, "pt") as tensors:
        return json.loads(tensors.metadata()["credit"])


def first_loss(peer):
    return peer.wait_for(lambda: [event["loss"] for event in peer.events("progress") if event["loss"]])[0]


def check_continues(folder, name, peer):
    """Of a peer that has left again."""
    said = folder.said[name]
    ready = peer.first("ready")
    assert (ready["run_id"], ready["peer_id"]) == (said["run_id"], said["peer_id"])
    run, store = folder.run_and_store(name)
    assert first_loss(peer) < said["last_loss"] + (RECIPE_LOSS_NOISE if len(run.phases) > 1 else LOSS_NOISE)
    for state in newest_of(store, run).states:
        assert state.version > said["rounds"][str(state.fragment)][0]
    assert not set(peer.documents("trained")) & set(said.get("held_out", ()))
    assert credit_of(folder, name)[said["peer_id"]] > 0


def train_alone(folder, name):
    peer = folder.repeat(name)
    first_loss(peer)
    peer.stop()
    return peer


def train_together(*peers):
    peers[-1].wait_for(lambda: [event for event in peers[-1].events("round") if event["contributors"] == 2])
    for peer in peers:
        first_loss(peer)
    for peer in reversed(peers):
        peer.stop()


def check_continues_alone(folder, ada):
    said = folder.said["ada"]
    check_continues(folder, "ada", ada)
    assert credit_of(folder, "ada")[said["peer_id"]] > said["tokens"]
    record = read_validations(folder.run_and_store()[1])
    curve = {point.swarm_tokens: point.loss for point in record.curve}
    for tokens, loss in said["curve"]:
        assert curve[tokens] == pytest.approx(loss, abs=1e-3)


def resume_alone(folder):
    """Repeats Ada's command, and checks that it continues her run. Returns her peer, which has left again."""
    ada = train_alone(folder, "ada")
    check_continues_alone(folder, ada)
    assert ada.documents("trained")
    return ada


@pytest.mark.parametrize("name", ALONE)
def test_the_original_command_resumes_the_run(stored, name):
    resume_alone(stored(name))


def test_a_recipe_keeps_its_sources_on_the_hub_and_its_grown_embedding(stored):
    folder = stored("0.10-recipe")
    checks = {event["name"]: event["text"] for event in resume_alone(folder).events("check")}
    run, _ = folder.run_and_store()
    assert all(f"{source.hub} (train, commit {source.commit[:7]})" in checks["text"] for source in run.sources.values())
    assert [phase.objective for phase in run.phases] == ["ul2r", "prefix"] and run.model.new_rows == 127


def test_a_call_of_the_python_api_finds_its_model_rows_and_reward_again(stored, warm_executable):
    def stored_objects():
        return {kind: list((folder.path / "ada" / kind).iterdir()) for kind in ("models", "rows", "rewards")}

    folder = stored("0.10-api", warm_executable)
    before = stored_objects()
    ada = folder.repeat("ada").wait()
    check_continues_alone(folder, ada)
    assert stored_objects() == before
    first = ada.first("round")
    assert first["version"] == folder.said["ada"]["rounds"][str(first["fragment"])][0] + 1
    assert any(event["reward"] for event in ada.events("progress"))


@pytest.mark.parametrize("name", FINISHED)
def test_a_finished_run_is_not_trained_again(stored, name):
    folder = stored(name)
    run, store = folder.run_and_store()
    before = [state.digest for state in newest_of(store, run).states]
    ada = folder.repeat("ada").wait()
    assert ada.events("complete") and not ada.events("round") and not ada.documents("trained")
    run, store = folder.run_and_store()
    assert run.run_id == folder.said["ada"]["run_id"]
    assert [state.digest for state in newest_of(store, run).states] == before


def test_the_owner_continues_a_finished_run(stored):
    folder = stored("0.4-finished")
    folder.swarm("run", "set", "--total-tokens", "40000", "--home", "ada", "--join-timeout-s", "1")
    folder.repeat("ada").wait()
    run, store = folder.run_and_store()
    assert stored_progress(store, run).is_final and stored_progress(store, run).tokens >= 40_000


def test_a_stopped_run_on_preference_pairs_goes_on_when_its_owner_extends_it(stored):
    folder = stored("0.10-finished")
    folder.swarm("run", "set", "--total-tokens", "400k", "--home", "ada", "--join-timeout-s", "1")
    [learns] = [event["text"] for event in resume_alone(folder).events("check") if event["name"] == "learns"]
    assert "DPO" in learns


def test_an_amendment_still_applies(stored):
    progress = resume_alone(stored("0.3-half")).events("progress")[-1]
    assert progress["total_tokens"] == 3_000_000 and progress["learning_rate"] == pytest.approx(0.005, rel=0.02)


def test_a_changed_run_file_begins_a_new_run_and_says_so(stored):
    folder = stored("0.2-half")
    file, old = folder.path / "run.yaml", folder.said["ada"]["run_id"]
    document = yaml.safe_load(file.read_text())
    document["train"]["learning_rate"] = 0.02
    file.write_text(yaml.safe_dump(document))
    ada = train_alone(folder, "ada")
    assert {run.run_id for run in saved_runs(folder.path / "ada")} == {old, ada.first("ready")["run_id"]} != {old}
    [warning] = [event["text"] for event in ada.events("warning") if old in event["text"]]
    assert "Changed: train.learning_rate 0.01 -> 0.02" in warning


@pytest.mark.parametrize("name", KILLED)
def test_a_killed_peer_keeps_the_rounds_since_its_last_checkpoint(stored, name):
    folder = stored(name)
    said = folder.said["ada"]
    assert all(said["rounds"][key][0] > state["version"] for key, state in said["checkpoint"].items())
    replayed = [[event["version"], event["digest"]] for event in resume_alone(folder).events("round")]
    assert all(last in replayed for last in said["rounds"].values())


@pytest.mark.parametrize("name", ["0.4-loop", "0.9-loop", "0.10-loop"])
def test_a_training_script_continues_at_its_step(stored, name):
    folder = stored(name)
    before = folder.record["loop"]
    after = folder.start("train").wait().json_lines()[-1]
    assert (after["began_at"], after["position"]) == (20, 40)
    losses = after["losses"]
    if name == "0.10-loop":  # its first batch gets the stored output, so that the targets can be compared
        assert losses.pop(0) == pytest.approx(before["losses"][0])
    assert losses[-1] < losses[0] < before["losses"][-1]
    assert folder.run_and_store()[0].run_id == before["run_id"]


@pytest.mark.parametrize("name", ["0.6-stages", "0.9-stages", "0.10-stages"])
def test_stages_continue_together(stored, name):
    folder = stored(name)
    ada = folder.repeat("ada", "--text-through-stages")
    ada.first("ready")
    bo = folder.repeat("bo")
    first_loss(bo)
    first_loss(ada)
    ada.stop()  # first, or each would wait for the microbatches of the other until its timeout
    bo.stop()
    check_continues(folder, "ada", ada)
    assert bo.first("ready")["run_id"] == folder.said["bo"]["run_id"]
    assert bo.first("round")["version"] == folder.said["bo"]["rounds"]["1"][0] + 1


@pytest.mark.parametrize(
    ("name", "early", "late"), [("0.1-half", "ada", "bo"), ("0.7-half", "bo", "ada"), ("0.9-half", "ada", "bo")]
)
def test_friends_who_update_on_different_days_meet_again_and_keep_their_credit(stored, name, early, late):
    folder = stored(name)
    if "box" in folder.said:
        folder.repeat("box").first("ready")
    alone = folder.repeat(early, "--join-timeout-s", "3")
    alone.first("ready")
    alone.stop()

    peers = {early: folder.repeat(early, "--join-timeout-s", "3")}
    peers[early].first("ready")
    peers[late] = folder.repeat(late, *(["--data", "letters"] if name == "0.1-half" else []))
    train_together(*peers.values())
    before = folder.said["ada"]["checkpoint"]["0"].get("credit", {})
    for friend, peer in peers.items():
        check_continues(folder, friend, peer)
        credit = credit_of(folder, friend)
        assert credit.keys() >= {folder.said[one]["peer_id"] for one in peers}
        assert all(credit[peer_id] > tokens for peer_id, tokens in before.items())


def join_as_newcomer(folder):
    """Only the peer with the mailbox is running. It cannot tell an unspent invitation from a used one until the owner
    has been there."""
    folder.repeat("box").first("ready")
    owner = folder.repeat("ada", "--join-timeout-s", "1")
    owner.first("ready")
    owner.stop()
    options = "--home", "cy", "--listen", "/ip4/127.0.0.1/tcp/0", "--device", "cpu", "--ui", "json", "--no-compile"
    return folder.start("swarm", "join", *folder.record["unspent_invitation"], *options, "--join-timeout-s", "5")


def test_an_unspent_invitation_admits_a_newcomer_through_the_mailbox(stored):
    folder = stored("0.7-half")
    said = folder.said["ada"]
    cy = join_as_newcomer(folder)
    assert first_loss(cy) < said["last_loss"] + LOSS_NOISE
    cy.stop()
    assert cy.first("ready")["run_id"] == said["run_id"]
    credit = credit_of(folder, "cy")
    assert credit.items() > credit_of(folder, "ada").items()
    assert all(credit[peer_id] >= tokens for peer_id, tokens in said["checkpoint"]["0"]["credit"].items())


def test_a_newcomer_gets_the_added_text_from_the_mailbox_and_waits_for_the_text_of_a_member(stored):
    folder = stored("0.10-half")
    said = folder.said["ada"]
    cy = join_as_newcomer(folder)
    cy.wait_for(lambda: [event for event in cy.events("activity") if event["text"] == "for bo"])
    cy.stop()
    assert cy.first("ready")["run_id"] == said["run_id"]
    assert "training includes the text that the owner has added" in [event["text"] for event in cy.events("check")]
    assert credit_of(folder, "cy").items() >= said["checkpoint"]["0"]["credit"].items()


def test_a_piped_invitation_to_a_run_of_swarm_peer_is_a_join_command(stored):
    folder = stored("0.3-half")
    folder.repeat("ada", "--join-timeout-s", "1").first("ready")
    assert folder.swarm("invite", "--home", "ada").startswith("swarm join --initial-peers")


def test_events_keep_their_keys(stored):
    folder = stored("0.9-unicode")
    journal = folder.run_and_store()[1].events.path.read_text().splitlines()
    before = {event["event"]: event.keys() - {"time"} for event in map(json.loads, journal)}
    after = {event["event"]: event.keys() for event in resume_alone(folder).json_lines()}
    for kind in ("check", "ready", "activity", "progress", "round", "left"):
        assert before[kind] <= after[kind]


def follow_again(folder):
    """Returns the owner's peer, after it has trained with her follower's."""
    ada = folder.repeat("ada", "--join-timeout-s", "1")
    ada.first("ready")
    bo = folder.repeat("bo")
    train_together(ada, bo)
    check_continues(folder, "bo", bo)
    assert folder.said["bo"]["peer_id"] in folder.swarm("group", "--home", "ada", "--json", "--join-timeout-s", "1")
    return ada


def test_a_member_of_a_group_follows_its_owner_again(stored, warm_executable):
    follow_again(stored("0.9-group", warm_executable))


def test_a_run_with_a_follower_keeps_its_added_text(stored, warm_executable):
    folder = stored("0.10-half", warm_executable)
    folder.repeat("box").first("ready")
    ada = follow_again(folder)
    check_continues(folder, "ada", ada)
    trained = set(ada.documents("trained"))
    first_table, added_table = set(range(200)), set(range(200, 300))
    assert trained & first_table and trained & added_table and trained <= first_table | added_table
