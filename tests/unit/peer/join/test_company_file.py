"""A peer's company survives its process, and tells an export who may have the result."""

import json

import pytest

from swarm.averaging.company import CompanyRecord
from swarm.averaging.spares.last_holders import UNKNOWN_HOLDER, Holder
from swarm.home.run_store import RunStore
from swarm.network.wire.keys import Keypair
from swarm.peer.join.company_file import load_company, load_holders, missed_end_note, save_company

ADA = Keypair(bytes(32)).peer_id


@pytest.mark.parametrize("record", [CompanyRecord(), CompanyRecord({}), CompanyRecord({ADA: "ada"}, {ADA: "ada"})])
def test_record_is_read_as_it_was_written(tmp_path, record):
    holders = {1: Holder(ADA, "ada", left_with=4096), 2: UNKNOWN_HOLDER}
    save_company(RunStore(tmp_path), record, holders)
    assert (load_company(RunStore(tmp_path)), load_holders(RunStore(tmp_path))) == (record, holders)


@pytest.mark.parametrize("content", [None, "[]", '{"peers": {"no id": "ada"}}', '{"peers": {}, "holders": 3}'])
def test_without_a_readable_file_it_is_unknown_who_left_last(tmp_path, content):
    store = RunStore(tmp_path)
    if content is not None:
        store.company.write(content)
    assert load_company(store).is_lost == (content is not None)
    assert load_company(store).peers is None and not load_holders(store) and not missed_end_note(store)


def test_note_names_who_went_on_until_the_owner_has_signed_a_result(tmp_path):
    store = RunStore(tmp_path)
    save_company(store, CompanyRecord({ADA: "ada"}), {})
    assert "not the result of the run: ada may" in missed_end_note(store)
    assert not missed_end_note(store, is_running=True), "its company is online"
    save_company(store, CompanyRecord(None, {ADA: "a\x1b[2Jda"}), {})
    assert "a?[2Jda may have completed it" in missed_end_note(store, is_running=True)
    store.result.write(json.dumps({"amendment": 0, "signature": "0" * 128}))
    assert not missed_end_note(store)
