"""Of peers that stop in any order, only the last trains alone at its next start. The others wait, and say for whom."""

import collections
from types import SimpleNamespace

import pytest

from swarm.averaging import company
from swarm.averaging.company import AWAKE_S, UNKNOWN_FRIENDS, CompanyRecord, LastActivePeers
from swarm.averaging.context import RoundContext
from swarm.averaging.gate import Gate
from swarm.averaging.state.control import NO_CONTROL
from swarm.config import AccessConfig, AveragingConfig, DataConfig, ModelConfig, RunConfig, TrainConfig
from swarm.network.wire.keys import Keypair
from swarm.network.wire.records import MAX_COMPANY, Spare, Status, Tip, Vacancy

NAMES = ["owner", "ada", "bob", "cy", *(f"volunteer{number}" for number in range(12))]
IDS = {name: Keypair(bytes([number]) * 32).peer_id for number, name in enumerate(NAMES, start=1)}
ROUND_TOKENS = 10_000
TOTAL_TOKENS = 100 * ROUND_TOKENS
TICK_S = 0.25


class FakeContext(SimpleNamespace):
    is_returning = RoundContext.is_returning


def awaited_names(context):
    return context.gate.explanation().removeprefix("for ").removesuffix(", who may have a newer model")


class Room:
    """Peers that hear each other's statuses once a tick. The rounds are left out: `train` sets their versions."""

    def __init__(self, *, has_owner=True):
        self.run = RunConfig(
            name="test",
            fragments=1,
            model=ModelConfig(config={"model_type": "gptj"}),
            data=DataConfig(stdlib=True),
            train=TrainConfig(total_tokens=TOTAL_TOKENS),
            averaging=AveragingConfig(tokens_per_round=ROUND_TOKENS),
            access=AccessConfig(IDS["owner"]) if has_owner else None,
        )
        self.now = 0.0
        self.removed = set()
        self.credit = collections.defaultdict(dict)
        """By version"""
        self.people = {name: Person(self, name) for name in NAMES}

    def start(self, *names):
        for name in names:
            self.people[name].start()
        self.wait(1)

    def wait(self, seconds):
        for _ in range(round(seconds / TICK_S)):
            self.now += TICK_S
            awake = [one for one in self.people.values() if one.company is not None and not one.is_asleep]
            statuses = {one.id: one.status() for one in awake if not one.is_cut_off}
            for one in awake:
                one.poll({} if one.is_cut_off else {p: status for p, status in statuses.items() if p != one.id})

    def train(self, rounds):
        trainers = [one for one in self.people.values() if one.trains and not one.is_asleep]
        for one in trainers:
            one.version = one.saved_version = max(other.version for other in trainers) + rounds * (one is trainers[0])
        self.wait(1)

    def stop(self, *names):
        for name in names:
            self.people[name].is_leaving = True
        self.wait(1)
        self.kill(*names)

    def kill(self, *names):
        for name in names:
            self.people[name].company = None
        self.wait(1)

    def training(self):
        return {name for name, one in self.people.items() if one.trains}

    def training_alone(self, *names):
        """Those of them that would train if each were started by itself."""
        found = set()
        for name in names:
            self.start(name)
            found |= self.training()
            self.kill(name)
        return found

    def awaited_by(self, name):
        return awaited_names(self.people[name].context)


class Person:
    def __init__(self, room, name):
        self.room, self.name, self.id = room, name, IDS[name]
        self.record = CompanyRecord()
        self.version = self.saved_version = self.pending = 0
        self.company = None
        self.is_asleep = self.is_cut_off = self.has_mailbox = False

    @property
    def trains(self):
        return self.company is not None and not self.company.is_returning

    def start(self, statuses=()):
        self.is_leaving, self.version = False, self.saved_version
        self._alive, self._heard = dict(statuses), {}
        directory = SimpleNamespace(
            alive=lambda: self._alive, silent=lambda: {p: s for p, s in self._heard.items() if p not in self._alive}
        )
        self.context = FakeContext(
            gate=Gate(),
            run=self.room.run,
            keypair=SimpleNamespace(peer_id=self.id),
            directory=directory,
            trusted=[IDS["owner"]],
            colleagues=[],
            amendments=SimpleNamespace(newest=None),
        )
        self.averager = SimpleNamespace(
            context=self.context,
            states=lambda: [self._state()],
            held=lambda: [0],
            rebuilt=[],
            synchronizer=SimpleNamespace(
                sources=SimpleNamespace(has_only_unknown_holders=lambda index: False),
                is_switching_history=lambda index: False,
            ),
            swarm_tokens=lambda: self._state().tokens,
            total_tokens=lambda: TOTAL_TOKENS,
        )
        self.company = LastActivePeers(
            self.averager, self.record, SimpleNamespace(is_removed=self.room.removed.__contains__)
        )

    def hear(self, statuses):
        self._alive = statuses
        self._heard |= statuses

    def poll(self, statuses):
        self.hear(statuses)
        situation = {"is_leaving": self.is_leaving, "is_cut_off": self.is_cut_off, "has_mailbox": self.has_mailbox}
        self.company.poll(self.room.now, **situation)
        if not self.company.is_returning:
            self.record = self.company.record({0: self.saved_version})

    def status(self):
        return Status(
            run_id=self.room.run.run_id,
            name=self.name,
            role="trainer",
            tips=[Tip(version=self.version, digest="0" * 64, tokens=self._state().tokens)],
            pending=[self.pending],
            leaving=self.is_leaving,
            company=self.company.peers,
            is_returning=self.company.is_returning,
        )

    def _state(self):
        tokens = self.version * ROUND_TOKENS
        return SimpleNamespace(
            fragment=0,
            version=self.version,
            tokens=tokens,
            contributor_history=(),
            control=NO_CONTROL,
            credit=self.room.credit[self.version],
        )


def evening(*names, **options):
    room = Room(**options)
    room.start(*names)
    room.train(2)
    assert room.training() == set(names)
    return room


@pytest.mark.parametrize("end", [Room.stop, Room.kill])
@pytest.mark.parametrize(("first", "last"), [("ada", "owner"), ("owner", "ada")])
def test_only_the_last_one_to_leave_trains_alone(end, first, last):
    room = evening("owner", "ada")
    end(room, first)
    room.train(10)
    assert room.training() == {last}, "a running peer goes on"
    end(room, last)
    assert room.training_alone(first, last) == {last}
    assert room.awaited_by(first) == last


def test_returning_peer_trains_once_it_has_caught_up_and_then_is_the_last_active_peer():
    room = evening("owner", "ada")
    room.stop("ada")
    room.train(10)
    room.start("ada")
    assert room.training() == {"owner"} and not room.people["ada"].company.absent
    room.people["ada"].version = room.people["ada"].saved_version = 12
    room.wait(1)
    room.stop("owner")
    room.stop("ada")
    assert room.training_alone("owner", "ada") == {"ada"}


def test_peer_that_has_not_caught_up_when_its_friend_leaves_keeps_waiting():
    room = evening("owner", "ada")
    room.stop("ada")
    room.train(10)
    room.start("ada")
    room.stop("owner")
    assert not room.training() and room.awaited_by("ada") == "owner"


def test_two_earlier_leavers_wait_for_the_last_one_even_if_only_one_of_them_has_met_it():
    room = evening("owner", "ada")
    room.stop("owner")
    room.start("bob")
    room.stop("ada")
    room.stop("bob")
    room.start("owner", "ada")
    assert not room.training() and room.awaited_by("owner") == room.awaited_by("ada") == "bob"
    room.start("bob")
    assert room.training() == {"owner", "ada", "bob"}


def test_peers_that_lose_their_power_together_go_on_once_all_are_back():
    room = evening("owner", "ada", "bob")
    room.kill("owner", "ada", "bob")
    room.start("owner", "ada")
    assert not room.training() and room.awaited_by("ada") == "bob"
    room.start("bob")
    assert len(room.training()) == 3


@pytest.mark.parametrize("names", [("owner", "ada"), ("owner", "ada", "bob"), ("ada", "bob", "cy")])
def test_exactly_one_of_the_peers_that_stop_together_trains_alone(names):
    room = evening("owner", *set(names) - {"owner"})
    if "owner" not in names:
        room.stop("owner")
    room.stop(*names)
    assert room.training_alone(*names) == {"owner" if "owner" in names else min(names, key=IDS.get)}


def test_owner_whose_stop_takes_longer_does_not_take_over_from_a_friend_who_has_trained_on():
    room = evening("owner", "ada")
    room.people["owner"].is_leaving = True
    room.wait(1)
    room.stop("ada")
    room.kill("owner")
    assert room.training_alone("owner", "ada") == {"ada"}


def test_with_a_mailbox_none_of_the_peers_that_stop_together_waits_for_another():
    room = evening("owner", "ada")
    room.people["owner"].has_mailbox = room.people["ada"].has_mailbox = True
    room.stop("owner", "ada")
    assert room.people["ada"].record.peers == room.people["owner"].record.peers == {}


@pytest.mark.parametrize(("has_owner", "name"), [(True, "the run's owner"), (False, "the peer that began the run")])
def test_owner_goes_on_if_it_is_unknown_who_left_last(has_owner, name):
    room = Room(has_owner=has_owner)
    assert room.training_alone("ada", "owner") == {"owner"}
    assert room.awaited_by("ada") == name


def test_only_the_owner_trains_alone_after_the_end_of_a_run():
    room = evening("owner", "ada")
    room.stop("owner")
    room.train(100)
    assert room.people["ada"].record.peers is None


def test_last_peer_waits_if_a_crash_has_put_it_behind_the_one_before():
    room = evening("owner", "ada")
    room.people["ada"].saved_version = 1
    room.stop("owner")
    assert room.people["ada"].company.further_peers({0: 1}) and not room.people["ada"].company.further_peers({0: 2})
    room.kill("ada")
    assert not room.training_alone("ada") and room.awaited_by("ada") == "owner"


@pytest.mark.parametrize("last", ["owner", "bob"], ids=["in its company", "unknown to it"])
def test_peer_that_catches_up_with_a_leaving_one_and_crashes_before_a_checkpoint_waits_for_it(last):
    room = evening("owner", "ada")
    room.stop("ada")
    if last != "owner":
        room.people[last].saved_version = 2
        room.start(last)
        room.stop("owner")
    room.train(3)
    ada, giver = room.people["ada"], room.people[last]
    ada.start()
    giver.poll({ada.id: ada.status()})
    giver.is_leaving = True
    ada.hear({giver.id: giver.status()})
    ada.version = giver.version
    giver.company = None
    room.wait(1)
    assert room.training() == {"ada"}
    room.kill("ada")
    assert not room.training_alone("ada") and room.awaited_by("ada") == last


def test_peers_that_crash_together_wait_for_one_that_left_after_their_checkpoints():
    room = evening("owner", "ada", "bob")
    room.people["ada"].saved_version = room.people["bob"].saved_version = 1
    room.stop("owner")
    room.kill("ada", "bob")
    room.start("ada", "bob")
    assert not room.training() and room.awaited_by("ada") == "owner"


def test_peer_that_crashes_during_the_last_round_of_another_waits_for_it():
    room = evening("owner", "ada")
    room.people["owner"].is_leaving, room.people["owner"].pending = True, 100
    room.wait(1)
    room.kill("ada")
    room.kill("owner")
    assert not room.training_alone("ada") and room.awaited_by("ada") == "owner"


@pytest.mark.parametrize("cause", ["is_asleep", "is_cut_off"])
def test_peer_that_could_not_hear_the_others_leave_goes_on_but_is_not_the_last(cause):
    room = evening("owner", "ada")
    ada = room.people["ada"]
    setattr(ada, cause, True)
    room.wait(60)
    room.stop("owner")
    setattr(ada, cause, False)
    room.wait(60)
    assert room.training() == {"ada"} and list(ada.record.missed.values()) == ["owner"]
    room.stop("ada")
    assert room.training_alone("owner", "ada") == {"owner"}


def test_sleep_is_forgotten_once_the_peer_has_met_the_others_again():
    room = evening("owner", "ada")
    room.people["ada"].is_asleep = True
    room.wait(60)
    room.people["ada"].is_asleep = False
    room.wait(AWAKE_S + 1)
    room.kill("owner")
    assert room.people["ada"].record == CompanyRecord({}, {})


def test_peer_that_is_told_to_train_alone_remembers_whom_it_has_missed():
    room = evening("owner", "ada")
    room.kill("owner", "ada")
    room.start("ada")
    room.people["ada"].company.go_alone()
    room.wait(1)
    assert room.people["ada"].record == CompanyRecord({}, {IDS["owner"]: "owner"})


def test_stranger_who_is_ahead_does_not_keep_a_peer_from_being_told_to_train_alone():
    room = evening("owner", "ada")
    room.kill("owner", "ada")
    room.people["bob"].record, room.people["bob"].saved_version = CompanyRecord({}), 50
    room.start("ada", "bob")
    assert room.people["ada"].company.absent == {IDS["owner"]: "owner"}


def test_nobody_waits_for_a_removed_peer():
    room = evening("owner", "ada")
    room.stop("owner")
    room.stop("ada")
    room.removed.add(IDS["ada"])
    assert room.training_alone("owner") == {"owner"}


def test_company_of_a_large_swarm_is_bounded_and_still_ends_with_one_last_peer():
    room = evening(*NAMES)
    assert len(room.people["ada"].record.peers) == MAX_COMPANY
    for name in NAMES:
        room.stop(name)
    assert room.training_alone(*NAMES) == {NAMES[-1]}


def test_statuses_that_have_waited_in_a_buffer_do_not_make_a_sleeper_the_last():
    room = evening("owner", "ada")
    ada, buffered = room.people["ada"], {IDS["owner"]: room.people["owner"].status()}
    ada.is_asleep = True
    room.wait(60)
    room.stop("owner")
    for _ in range(4):
        room.now += TICK_S
        ada.poll(buffered)
    ada.is_asleep = False
    room.wait(60)
    assert list(ada.record.peers.values()) == ["owner"]


def test_leaving_peer_is_not_the_last_if_one_that_saw_it_leave_is_killed():
    room = evening("owner", "ada")
    room.people["ada"].is_leaving = True
    room.wait(1)
    room.kill("owner")
    room.kill("ada")
    assert room.training_alone("owner", "ada") == {"owner"}


def test_peer_that_has_only_just_fallen_silent_stays_in_the_company():
    room = evening("owner", "ada")
    room.people["owner"].company = None
    room.wait(TICK_S)
    assert IDS["owner"] in room.people["ada"].record.peers


@pytest.mark.parametrize("is_returning", [False, True])
@pytest.mark.parametrize("knows_ada", [False, True])
def test_leaving_peer_hands_over_only_to_one_that_it_will_wait_for(is_returning, knows_ada):
    room = evening("owner", "ada")
    ada, last = room.people["ada"], room.people["owner"].status()
    if is_returning:
        ada.start()
    ada.poll({IDS["owner"]: last.model_copy(update={"leaving": True, "company": last.company if knows_ada else {}})})
    assert (ada.trains and not ada.record.peers) == knows_ada


def test_peer_that_catches_up_just_after_its_friend_has_left_takes_over():
    room = evening("owner", "ada")
    room.stop("ada")
    room.train(10)
    room.start("ada")
    room.stop("owner")
    room.people["ada"].version = 12
    room.wait(1)
    assert room.training() == {"ada"}


def test_of_two_returning_peers_the_one_that_is_behind_catches_up_first():
    room = evening("owner", "ada")
    room.people["owner"].saved_version = 50
    room.kill("owner", "ada")
    room.start("owner", "ada")
    assert room.training() == {"owner"}


@pytest.mark.parametrize("has_vote", [False, True])
def test_peer_that_still_has_a_vote_must_not_lack_even_one_round(monkeypatch, has_vote):
    monkeypatch.setattr(company, "recent_contributors", lambda *arguments: [IDS["ada"]] * has_vote)
    room = evening("owner", "ada")
    room.stop("ada")
    room.train(1)
    room.start("ada")
    assert room.people["ada"].trains != has_vote


@pytest.mark.parametrize("abstains", [[], [0]])
def test_peer_without_a_vote_must_not_lack_a_round_of_one_that_abstains(abstains):
    room = evening("owner", "ada")
    room.stop("ada")
    room.train(1)
    ada = room.people["ada"]
    ada.start()
    ada.poll({IDS["owner"]: room.people["owner"].status().model_copy(update={"abstains": abstains})})
    assert ada.trains == (not abstains)


def test_peer_names_a_stranger_who_has_taken_its_layers_over():
    room = evening("owner", "ada")
    room.kill("owner", "ada")
    room.people["bob"].record, room.people["bob"].saved_version = CompanyRecord({}), 50
    room.start("bob")
    room.people["ada"].start()
    room.people["ada"].averager.synchronizer.sources.has_only_unknown_holders = lambda index: True
    room.start("owner")
    assert room.awaited_by("ada") == "bob" and room.people["ada"].company.strangers_ahead


@pytest.mark.parametrize("name", ["owner", "ada"])
def test_only_the_owner_need_not_wait_with_a_rollback_to_apply(monkeypatch, name):
    room = evening("owner", "ada")
    room.kill("owner", "ada")
    monkeypatch.setattr(type(NO_CONTROL), "is_rolled_back_by", lambda control, amendment: True)
    assert room.training_alone(name) == {name} & {"owner"}


def test_removed_peer_leaves_the_company_even_if_it_was_missed():
    room = evening("owner", "ada")
    room.people["owner"].is_cut_off = True
    room.stop("ada")
    room.removed.add(IDS["ada"])
    room.wait(1)
    assert room.people["owner"].record.peers == {}


def test_newcomer_also_waits_for_the_holder_that_it_has_met():
    room = evening("owner", "ada")
    room.stop("owner")
    room.people["bob"].start({IDS["ada"]: room.people["ada"].status()})
    assert set(room.people["bob"].company.peers.values()) == {"the run's owner", "ada"}


def test_nobody_waits_for_an_owner_who_only_collects_the_result():
    room = evening("owner", "ada")
    ada, collector = room.people["ada"], room.people["owner"].status().model_copy(update={"collects": True})
    room.stop("owner")
    ada.poll({IDS["owner"]: collector})
    assert ada.record.peers == {}


def test_last_peer_of_a_large_swarm_need_not_be_in_the_company_of_one_that_left():
    room = evening(*NAMES)
    [last, *_] = [name for name in NAMES[1:] if IDS[name] not in room.people["owner"].record.peers]
    leaving = room.people["owner"].status().model_copy(update={"leaving": True})
    room.people[last].poll({IDS["owner"]: leaving})
    assert IDS["owner"] not in room.people[last].record.peers


def test_peer_that_catches_up_with_one_friend_does_not_count_another_as_absent():
    room = evening("owner", "ada", "bob")
    room.stop("ada")
    room.stop("owner")
    room.train(10)
    room.start("ada")
    assert room.awaited_by("ada") == "bob" and not room.people["ada"].company.absent


@pytest.mark.parametrize(
    ("holder", "copied_rounds", "is_ahead", "awaited"),
    [
        ("bob", 0, False, "bob"),
        ("bob", 1, False, "bob"),
        ("bob", 2, False, ""),
        ("bob", 2, True, "bob"),
        ("bob", 3, False, "bob"),
        ("ada", 0, False, ""),
    ],
)
def test_other_stage_ends_the_wait_only_if_no_later_holder_is_missing(holder, copied_rounds, is_ahead, awaited):
    room = evening("owner", "ada", "bob")
    room.stop("ada")
    ada, owner = room.people["ada"], room.people["owner"].status()
    copy = Tip(version=copied_rounds, digest="0" * 64, tokens=copied_rounds * ROUND_TOKENS)
    stage = {
        "tips": [None, *owner.tips],
        "vacancies": [Vacancy(peer_id=IDS[holder], name=holder, fragments=[0], is_ahead=is_ahead)],
        "spares": [Spare(fragment=0, tip=copy)] if copied_rounds else [],
    }
    ada.start()
    ada.poll({IDS["owner"]: owner.model_copy(update=stage)})
    assert room.awaited_by("ada") == awaited and bool(ada.company.absent) == bool(awaited)


def test_owner_whose_record_was_emptied_goes_on_with_the_friend_who_waits_for_it():
    room = evening("owner", "bob")
    room.stop("bob")
    room.stop("owner")
    owner = room.people["owner"]
    room.credit[owner.version] = {IDS["owner"]: 1, IDS["bob"]: 1}
    owner.record, owner.saved_version = CompanyRecord(UNKNOWN_FRIENDS, is_lost=True), 0
    room.start("owner", "ada")
    assert not room.training() and "disk was full" in room.awaited_by("owner"), "a newcomer knows no more"
    room.kill("ada")
    room.start("bob")
    assert not room.training()
    owner.version = room.people["bob"].version
    room.wait(1)
    assert room.training() == {"owner", "bob"}


@pytest.mark.parametrize("credited", [["owner"], ["owner", "bob"]])
def test_owner_with_a_damaged_record_waits_only_if_others_have_trained(credited):
    room = Room()
    room.credit[0] = {"others": 1} | {IDS[name]: 1 for name in credited}
    room.people["owner"].record = CompanyRecord(is_lost=True)
    room.start("owner")
    assert list(room.people["owner"].company.absent) == [IDS[name] for name in credited[1:]]
