"""A newcomer gets the frozen base and the tokenizer from other peers, and takes only what the run's digests name."""

import shutil

import pytest
import torch

from swarm.cli import export
from swarm.data.text.tokenizer import load_tokenizer
from swarm.errors import ConfigError, PeerGone, PeerRefused
from swarm.events import Check
from swarm.host.hardware.disk_use import folder_bytes
from swarm.model.lora import frozen_tensors
from swarm.network.wire.records import BaseCopies
from swarm.peer.join import kept_model, model_sharing
from swarm.store import chunks, garbage, pull, server
from swarm.store.inputs import base_file, model_paths
from swarm.train.held_model import build_held_model
from tests.full_disk import FullDisk
from tests.swarm.support import peers_in_process, wait_until, write_run
from tests.unit.inference.support import adapted


@pytest.fixture
def make(monkeypatch):
    for module in chunks, pull, server:  # so that tensors and files have several chunks
        monkeypatch.setattr(module, "CHUNK_BYTES", 1024)
    with peers_in_process() as make:
        yield make


def start(make, folder, *, base="nf4", **options):
    changes = adapted(folder / "model")
    changes["model"]["lora"]["base"] = base
    run = write_run(folder, **changes, tokenizer=str(folder / "model"))
    first = make(folder / "first", new_swarm=True, run=str(run), **options)
    first.join()
    first.participant.start_averaging()
    return first


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("base", ["nf4", "fp32"])
@pytest.mark.slow
def test_a_friend_needs_no_copy_of_the_model_and_passes_it_on(make, folder, base):
    first = start(make, folder, base=base)
    run, ids = first.participant.run, torch.arange(20)[None]
    wanted = build_held_model(run, weights_from=str(folder / "model"))
    shutil.rmtree(folder / "model")
    friend = make(folder / "friend", initial_peers=first.maddrs)
    friend.join()
    got = build_held_model(run, weights_from=friend.participant.entry.base_folder)
    assert torch.equal(got.model(input_ids=ids).logits, wanted.model(input_ids=ids).logits)
    assert [state.digest for state in got.states.values()] == run.initial_digests
    first.close()
    friend.participant.start()
    wait_until(lambda: friend.participant.trainer.tokens > 0, timeout_s=60, what="a step")
    assert export.main([str(folder / "out"), "--initial-peers", *friend.maddrs]) == 0
    assert (folder / "out" / "tokenizer.json").is_file()


@pytest.mark.slow
def test_a_stage_keeps_all_that_it_needs_to_replace_the_starter(make, folder):
    first = start(make, folder, fragments="0:1")
    first.participant.start_training()
    shutil.rmtree(folder / "model")
    friend = make(folder / "friend", initial_peers=first.maddrs, fragments="1:2")
    friend.join()
    wait_until(first.participant.network.directory.alive, timeout_s=60, what="the friend's status")
    assert not first.participant.announce_saved()
    friend.participant.start()
    first.participant.leave()
    assert first.participant.announce_saved(has_handed_over=True)
    first.close()
    assert build_held_model(friend.participant.run, weights_from=friend.participant.entry.base_folder).base_digests


@pytest.mark.nightly
def test_a_stage_without_room_for_a_spare_base_says_so_and_offers_none(make, folder):
    first = start(make, folder, fragments="0:1")
    friend = make(folder / "friend", initial_peers=first.maddrs, fragments="1:2")
    friend.join()
    peer = friend.participant
    with FullDisk(peer.entry.store.objects):
        peer.start()
        wait_until(lambda: "part 1 of the frozen model" in str(friend.events[-20:]), timeout_s=60, what="a warning")
        wait_until(lambda: peer.status().bases == BaseCopies(stored=[1]), timeout_s=60, what="its status")


@pytest.mark.nightly
def test_a_peer_with_a_part_gets_only_that(make, folder):
    friend = make(folder / "friend", initial_peers=start(make, folder).maddrs, fragments="1:2")
    friend.join()
    wanted = f"base-{friend.participant.run.base_digests[1]}.safetensors"
    assert [file.name for file in (folder / "friend").rglob("base-*")] == [wanted]


@pytest.mark.nightly
def test_a_sender_that_falls_silent_before_its_first_chunk_is_awaited(make, folder, monkeypatch):
    """It is then missing from the senders twice, and another friend has nothing yet."""
    first = start(make, folder)
    shutil.rmtree(folder / "model")
    ask, find_senders = model_sharing.pull_bytes, model_sharing.ModelReceiver._senders
    absences = None

    async def ask_once_in_vain(endpoint, peer_id, *request, **options):
        nonlocal absences
        if peer_id == "another friend":
            raise PeerRefused("it is not here")
        if absences is None:
            absences = [["another friend"]] * 2
            raise PeerGone("it has stopped responding")
        return await ask(endpoint, peer_id, *request, **options)

    def senders(receiver, fragment):
        return absences.pop() if absences else find_senders(receiver, fragment)

    monkeypatch.setattr(model_sharing, "pull_bytes", ask_once_in_vain)
    monkeypatch.setattr(model_sharing.ModelReceiver, "_senders", senders)
    friend = make(folder / "friend", initial_peers=first.maddrs)
    friend.join()
    assert absences == []
    assert load_tokenizer(friend.participant.run, base=friend.participant.entry.base_folder)


@pytest.mark.slow
def test_a_tokenizer_that_no_peer_has_sent_is_named(make, folder):
    run = start(make, folder).participant.run
    shutil.rmtree(folder / "model")
    with pytest.raises(ConfigError, match="does not have the run's tokenizer"):
        load_tokenizer(run, base=str(folder / "friend"))


@pytest.mark.nightly
def test_another_base_is_not_kept(make, folder):
    first = start(make, folder)
    for _, tensor in frozen_tensors(first.participant.role.held.model):
        tensor.data.view(-1)[0] += 1
    friend = make(folder / "friend", initial_peers=first.maddrs)
    with pytest.raises(ConfigError, match="frozen base"):
        friend.join()
    assert sum("does not match" in event.text for event in friend.events if isinstance(event, Check)) == 1
    assert not list((folder / "friend").rglob("base-*"))


@pytest.mark.slow
def test_a_tokenizer_that_has_changed_is_refused(make, folder):
    run = start(make, folder).participant.run
    (folder / "model" / "chat_template.jinja").write_text("{{ messages }}")
    with pytest.raises(ConfigError, match="differs from the one that this run started with"):
        load_tokenizer(run)


@pytest.mark.nightly
def test_a_starter_sends_the_fragments_that_it_does_not_hold(make, folder):
    first = start(make, folder, fragments="0:1")
    shutil.rmtree(folder / "model")
    friend = make(folder / "friend", initial_peers=first.maddrs)
    friend.join()
    assert list(friend.participant.role.held.base_digests.values()) == first.participant.run.base_digests


@pytest.mark.nightly
@pytest.mark.parametrize("is_old_home", [False, True])
def test_a_run_outlives_the_folder_of_its_model(make, folder, is_old_home):
    first, home = start(make, folder), ["--home", str(folder / "first")]
    first.close()
    if is_old_home:
        garbage.delete(*model_paths(first.participant.entry.store))
        (first.participant.entry.folder / "base-stamp.json").unlink()
        first = make(folder / "first")
        first.join()
        first.close()
    assert export.main([str(folder / "adapter"), "--adapter", *home]) == 0
    assert str(folder / "model") not in (folder / "adapter" / "adapter_config.json").read_text()
    assert export.main([str(folder / "before"), *home]) == 0
    for name in ("model.safetensors", "tokenizer.json"):
        (folder / "model" / name).write_text("overwritten in place")
    assert export.main([str(folder / "after"), *home]) == 0
    for name in ("model.safetensors", "tokenizer.json"):
        assert (folder / "after" / name).read_bytes() == (folder / "before" / name).read_bytes()
    make(folder / "first").join()


@pytest.mark.nightly
def test_a_starter_without_room_for_a_copy_is_warned(make, folder, monkeypatch):
    monkeypatch.setattr(kept_model, "free_bytes", lambda folder: 0)
    first = start(make, folder)
    assert any("since it has no copy" in event.text for event in first.events if event.kind == "warning")
    make(folder / "friend", initial_peers=first.maddrs).join()


@pytest.mark.nightly
def test_runs_share_the_undamaged_fragments_of_a_base_until_the_last_is_deleted(make, folder):
    changes, runs = adapted(folder / "model"), []
    for name in ("one", "two"):
        first = make(folder / "first", new_swarm=True, run=str(write_run(folder, **changes | {"name": name})))
        first.join()
        first.participant.start_averaging()
        friend = make(folder / "friend", initial_peers=first.maddrs)
        friend.join()
        runs.append(friend.participant.entry.store)
        damaged = base_file(runs[0].objects, friend.participant.run, 1)
        friend.close()
        first.close()
        damaged.write_bytes(b"")
    fetched = [event.text for event in friend.events if isinstance(event, Check) and "frozen model" in event.text]
    assert len(fetched) == 1 and "part 2 of 2" in fetched[0]
    assert [file.stat().st_nlink for file in (folder / "first").rglob("base-*.safetensors")] == [2] * 4
    first_base, second_base = ([*store.objects.glob("base-*")] for store in runs)
    size = folder_bytes([*first_base, *second_base])
    assert size == folder_bytes(second_base) and folder_bytes(first_base, exclusive=True) == 0
    shutil.rmtree(runs[0].folder)
    assert folder_bytes(second_base, exclusive=True) == size


@pytest.mark.nightly
def test_a_starter_reads_the_other_fragments_again_only_if_their_folder_has_changed(make, folder):
    def restart():
        peer = make(folder / "first", new_swarm=True, run=str(folder / "run.yaml"), fragments="0:1")
        peer.join()
        peer.close()
        assert peer.participant.run.run_id == first.participant.run.run_id
        return [event for event in peer.events if isinstance(event, Check) and "checked part 2" in event.text]

    first = start(make, folder, fragments="0:1")
    first.close()
    assert not restart()
    (folder / "model" / "model.safetensors").touch()
    assert restart()
