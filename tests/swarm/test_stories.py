"""Everyday stories with real peers, judged by the model that the owner exports."""

import dataclasses

import pytest
import stories
from everyday.play import play
from everyday.story import ABSENCES, NAMED_STORIES, Story, draw_story


@pytest.fixture(scope="module")
def setting(tmp_path_factory):
    return stories.tiny_setting(tmp_path_factory.mktemp("model"))


@pytest.fixture(scope="module")
def faults(setting, tmp_path_factory):
    """Plays a story of two people, and returns what is wrong with its outcome."""
    reference = play(Story(people=2), setting, tmp_path_factory.mktemp("undisturbed") / "story")

    def faults_of(story, **changes):
        outcome = play(story, dataclasses.replace(setting, **changes), tmp_path_factory.mktemp("disturbed") / "story")
        return stories.faults_of(outcome, reference, by_loss=True)

    return faults_of


def test_thirty_seeds_cover_all_kinds_of_stories():
    drawn = [draw_story(seed) for seed in range(30)]
    assert {absence.kind for story in drawn for absence in story.absences} == set(ABSENCES)
    assert {story.people for story in drawn} == {2, 3, 4} and drawn == [draw_story(seed) for seed in range(30)]
    for name in ("late_join", "owner_leaves_early", "has_stages"):
        assert any(getattr(story, name) for story in drawn)


@pytest.mark.ci
@pytest.mark.timeout(900)
def test_the_owner_exports_a_good_model(faults):
    for name in ("long-split", "owner-away", "turns"):
        assert faults(NAMED_STORIES[name]) == [], name


@pytest.mark.slow
def test_a_long_split_ruins_the_model_if_stale_work_is_added_again(faults):
    assert "the final weights are worse" in faults(NAMED_STORIES["long-split"], adds_stale_work=True)
