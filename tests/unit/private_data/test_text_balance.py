"""The plan and the pace of a run whose members bring different texts."""

import dataclasses
import hashlib
import random
from collections import Counter

import pytest

from swarm.averaging.gate import Gate
from swarm.averaging.state.control import MAX_TEXTS, NO_CHANGES, RunText, sign_amendment
from swarm.config import AccessConfig, AveragingConfig, DataConfig, ModelConfig, RunConfig, TrainConfig
from swarm.config.texts import balances_texts
from swarm.errors import BadMessage, ConfigError
from swarm.network.wire.keys import Keypair
from swarm.network.wire.records import DeclaredText, Status, TextPace
from swarm.private_data.listing import list_texts
from swarm.private_data.pacer import TextPacer
from swarm.private_data.plan import TextPlan, default_limit, replan, with_added_text
from swarm.private_data.text_limits import limit_text

OWNER, STEP, ROUND = Keypair(bytes(32)), 100, 400
RUN = RunConfig(
    "texts",
    ModelConfig(source="a/b"),
    DataConfig(files=["text"]),
    train=TrainConfig(total_tokens=30_000, epochs=3.0),
    averaging=AveragingConfig(adaptive=True, tokens_per_round=ROUND),
    access=AccessConfig(owner=OWNER.peer_id, join="invite"),
)


def text(name, tokens, **more):
    fingerprint = hashlib.sha256(f"{name}/{tokens}".encode()).hexdigest()[:12]
    return RunText(
        **{"holder": name, "name": name, "tokens": tokens, "num_bytes": 1, "fingerprint": fingerprint, **more}
    )


def declared(listed, *texts, removed=""):
    """The list after the holders of `texts` have declared them, with no new rows."""
    statuses = {}
    for one in texts:
        own = DeclaredText(**one.model_dump())
        pace = TextPace(
            own=own, clock=0.0, times={}, read={}, new_tokens={old.key: 0 for old in listed if old.holder == one.holder}
        )
        statuses[one.holder] = Status(run_id=RUN.run_id, name=one.name, role="trainer", pace=pace)
    return list_texts(listed, statuses, limit=10**9, is_removed=removed.__eq__)


def budgets(plan, tokens):
    return [round(one.share * (plan.total_tokens - tokens)) for one in plan.texts]


ALONE = TextPlan([text("owner", 10_000)], 30_000)
BOTH = replan(RUN, ALONE, [*ALONE.texts, text("ada", 10_000)], tokens=0)


def test_only_private_runs_balance_texts():
    assert balances_texts(RUN)
    assert not balances_texts(dataclasses.replace(RUN, access=AccessConfig(owner=OWNER.peer_id)))


@pytest.mark.parametrize(
    ("size", "tokens", "expected"),
    [(20_000, 0, [42_522, 67_500]), (20_000, 27_000, [37_798, 60_000])],
)
def test_a_text_gets_its_epochs_and_earlier_ones_are_read_beside_it(size, tokens, expected):
    assert budgets(replan(RUN, ALONE, [*ALONE.texts, text("ada", size)], tokens=tokens), tokens) == expected


@pytest.mark.parametrize(("size", "epochs"), [(500, 8.3), (100, 14), (10, 15)])
def test_a_small_text_gets_more_epochs(size, epochs):
    plan = replan(RUN, ALONE, [*ALONE.texts, text("ada", size)], tokens=0)
    assert budgets(plan, 0) == pytest.approx([30_000, epochs * size], rel=0.02)


@pytest.mark.parametrize(("tokens", "expected"), [(0, 30_000), (27_000, 15_000), (30_000, 15_000)])
def test_a_small_text_near_the_end_lengthens_the_run_enough_to_be_learned(tokens, expected):
    plan = replan(RUN, ALONE, [*ALONE.texts, text("ada", 500)], tokens=tokens)
    assert budgets(plan, tokens)[0] == pytest.approx(expected, rel=0.02)


def test_equal_texts_get_equal_shares_in_whatever_order_they_arrive():
    plan = ALONE
    for tokens, name in (1000, "ada"), (4500, "bob"):
        plan = replan(RUN, plan, [*plan.texts, text(name, 10_000)], tokens=tokens)
    assert budgets(plan, 4500) == [36_000] * 3


def test_a_length_that_the_user_chose_is_divided_by_size():
    fixed = dataclasses.replace(RUN, train=TrainConfig(total_tokens=30_000))
    assert budgets(replan(fixed, ALONE, [*ALONE.texts, text("ada", 20_000)], tokens=0), 0) == [10_000, 20_000]


def test_the_default_limit_follows_the_owners_text_even_if_the_run_reads_little_of_it():
    assert [default_limit(RUN, tokens) for tokens in (0, 10**7)] == [10**6, 10**9]


def test_a_limit_bounds_a_claim_and_survives_another_one():
    plan, _ = limit_text(RUN, BOTH, "ada", 5000, tokens=0)
    assert budgets(plan, 0) == [33_750, 21_261]
    texts = declared(plan.texts, text("ada", 10**12))
    assert budgets(replan(RUN, plan, texts, tokens=0), 0) == [33_750, 21_261]


def test_going_on_without_a_member_names_the_cost_and_can_be_undone():
    plan, said = limit_text(RUN, BOTH, "ada", 0, tokens=35_625)
    assert budgets(plan, 35_625) == [15_000, 0] and "17,812 tokens" in said and "forget" in said
    assert budgets(limit_text(RUN, plan, "ada", 10_000, tokens=45_000)[0], 45_000) == [30_000, 30_000]
    for member, words in ("owner", "no text left"), ("bob", "no member"):
        with pytest.raises(ConfigError, match=words):
            limit_text(RUN, plan, member, 0, tokens=35_625)


def test_the_list_keeps_absent_members_and_ignores_copies_and_removed_members():
    def holders(*texts, removed=""):
        return [one.holder for one in declared(BOTH.texts, *texts, removed=removed)]

    copy = text("ada", 10_000, holder="bob")
    assert holders() == holders(copy) == ["owner", "ada"]
    assert holders(BOTH.texts[1], removed="ada") == ["owner"] and holders(copy, removed="ada") == ["owner", "bob"]
    assert len(holders(*(text(f"m{size}", size) for size in range(1, 100)))) == MAX_TEXTS


def test_added_text_takes_nothing_from_the_members():
    texts = [text("shared", 10_000, num_bytes=0, share=0.5), text("ada", 10_000, share=0.5)]
    grown = with_added_text(RUN, texts, share=1 / 3, left=90_000)
    assert budgets(TextPlan(grown, 90_000), 0) == [60_000, 30_000] and grown[0].tokens == 20_000


def test_the_owner_signs_the_texts_and_an_amendment_without_them_omits_their_key():
    signed = sign_amendment(OWNER, RUN, NO_CHANGES, [], BOTH.texts)
    signed.check(RUN)
    with pytest.raises(BadMessage):
        signed.model_copy(update={"texts": ALONE.texts}).check(RUN)
    assert list(sign_amendment(OWNER, RUN, NO_CHANGES, []).model_dump()) == ["changes", "rollback_digests", "signature"]


def pacer_of(own, run=RUN):
    pacer = TextPacer(run)
    pacer.own = own
    return pacer


def train(pacers, texts, speeds, *, attempts=6000, seed=0):
    """Tokens by text. Peers hear of each other only now and then."""
    rng, read = random.Random(seed), Counter()
    gates = {pacer: Gate() for pacer in pacers}
    for pacer, gate in gates.items():
        pacer.control(gate)
    for pacer in rng.choices(pacers, speeds, k=attempts):
        if rng.random() < 0.3:
            pacer.update(texts, {str(id(other)): other.report() for other in pacers if other is not pacer})
        if gates[pacer].may_read():
            pacer.choose_text()
            read[pacer.own.name if pacer.reads_own() else "shared"] += STEP
            pacer.count(STEP)
    return read


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("seed", range(6))
def test_weights_follow_shares_whatever_the_speeds_and_the_number_of_copies(seed):
    shares = {"ada": 0.2, "bob": 0.05, "shared" if seed % 2 else "cy": 0.75}
    texts = [text(name, 1, share=share, num_bytes=ord(name[0]) * (name != "shared")) for name, share in shares.items()]
    run = dataclasses.replace(RUN, share_text=bool(seed % 2))
    pacers = [pacer_of(None if one.is_shared else one, run) for one in [*texts, texts[0], texts[2]]]
    read = train(pacers, texts, random.Random(seed).choices([1, 2, 8], k=5), seed=seed)
    assert {name: count / read.total() for name, count in read.items()} == pytest.approx(shares, abs=0.02)


def test_the_lead_over_an_absent_member_is_bounded_and_a_restart_repeats_nothing():
    owner, ada = map(pacer_of, BOTH.texts)
    train([owner, ada], BOTH.texts, [1, 8])
    assert train([owner, ada], BOTH.texts, [1, 0])["owner"] <= 2 * (ROUND + STEP)
    assert not owner.missing() and owner.lagging() == owner.missing([str(id(ada))]) == [ada.own.key]
    assert not train([owner], BOTH.texts, [1]) and owner.missing() == [ada.own.key]
    read = train([owner, pacer_of(ada.own)], BOTH.texts, [1, 8], attempts=1000)
    assert read["ada"] / read["owner"] == pytest.approx(1, rel=0.1)


def test_an_unshared_text_is_not_read_until_the_run_lists_it():
    assert not train([pacer_of(BOTH.texts[1])], ALONE.texts, [1], attempts=20)
