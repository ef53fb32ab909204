"""What the migration makes of a stored config, and how a command finds a folder that records no inputs."""

import dataclasses
import hashlib
import json

import pytest
import yaml

from swarm.checkpoint.scores.validation_record import read_validations, write_validations
from swarm.config import canonical_json, load_run, run_from_json
from swarm.config.data import MARKS
from swarm.config.migration import FORMAT, has_todays_rules
from swarm.data.sources.shards import cache_settings
from swarm.errors import ConfigError, NewerFormat
from swarm.home.run_lookup import record_inputs, runs_of_file
from swarm.home.run_store import RunStore
from swarm.host.presets import run_file
from swarm.launch import hub_revisions
from swarm.peer.join.upgrade import is_confirmed, upgrade_folder

MODEL = {"model_type": "gptj", "n_embd": 16, "n_layer": 4, "n_head": 2, "rotary_dim": 4, "vocab_size": 257}
FILE = {"name": "t", "model": {"config": MODEL}, "data": {"files": ["a.txt"]}}
GRANITE = {"model_type": "granite", "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 4,
           "num_attention_heads": 2, "vocab_size": 257, "embedding_multiplier": 12.0}  # fmt: skip


def stored(home, number, **keys):
    text = json.dumps(FILE | keys | ({"format": number} if number > 1 else {})).encode()
    run = run_from_json(text)
    store = RunStore.of(home, run.run_id)
    store.folder.mkdir(parents=True)
    store.config.write(text)
    return run, store


def written(folder, **keys):
    (folder / "run.yaml").write_text(yaml.safe_dump(FILE | keys))
    return folder / "run.yaml"


def notices(run, store):
    events = []
    upgrade_folder(run, store, events.append)
    return [event.text for event in events]


@pytest.mark.parametrize("number", range(1, FORMAT + 1))
def test_a_stored_run_keeps_its_bytes_and_gets_the_properties_of_its_data(tmp_path, number):
    run, store = stored(tmp_path, number)
    text = store.config.path.read_bytes()
    assert canonical_json(run) == text and run.run_id == f"t-{hashlib.sha256(text).hexdigest()[:12]}"
    assert run.cuts == ("memory" if number < 8 else "work") and run.towers == ("trained" if number < 9 else "extras")
    assert run.invitations_have_key == (number >= 4)
    assert run.data.held_out_by == {1: "name", 2: "name", 3: "name", 4: "document", 5: "document"}.get(number, "size")
    known = {5: 2, 6: 2, 7: 5, 8: 7, 9: 7, 10: 9, FORMAT: len(MARKS)}.get(number, 0)
    assert len(run.data.ignored_marks) == len(MARKS) - known
    derived = dataclasses.replace(run, seed=1)
    assert run_from_json(canonical_json(derived)) == derived and json.loads(canonical_json(derived))["format"] == FORMAT


def test_a_stored_run_keeps_the_marks_that_it_lists(tmp_path):
    run, _ = stored(tmp_path, 10, data={"files": ["a.txt"], "ignored_marks": ["segments"]})
    assert run.data.ignored_marks[:2] == ["segments", "shown_text"] and "lost_files" not in run.data.ignored_marks


def test_a_stored_run_keeps_its_caches_and_a_new_run_has_others(tmp_path):
    sources = [stored(tmp_path, number)[0].named_sources()["data"] for number in (9, 10, FORMAT)]
    marks = [cache_settings(source).get("ignored_marks") for source in sources]
    assert marks[:2] == [["segments", "lost_files"], None] and "shown_text" in marks[2]


@pytest.mark.parametrize(("number", "cuts"), [(3, True), (9, True), (10, False), (FORMAT, False)])
def test_a_stored_run_goes_on_cutting_its_long_prompts(number, cuts):
    document = FILE | {"format": number, "data": None, "sources": {"a": {"format": "chat", "files": ["a.jsonl"]}}}
    assert run_from_json(json.dumps(document).encode()).sources["a"].cut_prompts == cuts


def test_a_later_format_is_refused_before_its_keys():
    with pytest.raises(NewerFormat, match="update swarm"):
        run_from_json(json.dumps(FILE | {"format": FORMAT + 1, "later": 1}).encode())


@pytest.mark.parametrize("keys", [{"format": "9"}, {"format": 0}, {"format": True}, {"data": 3}, {"sources": {"a": 1}}])
def test_a_malformed_config_is_an_error(keys):
    with pytest.raises(ConfigError):
        run_from_json(json.dumps(FILE | keys).encode())


def test_only_commits_of_todays_rules_are_kept():
    openings = [{"format": 8}, {"format": 9}, {}]
    assert [has_todays_rules({"opening": opening}) for opening in openings] == [False, True, True]


def test_a_file_finds_its_run_despite_what_the_start_has_filled_in(tmp_path):
    keys = {"model": {"source": "ada/tiny", "lora": {"rank": 4}}, "tokenizer": "ada/tiny"}
    lora = {"rank": 4, "expert_rank": 2, "tokens": [5], "targets": ["q_proj"]}
    filled = {"model": {"source": "ada/tiny", "revision": "a" * 40, "lora": lora}, "tokenizer": "ada/tiny"}
    chats = {"data": None, "sources": {"data": {"files": ["a.txt"], "format": "chat", "held_out_percent": 4.0}}}
    run, _ = stored(tmp_path, 6, **filled, **chats, fragments=1, nonce="0" * 16, access={})
    assert runs_of_file(written(tmp_path, **keys), tmp_path) == [run]
    others = [
        {"seed": 1},
        {"train": {"learning_rate": 0.002}},
        {"access": {"join": "invite"}},
        {"nonce": "1" * 16},
        {"data": {"files": ["b.txt"]}},
        {"model": {"source": "ada/tiny"}},
        {"model": {"source": "ada/other", "lora": {"rank": 4}}},
        {"model": {"source": "ada/tiny", "lora": {"rank": 4, "tokens": [6]}}},
    ]
    assert [other for other in others if runs_of_file(written(tmp_path, **keys | other), tmp_path)] == []


def test_the_defaults_of_an_earlier_long_run_count_until_the_inputs_are_recorded(tmp_path):
    train = {"total_tokens": 2_000_000, "learning_rate": 0.003}
    run, store = stored(tmp_path, 6, train=train | {"plateau": 0.5}, averaging={"long_run": True, "bits": 2})
    assert not runs_of_file(written(tmp_path, train=train, format=6), tmp_path)
    assert not runs_of_file(written(tmp_path, train=train | {"plateau": 0}), tmp_path)
    file = written(tmp_path, train=train)
    assert runs_of_file(file, tmp_path) == [run] and is_confirmed(run, file)
    record_inputs(file, store)
    assert runs_of_file(file, tmp_path) == [run]
    assert not runs_of_file(written(tmp_path, train={"total_tokens": 2_000_000}), tmp_path)


def test_a_key_that_was_removed_from_the_file_of_the_last_release_starts_a_new_run(tmp_path):
    run, _ = stored(tmp_path, 9, train={"total_tokens": 2_000_000, "plateau": 0.5}, averaging={"long_run": True})
    assert not is_confirmed(run, written(tmp_path, train={"total_tokens": 2_000_000}))


def test_another_revision_of_the_model_is_another_run(tmp_path, monkeypatch):
    commits = {"step1": "a" * 40, "step2": "b" * 40, "main": "c" * 40}
    monkeypatch.setattr(hub_revisions, "hf_hub_download", lambda _, name, revision: f"{commits[revision]}/{name}")
    run, _ = stored(tmp_path, 7, model={"source": "ada/tiny", "revision": "a" * 40})
    files = (written(tmp_path, model={"source": "ada/tiny", "revision": name}) for name in commits)
    assert [is_confirmed(run, file) for file in files] == [True, False, True]


def test_the_preset_with_a_corrected_recipe_finds_its_run(tmp_path):
    document = json.loads(canonical_json(load_run(run_file("gpt-jt")))) | {"data": None, "averaging": {"bits": 4}}
    document["phases"][0]["objective"] = "ul2"
    run, _ = stored(tmp_path, 7, **document)
    assert runs_of_file(run_file("gpt-jt"), tmp_path) == [run]


def test_the_notice_comes_once_and_earlier_results_are_kept(tmp_path):
    run, store = stored(tmp_path, 3)
    (store.best / "000001").mkdir(parents=True)
    (store.best / "000001" / "state").write_text("weights")
    store.validation.write("curve")
    [notice] = notices(run, store)
    assert "swarm 0.3" in notice and str(store.before_upgrade) in notice and "wrongly" not in notice
    store.validation.write("another curve")
    assert not notices(run, store)
    assert RunStore(store.before_upgrade).validation.read_text() == "curve"
    assert (store.before_upgrade / "best/000001/state").read_text() == "weights"


@pytest.mark.parametrize(("number", "is_new"), [(9, True), (10, False)])
def test_the_notice_names_the_key_of_an_address_only_if_it_is_new(tmp_path, number, is_new):
    [notice] = notices(*stored(tmp_path, number))
    assert "must update" in notice and ("has a key" in notice) == is_new


def test_a_new_folder_gets_no_notice(tmp_path):
    run, store = stored(tmp_path, 8)
    store.config.delete()
    assert not notices(run, store)
    store.config.write(canonical_json(run))
    assert not notices(run, store) and not notices(*stored(tmp_path, FORMAT))


@pytest.mark.parametrize(("number", "fragments", "is_named"), [(8, 2, True), (8, 1, False), (9, 2, False)])
def test_the_notice_names_a_model_that_was_cut_wrongly(tmp_path, number, fragments, is_named):
    [notice] = notices(*stored(tmp_path, number, model={"config": GRANITE}, fragments=fragments))
    assert ("wrongly" in notice) == is_named


def test_values_beside_the_validation_results_move_into_them(tmp_path):
    result, store = {"swarm_tokens": 7, "loss": 2.0}, RunStore(tmp_path)
    beside = {"details": {"7": {"bits_per_byte": 1.5}}, "general_losses": {"7": 3.0}}
    store.validation.write(json.dumps({"held_out": "a", "first": result, "best": result, "newest": result} | beside))
    record = read_validations(store)
    assert [(one.held_out, one.bits_per_byte, one.general_loss) for one in record.curve] == [("a", 1.5, 3.0)]
    write_validations(store, record)
    assert read_validations(store) == record
